//! `gogate cluster`: its nodes, its leader, and changes of them.

use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Subcommand;
use http::Method;
use serde_json::{Value, json};

use super::{
    CliError, Format,
    client::{Call, Client},
    output::{Table, cell, print, replace, show, write},
};
use crate::node::offline;

/// What a change of the members may take, and how long its response is waited for.
const CHANGE: &str = "30s";
const CHANGE_TIMEOUT: Duration = Duration::from_secs(35);

/// Between two looks at something that goes on.
const PROGRESS_PERIOD: Duration = Duration::from_millis(500);

#[derive(Subcommand)]
pub(super) enum ClusterCommand {
    /// Show the nodes: role, state, lag, and what each runs
    Status,
    /// Add a running node that waits to join; it becomes a voter once it has caught up
    Add {
        /// Its peer address, such as 10.0.0.4:7170
        address: String,
        /// Add it as a learner: it replicates and serves, but does not vote
        #[arg(long)]
        learner: bool,
    },
    /// Promote a learner to voter
    Promote {
        /// Its name or id, as `status` shows them; a number is an id
        node: String,
    },
    /// Remove a node for good, whether it runs or not
    Remove {
        /// Its name or id, as `status` shows them; a number is an id
        node: String,
    },
    /// Remove the nodes that a Kubernetes StatefulSet has no replicas for any more
    ScaleDown {
        /// The name of the StatefulSet: its nodes are NAME-0, NAME-1 and so on
        name: String,
        /// How many of them stay
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        replicas: u64,
    },
    /// Transfer leadership to another node
    TransferLeader {
        /// Its name or id, as `status` shows them; a number is an id [default: the best candidate]
        node: Option<String>,
    },
    /// Take a snapshot on every node and truncate its log
    Snapshot,
    /// Save all instances and documents to a file
    Backup {
        /// Replaced atomically after a check; readable by its owner only, because it contains secrets; `-`: the output
        file: PathBuf,
        /// Save the last known state of one node; works without a quorum
        #[arg(long)]
        stale: bool,
    },
    /// Restore instances and documents from a file into an empty cluster
    Restore {
        /// A file written by `backup`; `-`: the input
        file: PathBuf,
        /// Leave out the certificates that the old cluster obtained, if their key is lost
        #[arg(long)]
        without_secrets: bool,
        /// Replace what the cluster has
        #[arg(long)]
        force: bool,
    },
    /// Recover from the permanent loss of a majority: one stopped node becomes the only member of a new cluster
    Recover {
        /// The data folder of the stopped node
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// The cluster's name, to confirm; without it, only show what would be done
        #[arg(long, value_name = "NAME")]
        confirm: Option<String>,
    },
    /// Decide when an upgrade can no longer be taken back
    Upgrade {
        /// Keep the storage format, so that the old release can start again; run it before the last node is upgraded
        #[arg(long, required_unless_present = "finish", conflicts_with = "finish")]
        hold: bool,
        /// Let the storage format rise: from then on, the old release cannot start
        #[arg(long)]
        finish: bool,
    },
    /// Drain the node at --admin, so that it can be stopped without failing requests
    Drain,
}

// === impl ClusterCommand ===

