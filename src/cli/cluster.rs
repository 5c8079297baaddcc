//! `gogate cluster`: status, membership changes, backups, recovery and upgrades.

mod backup_file;
mod restore_progress;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Subcommand;
use gogate_api::{self as api, internal as operations};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use self::backup_file::BackupStart;
use super::{
    CliError, Format,
    client::Client,
    connection::Access,
    fetch::{Request, execute, fetch, get, parse},
    output::{Table, cell, not_found, or_dash, printable, report, show},
};
use crate::node::offline;

/// Server-side timeout for a cluster change. The client waits slightly longer, to receive the node's error.
const CHANGE_SERVER_TIMEOUT: &str = "30s";
const CHANGE_TIMEOUT: Duration = Duration::from_secs(35);

/// Polling interval while a new member catches up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand)]
pub(super) enum ClusterCommand {
    /// Show each node's role, state, replication lag, configuration version and build
    #[command(visible_alias = "list")]
    Status,
    /// Show one node
    Get {
        /// Node name or numeric id, as shown by `status`
        node: String,
    },
    /// Add a running node that waits to join; it becomes a voter once it has caught up
    #[command(visible_alias = "create")]
    Add {
        /// Peer address of the new node, such as 10.0.0.4:7170
        address: String,
        /// Add the node as a learner, which replicates and serves traffic but does not vote
        #[arg(long)]
        learner: bool,
    },
    /// Promote a learner to voter
    Promote {
        /// Node name or numeric id, as shown by `status`
        node: String,
    },
    /// Remove a node permanently, whether or not it is running
    #[command(visible_alias = "delete")]
    Remove {
        /// Node name or numeric id, as shown by `status`
        node: String,
    },
    /// Remove the nodes that exceed the replica count of a Kubernetes StatefulSet
    ScaleDown {
        /// The name of the StatefulSet: its nodes are NAME-0, NAME-1 and so on
        name: String,
        /// Number of replicas to keep
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        replicas: u64,
    },
    /// Transfer leadership to another node
    TransferLeader {
        /// Node name or numeric id, as shown by `status` [default: the best candidate]
        node: Option<String>,
    },
    /// Take a snapshot on every node and truncate its log
    Snapshot,
    /// Save all instances and documents to a file
    Backup {
        /// Output file, or `-` for standard output. The file is replaced atomically once the backup is
        /// verified, and only its owner can read it because it contains secrets. With `-`, --output is ignored
        file: PathBuf,
        /// Save the last known state of one node; works without a quorum
        #[arg(long)]
        stale: bool,
    },
    /// Restore a backup; the cluster must be empty unless you add --force
    ///
    /// Access that this cluster has withdrawn stays withdrawn: revoked keys, bans, disabled and deleted consumers,
    /// and replaced or deleted secrets. The command lists them, and warns about what it removes and about access that may have returned.
    Restore {
        /// A file written by `backup`; `-` reads standard input
        file: PathBuf,
        /// Skip the old cluster's certificates and stored secrets; use this if their encryption key is lost
        #[arg(long)]
        without_secrets: bool,
        /// Overwrite the existing data of a non-empty cluster
        #[arg(long)]
        force: bool,
        /// Also undo the revocations, bans, deletions and changes of secrets since the backup
        #[arg(long)]
        revive_withdrawn: bool,
        /// Keep the usage and the credits that the cluster has recorded since the backup
        #[arg(long)]
        keep_usage: bool,
        /// Refuse the restore if a node cannot run the backup's document, for example because a file is missing
        #[arg(long)]
        check_nodes: bool,
        /// List what the restore would remove and open, without restoring anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Recover from the permanent loss of a majority: one stopped node becomes the only member of a new cluster
    Recover {
        /// Data directory of the stopped node
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// The cluster's name, to confirm; without it, only show what would be done
        #[arg(long, value_name = "NAME")]
        confirm: Option<String>,
    },
    /// Hold or finalize the storage format upgrade, which rules out a downgrade
    Upgrade {
        /// Keep the storage format, so that the old release can start again; run it before the last node is upgraded
        #[arg(long, required_unless_present = "finish", conflicts_with = "finish")]
        hold: bool,
        /// Allow the storage format to be upgraded; afterwards the old release cannot start
        #[arg(long)]
        finish: bool,
    },
    /// Drain the node at --admin, so that it can be stopped without failing requests
    Drain,
}

impl ClusterCommand {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::Recover { .. } => Access::Local,
            Self::Status | Self::Get { .. } | Self::Backup { .. } => Access::Read,
            _ => Access::Change,
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::Status => {
                let (cluster, value) = fetch(client, &Request::new(operations::cluster::STATUS, [])).await?;
                show(output, &value, || nodes_table(&cluster))?;
                for node in &cluster.nodes {
                    if let Some(error) = &node.config_error {
                        eprintln!("{} cannot run all of {error}", node.name);
                    }
                    if node.state == "stopped" {
                        let api::ClusterNode { name, admin, .. } = node;
                        eprintln!(
                            "{name} has left the consensus, usually because its disk is full or fails: {admin}/readyz?verbose shows the reason"
                        );
                    }
                    if let Some(difference) = &node.difference {
                        eprintln!("the state of {} {difference}", node.name);
                    }
                }
                if let Some(warning) = &cluster.zone_warning {
                    eprintln!("warning: {}", printable(warning));
                }
                if cluster.leader.is_none() {
                    eprintln!("{}", no_leader_message(&cluster));
                }
                Ok(())
            }
            Self::Get { node } => {
                let id = resolve_node_id(client, &node).await?;
                let (mut cluster, value) =
                    fetch(client, &Request::new(operations::cluster::STATUS, [])).await?;
                let index = cluster.nodes.iter().position(|own| own.id == id);
                let index = index.ok_or_else(|| not_found("node", &node, "cluster status"))?;
                cluster.nodes.retain(|own| own.id == id);
                show(output, &value["nodes"][index], || nodes_table(&cluster))
            }
            Self::Add { address, learner } => add_member(client, output, &address, learner).await,
            Self::Promote { node } => {
                let id = resolve_node_id(client, &node).await?;
                let call = Request::new(operations::cluster::PROMOTE_MEMBER, [&id.to_string()]).repeatable();
                let (member, value) = request_cluster_change(client, call).await?;
                show(output, &value, || member_table(&member))
            }
            Self::Remove { node } => {
                let id = resolve_node_id(client, &node).await?;
                remove_member(client, id).await?;
                let name = if node.parse::<u64>().is_ok() { format!("node {id}") } else { node };
                eprintln!(
                    "{name} is no longer a member; if it still runs, it can be stopped, and should be, because revocations no longer reach it"
                );
                report(output, &json!({ "id": id, "deleted": true }), "")
            }
            Self::ScaleDown { name, replicas } => scale_down(client, output, &name, replicas).await,
            Self::TransferLeader { node } => {
                let to = match node {
                    Some(node) => Some(resolve_node_id(client, &node).await?),
                    None => None,
                };
                let call = Request::new(operations::cluster::TRANSFER_LEADER, [])
                    .json(&json!(api::NewLeader { to }));
                let (api::Leader { leader, .. }, value) = request_cluster_change(client, call).await?;
                show(output, &value, || {
                    let mut table = Table::new(&["LEADER"]);
                    table.row([leader.to_string()]);
                    table
                })
            }
            Self::Snapshot => {
                let call = Request::new(operations::cluster::SNAPSHOT, []).repeatable();
                let (api::Snapshots { nodes, .. }, value) = request_cluster_change(client, call).await?;
                let failed: Vec<_> =
                    nodes.iter().filter(|(_, index)| index.is_none()).map(|(name, _)| &**name).collect();
                let problem = format!(
                    "no snapshot was taken on {}; `gogate cluster status` shows the state of each node",
                    failed.join(", ")
                );
                if failed.len() == nodes.len() {
                    return Err(CliError::Failed(problem));
                } else if !failed.is_empty() {
                    eprintln!("warning: {problem}");
                }
                show(output, &value, || {
                    let mut table = Table::new(&["NODE", "INDEX"]);
                    for (name, index) in nodes {
                        table.row([name, or_dash(&index)]);
                    }
                    table
                })
            }
            Self::Backup { file, stale } => backup(client, output, &file, stale).await,
            Self::Restore {
                file,
                force,
                without_secrets,
                revive_withdrawn,
                keep_usage,
                check_nodes,
                dry_run,
            } => {
                let call = Request::new(operations::cluster::RESTORE, [])
                    .query("timeout", RESTORE_SERVER_TIMEOUT)
                    .flag("dry_run", dry_run)
                    .flag("force", force)
                    .flag("without_secrets", without_secrets)
                    .flag("keep_usage", keep_usage)
                    .flag("check_nodes", check_nodes)
                    .flag("revive_withdrawn", revive_withdrawn);
                restore(client, output, &file, call, dry_run).await
            }
            Self::Recover { data_dir, confirm } => recover(output, &data_dir, confirm.as_deref()),
            Self::Upgrade { hold, finish } => {
                let operation = if hold && !finish {
                    operations::cluster::HOLD_FORMAT
                } else {
                    operations::cluster::RELEASE_FORMAT
                };
                let call = Request::new(operation, []).repeatable();
                let (api::FormatHold { nodes, .. }, value) = request_cluster_change(client, call).await?;
                show(output, &value, || {
                    let mut table = Table::new(&["NODE", "DONE"]);
                    for (name, done) in nodes {
                        table.row([name, done.to_string()]);
                    }
                    table
                })
            }
            Self::Drain => drain(client, output).await,
        }
    }
}

