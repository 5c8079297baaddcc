//! Loads a node's settings from the node file, environment variables and flags.
//!
//! A flag (`--set key=value`) overrides a variable (`GOGATE_` and the key path in upper case), which
//! overrides the file. The caller passes the environment in. Some defaults depend on the machine's host name
//! and core count.

mod keys;

use std::{collections::BTreeMap, net::SocketAddr, path::Path};

use http::uri::Scheme;

use self::keys::{Cluster, LogFormat, overridable_keys};
use super::{
    document::Document,
    field::{Field, is_null},
    given::{Overrides, child, empty_mapping},
    key::Key,
    node::{
        AccessLayout, ClusterConfig, LogConfig, NodeConfig, OtlpProtocol, Role, SecretsConfig, TracesConfig,
    },
    problem::{Place, Problem, Report},
    table::Table,
    yaml::{self, Node, Value},
};
use crate::collect::CollectBTree;

pub(super) use self::keys::NodeFile;

/// Reads the node file if there is one, the variables and the `--set` flags, and resolves every default.
/// Relative paths are relative to the current directory, wherever they were written.
///
/// # Errors
/// Every problem: those of the file in its order, then those of variables and flags.
pub fn load(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    set: &[String],
    insecure: bool,
) -> Result<NodeConfig, Vec<Problem>> {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    load_with_default_workers(file, environment, set, insecure, cores)
}

/// Like [`load`], but uses `default_workers` instead of the number of cores if `node.workers` is 0.
#[doc(hidden)]
pub fn load_with_default_workers(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    set: &[String],
    insecure: bool,
    default_workers: usize,
) -> Result<NodeConfig, Vec<Problem>> {
    let mut root = match file {
        Some(file) => read_file(file).map_err(|problem| vec![problem])?,
        None => None,
    };
    if let Some(problem) = root.as_ref().and_then(wrong_file_type_problem) {
        return Err(vec![problem]);
    }
    let mut given = Overrides::new(overridable_keys());
    let environment: BTreeMap<String, String> = environment.into_iter().collect_btree();
    given.add_opentelemetry_variables(&environment);
    let collector_scheme = given.default_collector_scheme(&environment);
    for (name, value) in &environment {
        given.add_environment_variable(name, value, root.as_ref());
    }
    for assignment in set {
        given.add_set_flag(assignment);
    }
    let tree = root.get_or_insert_with(|| empty_mapping(Place::default()));
    given.apply_to_tree(tree);
    let report = Report::default();
    let node = resolve_node_config(tree, &report, insecure, collector_scheme);
    let is_standard = ["otlp_endpoint", "ca_file"]
        .iter()
        .any(|key| given.is_from_otel_variable(tree, &format!("telemetry.{key}")));
    let mut problems = report.into_problems();
    for problem in &mut problems {
        given.set_problem_source(problem);
    }
    let (refused, ignored_variables) = given.into_problems();
    problems.extend(refused);
    match node {
        Some(node) if problems.is_empty() => {
            let traces = node
                .traces
                .map(|traces| TracesConfig { is_optional: traces.is_optional || is_standard, ..traces });
            let workers = if node.workers == 0 { default_workers } else { node.workers };
            Ok(NodeConfig { workers, traces, ignored_variables, ..node })
        }
        _ => Err(problems),
    }
}

/// Validates a node file without variables and flags. Returns the warnings that a node would log at startup
/// on this machine.
///
/// # Errors
/// Returns all problems, in source order.
pub fn check(text: &str) -> Result<Vec<Problem>, Vec<Problem>> {
    let root = yaml::parse(text).map_err(|problem| vec![problem])?;
    let root = root.filter(|root| !is_null(root)).unwrap_or_else(|| empty_mapping(Place::default()));
    let report = Report::default();
    let node = resolve_node_config(&root, &report, true, Scheme::HTTPS);
    let Some(node) = node.filter(|_| report.is_empty()) else { return Err(report.into_problems()) };
    // Validate again without `--insecure`, and report the additional errors as warnings, because the node may
    // be started with that flag.
    let report = Report::default();
    resolve_node_config(&root, &report, false, Scheme::HTTPS);
    let mut warnings = report.into_problems();
    warnings.extend(node.warnings());
    Ok(warnings)
}

fn read_file(file: &Path) -> Result<Option<Node>, Problem> {
    let root = yaml::parse(&yaml::read(file)?)?;
    // Treat a file that is empty or contains only comments as if no node file was given.
    Ok(root.filter(|root| !is_null(root)))
}