impl ClusterCommand {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::Status => {
                let value = client.call(&Call::get("/v1/cluster")).await?.json()?;
                show(output, &value, || nodes(&value))?;
                for node in value["nodes"].as_array().into_iter().flatten() {
                    if let Some(error) = node["config_error"].as_str() {
                        eprintln!("{} cannot run all of {error}", cell(&node["name"]));
                    }
                    if let Some(difference) = node["difference"].as_str() {
                        eprintln!("the state of {} {difference}", cell(&node["name"]));
                    }
                }
                if value["leader"].is_null() {
                    eprintln!("{}", leaderless(&value));
                }
                Ok(())
            }
            Self::Add { address, learner } => add(client, output, &address, learner).await,
            Self::Promote { node } => {
                let id = id_of(client, &node).await?;
                let path = format!("/v1/cluster/members/{id}/promote?timeout={CHANGE}");
                let member = change(client, Call::new(Method::POST, path).repeatable()).await?;
                show(output, &member, || members(&member))
            }
            Self::Remove { node } => {
                let id = id_of(client, &node).await?;
                remove(client, id).await?;
                let name = if node.parse::<u64>().is_ok() { format!("node {id}") } else { node };
                eprintln!("{name} is no longer a member; if it still runs, it can be stopped");
                Ok(())
            }
            Self::ScaleDown { name, replicas } => scale_down(client, &name, replicas).await,
            Self::TransferLeader { node } => {
                let path = format!("/v1/cluster/transfer-leader?timeout={CHANGE}");
                let body = match node {
                    Some(node) => json!({ "to": id_of(client, &node).await? }),
                    None => json!({}),
                };
                let value = change(client, Call::new(Method::POST, path).json(&body)).await?;
                show(output, &value, || {
                    let mut table = Table::new(&["LEADER"]);
                    table.row([cell(&value["leader"])]);
                    table
                })
            }
            Self::Snapshot => {
                let call =
                    Call::new(Method::POST, format!("/v1/cluster/snapshot?timeout={CHANGE}")).repeatable();
                let value = change(client, call).await?;
                show(output, &value, || {
                    let mut table = Table::new(&["NODE", "INDEX"]);
                    for (name, index) in value["nodes"].as_object().into_iter().flatten() {
                        table.row([name.clone(), cell(index)]);
                    }
                    table
                })
            }
            Self::Backup { file, stale } => backup(client, output, &file, stale).await,
            Self::Restore { file, force, without_secrets } => {
                restore(client, output, &file, force, without_secrets).await
            }
            Self::Recover { data_dir, confirm } => recover(&data_dir, confirm.as_deref()),
            Self::Upgrade { hold, finish } => {
                let method = if hold && !finish { Method::PUT } else { Method::DELETE };
                let call = Call::new(method, format!("/v1/cluster/hold?timeout={CHANGE}")).repeatable();
                let value = change(client, call).await?;
                show(output, &value, || {
                    let mut table = Table::new(&["NODE", "DONE"]);
                    for (name, done) in value["nodes"].as_object().into_iter().flatten() {
                        table.row([name.clone(), cell(done)]);
                    }
                    table
                })
            }
            Self::Drain => drain(client).await,
        }
    }
}

/// The id of the node that has this id or this name.
async fn id_of(client: &Client, node: &str) -> Result<u64, CliError> {
    if let Ok(id) = node.parse() {
        return Ok(id);
    }
    let status = client.call(&Call::get("/v1/cluster")).await?.json()?;
    let nodes: Vec<&Value> = status["nodes"].as_array().into_iter().flatten().collect();
    let mut ids = nodes.iter().filter(|known| known["name"] == node).filter_map(|known| known["id"].as_u64());
    let problem = match (ids.next(), ids.next()) {
        (Some(id), None) => return Ok(id),
        // A dead node, and the one that is about to replace it.
        (Some(_), Some(_)) => format!("several nodes are named `{node}`: use an id"),
        (None, _) => format!("no node is named `{node}`"),
    };
    let known: Vec<String> =
        nodes.iter().map(|known| format!("{} (id {})", cell(&known["name"]), known["id"])).collect();
    Err(CliError::Failed(format!("{problem}; the nodes are {}", known.join(", "))))
}

async fn change(client: &Client, call: Call) -> Result<Value, CliError> {
    Ok(client.with_timeout(CHANGE_TIMEOUT).call(&call).await?.json()?)
}

fn nodes(value: &Value) -> Table {
    let mut table =
        Table::new(&["ID", "NAME", "ROLE", "STATE", "ADMIN", "PEER", "LAG", "CONFIG", "BUILD", "FORMAT"]);
    for node in value["nodes"].as_array().into_iter().flatten() {
        let keys =
            ["id", "name", "role", "state", "admin", "peer", "lag", "config_version", "build", "format"];
        let mut cells = keys.map(|key| cell(&node[key]));
        if node["draining"] == true {
            cells[3].push_str(", draining");
        }
        // What is in use, and what a newer build could use once all nodes have it.
        if node["format"].as_u64() > value["format"].as_u64() {
            cells[9] = format!("{} of {}", cell(&value["format"]), cells[9]);
        }
        table.row(cells);
    }
    table
}