/// Resolves a node name or numeric id to an id.
async fn resolve_node_id(client: &Client, node: &str) -> Result<u64, CliError> {
    if let Ok(id) = node.parse() {
        return Ok(id);
    }
    let api::Cluster { nodes, .. } = get(client, &Request::new(operations::cluster::STATUS, [])).await?;
    let mut ids = nodes.iter().filter(|known| known.name == node).map(|known| known.id);
    let problem = match (ids.next(), ids.next()) {
        (Some(id), None) => return Ok(id),
        // A dead node and its replacement can have the same name.
        (Some(_), Some(_)) => format!("several nodes are named `{node}`: use an id"),
        (None, _) => format!("no node is named `{node}`"),
    };
    let known: Vec<String> = nodes.iter().map(|known| format!("{} (id {})", known.name, known.id)).collect();
    Err(CliError::Failed(format!("{problem}; the nodes are {}", known.join(", "))))
}

async fn request_cluster_change<T: Serialize + DeserializeOwned>(
    client: &Client,
    call: Request<T>,
) -> Result<(T, Value), CliError> {
    let call = call.query("timeout", CHANGE_SERVER_TIMEOUT);
    Ok(fetch(&client.with_timeout(CHANGE_TIMEOUT), &call).await?)
}

fn nodes_table(cluster: &api::Cluster) -> Table {
    let mut columns =
        vec!["ID", "NAME", "ROLE", "STATE", "ADMIN", "PEER", "LAG", "CONFIG", "BUILD", "FORMAT"];
    let has_zones = cluster.nodes.iter().any(|node| node.zone.is_some());
    columns.extend(has_zones.then_some("ZONE"));
    let mut table = Table::new(&columns);
    for node in &cluster.nodes {
        let [name, role, admin, peer] = [&node.name, &node.role, &node.admin, &node.peer].map(String::clone);
        let state = format!("{}{}", node.state, if node.draining { ", draining" } else { "" });
        // Show the storage format as "USED of SUPPORTED" if the node supports a newer format than the cluster
        // uses.
        let format = match node.format {
            Some(supported) if supported > cluster.format => format!("{} of {supported}", cluster.format),
            supported => or_dash(&supported),
        };
        let (lag, config, build) = (or_dash(&node.lag), or_dash(&node.config_version), or_dash(&node.build));
        let cells = [node.id.to_string(), name, role, state, admin, peer, lag, config, build, format];
        table.row(cells.into_iter().chain(has_zones.then(|| or_dash(&node.zone))));
    }
    table
}