fn wrong_file_type_problem(root: &Node) -> Option<Problem> {
    let is_map = matches!(&root.value, Value::Map(pairs) if !pairs.is_empty());
    let has = |keys: &[Key]| keys.iter().any(|key| child(root, key.name).is_some());
    let (has_own, has_other) = (has(NodeFile::keys()), has(Document::keys()));
    (is_map && !has_own && has_other).then(|| {
        Problem::general(
            "this is a gateway document, not a node file",
            Some(
                "run `gogate serve FILE` without --config, or name it in the node file: gateway: { file: … }"
                    .into(),
            ),
        )
    })
}

// === defaults and validation ===

/// Fills in machine-dependent defaults and validates rules that involve several sections.
fn resolve_node_config(
    root: &Node,
    report: &Report,
    insecure: bool,
    collector_scheme: Scheme,
) -> Option<NodeConfig> {
    let top = Field { node: root, path: String::new(), report };
    let NodeFile {
        node,
        admin,
        peer,
        secrets,
        cluster,
        bind,
        gateway,
        cache,
        dns,
        discovery,
        acme,
        files,
        drain,
        log,
        telemetry,
    } = NodeFile::of(&top)?;
    let at = |section: &str, key: &str, problem: String, suggestion: &str| {
        let section_field = top.child(section);
        let field = section_field.as_ref().and_then(|field| field.child(key)).or(section_field);
        let place = field.map_or(Place::default(), |field| field.node.place);
        report.add(place, &format!("{section}.{key}"), problem, Some(suggestion.to_owned()));
    };
    let host = host_name();
    let is_named = node.name.is_some();
    let name = node.name.unwrap_or_else(|| host.clone());
    let has_admin_auth =
        admin.tokens_file.is_some() || admin.tls.as_ref().is_some_and(|tls| tls.ca.is_some());
    for (key, address) in [("listen", Some(admin.listen)), ("consul_listen", admin.consul_listen)] {
        let Some(address) = address.filter(|address| !insecure && !is_loopback(*address) && !has_admin_auth)
        else {
            continue;
        };
        let problem = format!("{address} is not loopback, and `admin.tokens_file` is missing");
        let suggestion = "add admin.tokens_file (`gogate token new` makes its entries) or admin.tls with client_ca, or pass --insecure";
        at("admin", key, problem, suggestion);
    }
    if admin.oidc.is_some() && admin.tokens_file.is_none() {
        let problem = "`admin.tokens_file` is missing, so nobody could log in while the provider is down";
        at(
            "admin",
            "oidc",
            problem.to_owned(),
            "add admin.tokens_file (`gogate token new` makes its entries)",
        );
    }
    if !insecure && peer.secret_file.is_none() && peer.tls.is_none() {
        let suggestion =
            "add peer.secret_file (a file with the same secret on all nodes) or peer.tls, or pass --insecure";
        if !is_loopback(peer.listen) {
            let problem = format!("{} is not loopback, and `peer.secret_file` is missing", peer.listen);
            at("peer", "listen", problem, suggestion);
        } else if cluster.is_some() && has_admin_auth {
            // Require peer authentication even on loopback. Peers have full admin rights, so any local user
            // could otherwise bypass the admin API's authentication.
            let problem = "missing: whoever reaches the peers' port gets past the admin API's credentials";
            at("peer", "secret_file", problem.to_owned(), suggestion);
        }
    }
    // A voter that bootstraps the cluster must advertise a concrete address, because the initial members are
    // identified by address. Other nodes can discover their address at startup.
    let forms = |cluster: &Cluster| !cluster.join && cluster.role == Role::Voter;
    if cluster.as_ref().is_some_and(forms) && peer.advertise.is_none() && peer.listen.ip().is_unspecified() {
        let problem = format!("missing: other nodes cannot reach this one at {}", peer.listen);
        at("peer", "advertise", problem, "add peer.advertise: this node's own address, as 10.0.0.1:7170");
    }
    let peer_advertise = peer.advertise.unwrap_or_else(|| peer.listen.to_string());
    let has_peer_auth = peer.secret_file.is_some() || peer.tls.is_some();
    let is_peer_port_named = top.child("peer").is_some_and(|peer| peer.child("listen").is_some());
    let opens_peer_port =
        cluster.is_some() || is_peer_port_named && (insecure || has_peer_auth || !has_admin_auth);
    let cluster = cluster.map(|cluster| {
        let (cluster, problem) = resolve_cluster(cluster, &peer_advertise);
        if let Some((key, problem, suggestion)) = problem {
            at("cluster", key, problem, suggestion);
        }
        cluster
    });
    Some(NodeConfig {
        data_dir: node.data_dir.unwrap_or_else(|| Path::new("./data").join(&name)),
        name,
        is_named,
        zone: node.zone,
        host,
        workers: node.workers,
        dual_stack: node.dual_stack,
        cache_memory: cache.memory,
        admin_listen: admin.listen,
        consul_listen: admin.consul_listen,
        admin_tokens_file: admin.tokens_file,
        admin_oidc: admin.oidc,
        admin_hosts: admin.hosts,
        admin_tls: admin.tls,
        admin_change_rate: admin.change_rate,
        peer_tls: peer.tls,
        peer_listen: peer.listen,
        opens_peer_port,
        peer_advertise,
        peer_secret_file: peer.secret_file,
        secrets: SecretsConfig {
            key_file: secrets.key_file,
            old_key_file: secrets.old_key_file,
            start_over: secrets.start_over,
        },
        cluster,
        bind,
        gateway_watch: gateway.watch.unwrap_or(gateway.file.is_some()),
        gateway_file: gateway.file,
        gateway_vars: gateway.vars,
        exposed: gateway.expose,
        dns_servers: dns.servers,
        dns_listen: dns.listen,
        docker: discovery.docker,
        dns_commands: acme.dns_commands,
        file_roots: files.roots,
        drain_wait: drain.wait,
        drain_deadline: drain.deadline,
        shares_ports: false,
        access_layout: AccessLayout { format: log.access_format, fields: log.access_fields },
        log: LogConfig {
            level: log.level,
            json: log.format == LogFormat::Json,
            access: log.access,
            disk_reserve: log.disk_reserve,
        },
        traces: telemetry.otlp_endpoint.map(|collector| TracesConfig {
            // By convention, collectors serve gRPC on port 4317 and HTTP on port 4318.
            is_grpc: telemetry
                .otlp_protocol
                .map_or(collector.is_address || collector.url.port_u16() == Some(4317), |protocol| {
                    protocol == OtlpProtocol::Grpc
                }),
            // The operator did not ask for TLS explicitly, so a machine without CA certificates must still start.
            is_optional: collector.is_address,
            endpoint: collector.into_url(collector_scheme),
            ca_file: telemetry.ca_file,
            sample_ratio: telemetry.sample_ratio,
        }),
        insecure,
        ignored_variables: Vec::new(),
    })
}