/// What it means that there is no leader.
fn leaderless(value: &Value) -> String {
    let nodes = value["nodes"].as_array().into_iter().flatten();
    let voters: Vec<_> = nodes.filter(|node| node["role"] == "voter").collect();
    let responding = voters.iter().filter(|node| node["state"] != "unreachable").count();
    let needed = voters.len() / 2 + 1;
    let next = if responding < needed {
        "start one of the others, or confirm a moved one with `gogate cluster add ADDRESS`; if they are lost for good, see `gogate cluster recover --help`"
    } else {
        "an election is in progress; if it lasts, `/readyz?verbose` at each node shows why it does not vote"
    };
    format!(
        "no leader: traffic is served, but nothing can be changed. {responding} of {} voters respond, {needed} are required: {next}",
        voters.len()
    )
}

fn members(member: &Value) -> Table {
    let mut table = Table::new(&["ID", "NAME", "ROLE", "PEER"]);
    table.row(["id", "name", "role", "peer"].map(|key| cell(&member[key])));
    table
}

async fn add(client: &Client, output: Format, address: &str, learner: bool) -> Result<(), CliError> {
    let wanted = if learner { "learner" } else { "voter" };
    let path = format!("/v1/cluster/members?timeout={CHANGE}");
    let call =
        Call::new(Method::POST, path).json(&json!({ "address": address, "role": wanted })).repeatable();
    let mut member = change(client, call).await?;
    let mut told = Value::Null;
    while member["role"] != wanted {
        let status = client.call(&Call::get("/v1/cluster")).await?.json()?;
        let nodes = status["nodes"].as_array();
        let Some(node) = nodes.into_iter().flatten().find(|node| node["id"] == member["id"]) else {
            return Err(CliError::Failed(format!("node {} is no longer a member", member["id"])));
        };
        if told != node["lag"] {
            told = node["lag"].clone();
            eprintln!("node {} is catching up, {} entries behind", member["id"], cell(&told));
        }
        member["role"] = node["role"].clone();
        tokio::time::sleep(PROGRESS_PERIOD).await;
    }
    show(output, &member, || members(&member))
}

async fn remove(client: &Client, id: u64) -> Result<(), CliError> {
    let path = format!("/v1/cluster/members/{id}?timeout={CHANGE}");
    client.with_timeout(CHANGE_TIMEOUT).call(&Call::new(Method::DELETE, path)).await?;
    Ok(())
}

/// The last ones go first, as Kubernetes ends them.
async fn scale_down(client: &Client, name: &str, replicas: u64) -> Result<(), CliError> {
    let status = client.call(&Call::get("/v1/cluster")).await?.json()?;
    let ordinal = |node: &Value| -> Option<u64> {
        node["name"].as_str()?.strip_prefix(name)?.strip_prefix('-')?.parse().ok()
    };
    let nodes = status["nodes"].as_array().into_iter().flatten();
    let mut beyond: Vec<_> = nodes
        .filter_map(|node| {
            Some((ordinal(node).filter(|ordinal| *ordinal >= replicas)?, node["id"].as_u64()?))
        })
        .collect();
    beyond.sort_unstable_by(|one, other| other.cmp(one));
    for (ordinal, id) in &beyond {
        remove(client, *id).await?;
        eprintln!("{name}-{ordinal} is no longer a member");
    }
    if beyond.is_empty() {
        eprintln!("no member is beyond {name}-{}", replicas - 1);
    }
    Ok(())
}

async fn drain(client: &Client) -> Result<(), CliError> {
    let [node] = client.nodes() else {
        return Err(CliError::Usage("--admin names several nodes: name only the one to drain".into()));
    };
    let call = Call::new(Method::POST, "/v1/node/drain?timeout=5s").repeatable();
    loop {
        let value = client.call(&call).await?.json()?;
        if value["state"] == "drained" {
            return print(&format!("{} is drained and can be stopped\n", cell(&value["node"])));
        }
        eprintln!("{} at {node} is draining", cell(&value["node"]));
    }
}