/// Explains the effect of having no leader and what the operator can do about it.
fn no_leader_message(cluster: &api::Cluster) -> String {
    if let Some(leader) = cluster.nodes.iter().find(|node| node.state == "leader") {
        return format!(
            "nothing can be changed through this node, because it has left the consensus: use the leader {} at {}",
            leader.name, leader.admin
        );
    }
    let voters: Vec<_> = cluster.nodes.iter().filter(|node| node.role == "voter").collect();
    let stopped = voters.iter().filter(|node| node.state == "stopped").count();
    let responding = voters.iter().filter(|node| node.state != "unreachable").count();
    let needed = voters.len() / 2 + 1;
    let next = if responding < needed {
        "start one of the others, or confirm a moved one with `gogate cluster add ADDRESS`; if they are lost for good, see `gogate cluster recover --help`"
    } else if responding - stopped < needed {
        "the stopped nodes do not vote until their disks work and have free space"
    } else {
        "an election is in progress, or only this node cannot reach the leader, in which case the other nodes accept changes; if that \
         lasts, compare `gogate cluster status` and `/readyz?verbose` at each node"
    };
    format!(
        "no leader: traffic is served, but nothing can be changed. {responding} of {} voters respond, {needed} are required: {next}",
        voters.len()
    )
}

fn member_table(member: &api::Member) -> Table {
    let mut table = Table::new(&["ID", "NAME", "ROLE", "PEER"]);
    table.row([member.id.to_string(), or_dash(&member.name), or_dash(&member.role), or_dash(&member.peer)]);
    table
}