type ClusterSettingError = (&'static str, String, &'static str);

/// Validates the `cluster` section. The number of nodes needed to bootstrap (`expect`) defaults to the listed
/// peers plus this node, up to nine.
fn resolve_cluster(file: Cluster, advertise: &str) -> (ClusterConfig, Option<ClusterSettingError>) {
    let is_listed = file.peers.iter().any(|peer| peer == advertise);
    let nodes = file.peers.len() + usize::from(!is_listed);
    let role = file.role;
    let expect = if file.join { 0 } else { file.expect.unwrap_or(nodes.min(9)) };
    let problem = if file.join && file.expect.is_some() {
        let problem = "a node that joins forms no cluster, so it expects nobody".to_owned();
        Some(("expect", problem, "remove cluster.expect, or cluster.join"))
    } else if file.join {
        None
    } else if role == Role::Learner && file.peers.is_empty() {
        Some(("peers", "a learner has no peer to follow".to_owned(), "add cluster.peers"))
    } else if file.temporary && role == Role::Voter {
        let problem = "a voter stays a member when it stops".to_owned();
        Some(("temporary", problem, "add role: learner, or remove cluster.temporary"))
    } else if expect > nodes {
        let problem = format!("{expect} nodes are expected, but `cluster.peers` and this node are {nodes}");
        Some(("expect", problem, "list all peers in cluster.peers, or lower cluster.expect"))
    } else {
        None
    };
    let name = file.name.unwrap_or_default();
    (ClusterConfig { name, expect, peers: file.peers, role, is_temporary: file.temporary }, problem)
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// Returns the machine's host name, or `gogate` if that is not a valid node name.
fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.trim();
    if super::field::check_name(name).is_ok() { name.to_owned() } else { "gogate".into() }
}

#[cfg(test)]
#[path = "tests/node_file.rs"]
mod tests;