const KEY_REQUIRED: &str = "Its certificates are encrypted. Keep a copy of `secrets.key_file`, else of `peer.secret_file`, \
    else of `secrets.key` in a node's data folder.";

/// What a restore of a large cluster may take, and the bytes of a backup.
const LONG: &str = "60s";
const LONG_TIMEOUT: Duration = Duration::from_secs(65);

const LEFT_OUT: &str = "a backup lacks node files, the files that the document names (such as certificates), and which instances are disabled";

async fn backup(client: &Client, output: Format, file: &Path, stale: bool) -> Result<(), CliError> {
    let call = Call::get(if stale { "/v1/cluster/backup?stale" } else { "/v1/cluster/backup" });
    let reply = client.with_timeout(LONG_TIMEOUT).call(&call).await?;
    let unsound = |problem| CliError::Failed(format!("the response is not a valid backup: {problem}"));
    let about = offline::inspect(&reply.body).map_err(unsound)?;
    eprintln!("{LEFT_OUT}");
    if about["secrets"] != 0 {
        eprintln!("{KEY_REQUIRED}");
    }
    if file == Path::new("-") {
        eprintln!(
            "{} bytes of cluster {}, index {}",
            about["bytes"],
            cell(&about["cluster"]),
            about["index"]
        );
        return write(&reply.body).map(drop);
    }
    replace(file, &reply.body).map_err(|error| CliError::Failed(format!("{}: {error}", file.display())))?;
    show(output, &about, || contents(&about))
}

async fn restore(
    client: &Client,
    output: Format,
    file: &Path,
    force: bool,
    without_secrets: bool,
) -> Result<(), CliError> {
    let failed = |problem: String| CliError::Failed(format!("{}: {problem}", file.display()));
    let mut bytes = Vec::new();
    let read = match file == Path::new("-") {
        true => std::io::stdin().read_to_end(&mut bytes),
        false => File::open(file).and_then(|mut file| file.read_to_end(&mut bytes)),
    };
    read.map_err(|error| failed(error.to_string()))?;
    let about = offline::inspect(&bytes).map_err(failed)?;
    eprintln!("{} bytes of cluster {}, index {}", about["bytes"], cell(&about["cluster"]), about["index"]);
    let force = if force { "&force" } else { "" };
    let without = if without_secrets { "&without_secrets" } else { "" };
    let mut call = Call::new(Method::POST, format!("/v1/cluster/restore?timeout={LONG}{force}{without}"));
    call.body = bytes.into();
    call.headers.push((http::header::CONTENT_TYPE, "application/octet-stream".into()));
    let value = client.with_timeout(LONG_TIMEOUT).call(&call).await?.json()?;
    eprintln!("{LEFT_OUT}");
    for (node, state) in value["nodes"].as_object().into_iter().flatten() {
        eprintln!("{node}: {}", cell(state));
    }
    show(output, &value, || contents(&value))
}

fn contents(about: &Value) -> Table {
    let mut table = Table::new(&["INDEX", "INSTANCES", "VERSION", "VERSIONS", "BYTES"]);
    table.row(["index", "instances", "version", "versions", "bytes"].map(|key| cell(&about[key])));
    table
}

fn recover(data_dir: &Path, confirm: Option<&str>) -> Result<(), CliError> {
    let (cluster, described) = offline::survivor(data_dir).map_err(CliError::Failed)?;
    let warning = "What this disk does not hold is lost: acknowledged writes that had not reached this node yet.\n\
        If one of the others can still be started, start it instead. If not, delete their data folders before you start them again.\n";
    match confirm {
        Some(name) if name == cluster => {
            eprint!("{described}{warning}");
            print(&offline::recover(data_dir).map_err(CliError::Failed)?)
        }
        Some(name) => Err(CliError::Usage(format!(
            "the cluster is named `{cluster}`, not `{name}`; nothing was changed"
        ))),
        None => {
            print(&format!("{described}{warning}Nothing was changed. To recover, add --confirm {cluster}.\n"))
        }
    }
}