async fn add_member(client: &Client, output: Format, address: &str, learner: bool) -> Result<(), CliError> {
    let wanted = if learner { "learner" } else { "voter" };
    let body = json!(api::NewMember { address: address.into(), role: Some(wanted.into()) });
    let call = Request::new(operations::cluster::ADD_MEMBER, []).json(&body).repeatable();
    let (mut member, mut value) = request_cluster_change(client, call).await?;
    let mut reported_lag = None;
    while member.role.as_deref() != Some(wanted) {
        let api::Cluster { nodes, .. } = get(client, &Request::new(operations::cluster::STATUS, [])).await?;
        let Some(node) = nodes.into_iter().find(|node| node.id == member.id) else {
            return Err(CliError::Failed(format!("node {} is no longer a member", member.id)));
        };
        if reported_lag != node.lag {
            reported_lag = node.lag;
            eprintln!("node {} is catching up, {} entries behind", member.id, or_dash(&node.lag));
        }
        value["role"] = node.role.as_str().into();
        member.role = Some(node.role);
        tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
    }
    show(output, &value, || member_table(&member))
}

async fn remove_member(client: &Client, id: u64) -> Result<(), CliError> {
    let call = Request::new(operations::cluster::REMOVE_MEMBER, [&id.to_string()])
        .query("timeout", CHANGE_SERVER_TIMEOUT);
    Ok(execute(&client.with_timeout(CHANGE_TIMEOUT), &call).await?)
}

/// Removes the surplus members, highest ordinal first, in the order in which Kubernetes terminates pods.
async fn scale_down(client: &Client, output: Format, name: &str, replicas: u64) -> Result<(), CliError> {
    let api::Cluster { nodes, .. } = get(client, &Request::new(operations::cluster::STATUS, [])).await?;
    let ordinal = |node: &str| node.strip_prefix(name)?.strip_prefix('-')?.parse::<u64>().ok();
    let mut beyond: Vec<_> = nodes.iter().filter_map(|node| Some((ordinal(&node.name)?, node.id))).collect();
    beyond.retain(|(ordinal, _)| *ordinal >= replicas);
    beyond.sort_unstable_by(|one, other| other.cmp(one));
    for (ordinal, id) in &beyond {
        remove_member(client, *id).await?;
        eprintln!("{name}-{ordinal} is no longer a member");
    }
    if beyond.is_empty() {
        eprintln!("no member is beyond {name}-{}", replicas - 1);
    }
    let ids: Vec<u64> = beyond.iter().map(|(_, id)| *id).collect();
    report(output, &json!({ "ids": ids, "deleted": !ids.is_empty() }), "")
}

async fn drain(client: &Client, output: Format) -> Result<(), CliError> {
    let [node] = client.nodes() else {
        return Err(CliError::Usage(
            "--admin or the context names several nodes: name only the one to drain".into(),
        ));
    };
    let call = Request::new(operations::node::DRAIN, []).query("timeout", "5s").repeatable();
    loop {
        let (drain, value) = fetch(client, &call).await?;
        if drain.state == "drained" {
            return report(output, &value, &format!("{} is drained and can be stopped\n", drain.node));
        }
        eprintln!("{} at {node} is draining", drain.node);
    }
}

const ENCRYPTION_KEY_NOTICE: &str = "Its certificates and stored secrets are encrypted. Keep a copy of the file that \
    `secrets.key_file` names, or of `peer.secret_file` if that is not set. If neither is set, keep the file `secrets.key` from a node's data directory.";

/// The node ends a restore that makes no progress for this long.
const RESTORE_SERVER_TIMEOUT: &str = "60s";
/// The client's timeout for backups and restores. It is longer than the node's, so that the node's error arrives first.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(65);

/// The timeout of a restore whose progress the node reports. [`restore_progress::follow`] ends the wait earlier
/// if the node stops working on the restore.
const FOLLOWED_RESTORE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

const BACKUP_EXCLUSIONS_NOTICE: &str = "note: a backup lacks node files, the files that the document names (such as certificates), and which instances are disabled";

const OLD_NODE_WARNING: &str = "the node runs an earlier release, whose restore undoes every revocation, ban and \
    deletion since the backup: repeat them";

async fn backup(client: &Client, output: Format, file: &Path, stale: bool) -> Result<(), CliError> {
    let call = Request::new(operations::cluster::BACK_UP, [])
        .flag("stale", stale)
        .header(http::HeaderName::from_static(api::COMPACT_BACKUP_HEADER), "true");
    let download = client.with_timeout(BACKUP_TIMEOUT).download(&call).await?;
    let saved = backup_file::save(download, file).await;
    let summary = saved.map_err(|error| CliError::Failed(format!("{}: {error}", file.display())))?;
    eprintln!("{BACKUP_EXCLUSIONS_NOTICE}");
    if summary["secrets"] != 0 {
        eprintln!("{ENCRYPTION_KEY_NOTICE}");
    }
    if file == Path::new("-") {
        eprintln!(
            "{} bytes of cluster {}, index {}",
            summary["bytes"],
            cell(&summary["cluster"]),
            summary["index"]
        );
        return Ok(());
    }
    show(output, &summary, || backup_table(&summary))
}

async fn restore(
    client: &Client,
    output: Format,
    file: &Path,
    call: Request<api::Restored>,
    dry_run: bool,
) -> Result<(), CliError> {
    let failed = |problem: String| CliError::Failed(format!("{}: {problem}", file.display()));
    let mut chunks = backup_file::open(file).map_err(|error| failed(error.to_string()))?;
    let start = BackupStart::read(&mut chunks).map_err(|error| failed(error.to_string()))?;
    let summary = start.inspect().map_err(failed)?;
    eprintln!(
        "{} bytes of cluster {}, index {}",
        summary["bytes"],
        cell(&summary["cluster"]),
        summary["index"]
    );
    let call = call
        .header(http::header::CONTENT_TYPE, "application/octet-stream")
        .header(http::HeaderName::from_static(api::EXTEND_TIMEOUT_HEADER), "true");
    let reports_progress = restore_progress::status(client).await.is_some();
    let sender =
        client.with_timeout(if reports_progress { FOLLOWED_RESTORE_TIMEOUT } else { BACKUP_TIMEOUT });
    let send = async {
        if start.has_sites() && !dry_run {
            sender.upload(&call, std::iter::once(Ok(start.0.into())).chain(chunks)).await
        } else {
            sender.call(&call.with_body(start.0)).await
        }
    };
    let reply = tokio::select! {
        reply = send => reply?,
        error = restore_progress::follow(client, BACKUP_TIMEOUT), if reports_progress => return Err(error.into()),
    };
    let value = reply.json()?;
    let api::Restored { nodes, kept, warnings, .. } = parse(&value)?;
    eprintln!("{BACKUP_EXCLUSIONS_NOTICE}");
    for (node, state) in nodes {
        eprintln!("{node}: {state}");
    }
    for api::KeptWithdrawals { kind, count, examples, .. } in &kept {
        eprintln!("kept {} ({count}): {}", kind.replace('_', " "), api::list_examples(*count, examples));
    }
    if !kept.is_empty() {
        eprintln!("note: to undo these withdrawals too, restore again with --force --revive-withdrawn");
    }
    if value.get("kept").is_none() {
        eprintln!("warning: {OLD_NODE_WARNING}");
    }
    for warning in warnings {
        eprintln!("warning: {}", printable(&warning));
    }
    if dry_run {
        eprintln!("this was a dry run, which does not compare stored secrets; nothing was changed");
    }
    show(output, &value, || backup_table(&value))
}

fn backup_table(summary: &Value) -> Table {
    let mut table = Table::new(&["INDEX", "INSTANCES", "VERSION", "VERSIONS", "BYTES"]);
    table.row(["index", "instances", "version", "versions", "bytes"].map(|key| cell(&summary[key])));
    table
}

fn recover(output: Format, data_dir: &Path, confirm: Option<&str>) -> Result<(), CliError> {
    let (cluster, described) = offline::survivor(data_dir).map_err(CliError::Failed)?;
    let warning = "What this disk does not hold is lost: acknowledged writes that had not reached this node yet.\n\
        If one of the others can still be started, start it instead. If not, delete their data folders before you start them again.\n\
        Their files *.usage, *.batches and *.targets hold usage that is not billed yet: copy those into this data folder first.\n";
    let print_result = |is_recovered: bool, text: &str| {
        report(output, &json!({ "cluster": cluster, "recovered": is_recovered, "message": text }), text)
    };
    match confirm {
        Some(name) if name == cluster => {
            eprint!("{described}{warning}");
            print_result(true, &offline::recover(data_dir).map_err(CliError::Failed)?)
        }
        Some(name) => Err(CliError::Usage(format!(
            "the cluster is named `{cluster}`, not `{name}`; nothing was changed"
        ))),
        None => print_result(
            false,
            &format!("{described}{warning}Nothing was changed. To recover, add --confirm {cluster}.\n"),
        ),
    }
}
