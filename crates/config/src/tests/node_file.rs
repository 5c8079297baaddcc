//! Tests of the precedence, validation and error locations of node settings.

use std::time::Duration;

use super::{super::node::AccessTarget, *};

struct NodeSettingsInput<'a> {
    file: &'a str,
    variables: &'a [(&'a str, &'a str)],
    set: &'a [&'a str],
    insecure: bool,
}

const EMPTY_INPUT: NodeSettingsInput<'static> =
    NodeSettingsInput { file: "", variables: &[], set: &[], insecure: false };

fn load_input(input: &NodeSettingsInput<'_>) -> Result<NodeConfig, Vec<Problem>> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("node.yaml");
    std::fs::write(&file, input.file).unwrap();
    let variables = input.variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let set: Vec<String> = input.set.iter().map(|s| (*s).to_owned()).collect();
    load(Some(&file), variables, &set, input.insecure)
}

fn load_valid_input(input: &NodeSettingsInput<'_>) -> NodeConfig {
    load_input(input).unwrap_or_else(|problems| panic!("{problems:#?}"))
}

/// Asserts the problems of an input, one per line.
fn check_input(input: &NodeSettingsInput<'_>, expected: &str) {
    let problems = match load_input(input) {
        Ok(_) => String::new(),
        Err(problems) => problems.iter().map(|p| p.in_file("f") + "\n").collect(),
    };
    let expected: String = expected.lines().map(|line| line.trim_start().to_owned() + "\n").collect();
    assert_eq!(problems, expected, "for the file:\n{}", input.file);
}

fn check_file(file: &str, expected: &str) {
    check_input(&NodeSettingsInput { file, ..EMPTY_INPUT }, expected);
}

#[test]
fn the_default_node_is_standalone_and_listens_on_loopback() {
    let node = load(None, [], &[], false).unwrap();
    assert_eq!(node.admin_listen, "127.0.0.1:7070".parse().unwrap());
    assert_eq!(node.peer_listen, "127.0.0.1:7170".parse().unwrap());
    assert_eq!(node.peer_advertise, "127.0.0.1:7170");
    assert_eq!(node.data_dir, Path::new("./data").join(&node.name));
    assert_eq!((node.cluster, node.peer_secret_file, node.gateway_file), (None, None, None));
    assert!(node.workers >= 1 && !node.gateway_watch && !node.insecure && !node.name.is_empty());
    let log =
        LogConfig { level: "info".into(), json: false, access: AccessTarget::Off, disk_reserve: 512 << 20 };
    assert_eq!(node.log, log);
    assert_eq!(
        load_valid_input(&NodeSettingsInput { file: "# comments only\n", ..EMPTY_INPUT }).admin_listen.port(),
        7070
    );
}

#[test]
fn node_file_settings_are_parsed() {
    let node = load_valid_input(&NodeSettingsInput {
        file: "node: { name: n1, data_dir: /var/lib/gogate, workers: 3, dual_stack: true }
admin: { listen: 127.0.0.1:1, hosts: [Gate.example], change_rate: 7 }
peer: { listen: '0.0.0.0:2', advertise: 'n1.internal:2', secret_file: /etc/gogate/secret }
cluster: { name: demo, expect: 3, peers: ['n1.internal:2', 'n2.internal:2', 'n3.internal:2'], role: learner }
bind: { web: 127.0.0.1:8081 }
gateway: { file: gateway.yaml, watch: false }
drain: { wait: 0s, deadline: 1m }
log: { level: 'gogate=debug,warn', format: json, access: /var/log/gogate/access.log, disk_reserve: 1GiB }
",
        ..EMPTY_INPUT
    });
    assert_eq!(node.name, "n1");
    assert_eq!(node.data_dir, Path::new("/var/lib/gogate"));
    assert_eq!(node.workers, 3);
    assert!(node.dual_stack);
    assert_eq!((node.admin_listen.port(), node.admin_change_rate), (1, 7));
    assert_eq!(node.admin_hosts, ["gate.example"]);
    assert_eq!(node.peer_listen, "0.0.0.0:2".parse().unwrap());
    assert_eq!(node.peer_advertise, "n1.internal:2");
    assert_eq!(node.peer_secret_file.as_deref(), Some(Path::new("/etc/gogate/secret")));
    let cluster = node.cluster.unwrap();
    assert_eq!((cluster.name.as_str(), cluster.expect, cluster.peers.len()), ("demo", 3, 3));
    assert_eq!(cluster.role, Role::Learner);
    assert_eq!(node.bind["web"], "127.0.0.1:8081".parse().unwrap());
    assert_eq!(node.gateway_file.as_deref(), Some(Path::new("gateway.yaml")));
    assert!(!node.gateway_watch);
    assert_eq!((node.drain_wait, node.drain_deadline), (Duration::ZERO, Duration::from_secs(60)));
    let access = AccessTarget::File("/var/log/gogate/access.log".into());
    let level = "gogate=debug,warn".into();
    assert_eq!(node.log, LogConfig { level, json: true, access, disk_reserve: 1 << 30 });
}

#[test]
fn requests_are_logged_to_stdout_a_file_or_not_at_all() {
    let access = |value: &str| {
        load_valid_input(&NodeSettingsInput { variables: &[("GOGATE_LOG_ACCESS", value)], ..EMPTY_INPUT })
            .log
            .access
    };
    assert_eq!(access("off"), AccessTarget::Off);
    assert_eq!(access("stdout"), AccessTarget::Stdout);
    assert_eq!(access("access.log"), AccessTarget::File("access.log".into()));
    assert_eq!(access("./off"), AccessTarget::File("./off".into()));
    check_file(
        "log: { access: stdot }",
        "f:1: log.access: expected `off`, `stdout` or a file, found `stdot` (did you mean `stdout`?)",
    );
    check_file(
        "log: { access: combined }",
        "f:1: log.access: expected `off`, `stdout` or a file, found `combined` (write ./combined if it is a file)",
    );
    check_file(
        "log: { access: true }",
        "f:1: log.access: expected `off`, `stdout` or a file, found `true` (write ./true if it is a file)",
    );
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let file = "node: { name: file }\nadmin: { listen: 127.0.0.1:1 }\npeer: { listen: 127.0.0.1:2 }\n";
    let variables = [("GOGATE_NODE_NAME", "variable"), ("GOGATE_ADMIN_LISTEN", "127.0.0.1:3")];
    let node = load_valid_input(&NodeSettingsInput {
        file,
        variables: &variables,
        set: &["node.name=a", "node.name=b"],
        ..EMPTY_INPUT
    });
    assert_eq!(node.name, "b");
    assert_eq!(node.admin_listen.port(), 3);
    assert_eq!(node.peer_listen.port(), 2);
}

#[test]
fn variables_set_lists_numbers_names_and_binds() {
    let variables = [
        ("GOGATE_NODE_NAME", "123"),
        ("GOGATE_NODE_WORKERS", "2"),
        ("GOGATE_CLUSTER_NAME", "true"),
        ("GOGATE_CLUSTER_PEERS", "a:1, b:1 ,c:1,"),
        ("GOGATE_CLUSTER_EXPECT", "3"),
        ("GOGATE_BIND_WEB", "127.0.0.1:1"),
        ("GOGATE_BIND_MY_WEB", "127.0.0.1:2"),
        ("GOGATE_GATEWAY_FILE", "g.yaml"),
        ("GOGATE_GATEWAY_WATCH", "false"),
        ("GOGATE_DRAIN_WAIT", ""),
    ];
    let file = "bind:\n  My-Web: 127.0.0.1:9\n";
    let set = ["bind.a.b=127.0.0.1:3"];
    let node =
        load_valid_input(&NodeSettingsInput { file, variables: &variables, set: &set, insecure: false });
    assert_eq!((node.name.as_str(), node.workers), ("123", 2));
    let cluster = node.cluster.unwrap();
    assert_eq!((cluster.name.as_str(), cluster.expect), ("true", 3));
    assert_eq!(cluster.peers, ["a:1", "b:1", "c:1"]);
    let bind: Vec<_> = node.bind.iter().map(|(name, address)| (name.as_str(), address.port())).collect();
    assert_eq!(bind, [("My-Web", 2), ("a.b", 3), ("web", 1)]);
    assert!(!node.gateway_watch);
    assert_eq!(node.drain_wait, Duration::from_secs(5));
}

#[test]
fn every_key_can_be_set_by_file_variable_and_flag() {
    let paths: Vec<String> = overridable_keys().into_iter().map(|setting| setting.path).collect();
    assert!(paths.contains(&"cluster.join".to_owned()));
    for path in paths {
        // Set the key to a mapping, which no setting accepts. The resulting error proves that the key is
        // read.
        let keys: Vec<&str> = path.split('.').collect();
        let file = format!("{}: {{ no: value }}{}", keys.join(": { "), " }".repeat(keys.len() - 1));
        let problems = load_input(&NodeSettingsInput { file: &file, ..EMPTY_INPUT }).expect_err(&file);
        let is_known = problems.iter().all(|problem| !problem.problem.contains("unknown"));
        let is_read = |problem: &Problem| problem.path == path || problem.problem.contains("not supported");
        assert!(is_known && problems.iter().any(is_read), "{file}: {problems:#?}");

        let variable = format!("GOGATE_{}", path.replace('.', "_").to_uppercase());
        let flag = format!("{path}=1");
        for input in [
            NodeSettingsInput { variables: &[(&variable, "1")], ..EMPTY_INPUT },
            NodeSettingsInput { set: &[&flag], ..EMPTY_INPUT },
        ] {
            let problems = load_input(&input).err().unwrap_or_default();
            let is_known = |problem: &Problem| {
                !["unknown", "expected a list"].iter().any(|fragment| problem.problem.contains(fragment))
            };
            assert!(problems.iter().all(is_known), "{path}: {problems:#?}");
        }
    }
}

#[test]
fn login_parameters_are_set_individually_by_file_variable_and_flag() {
    let node = load_valid_input(&NodeSettingsInput {
        file: "admin:
  tokens_file: tokens.yaml
  oidc:
    issuer: https://login.example.com
    client_id: console
    console_url: https://gateway.example.com/
    roles: { read: [staff] }
    login_parameters: { display: page, prompt: login }
",
        variables: &[("GOGATE_ADMIN_OIDC_LOGIN_PARAMETERS_ACCESS_TYPE", "offline")],
        set: &["admin.oidc.login_parameters.prompt=consent"],
        insecure: false,
    });
    let oidc = node.admin_oidc.unwrap();
    let mut parameters: Vec<_> =
        oidc.login_parameters.iter().map(|(name, value)| format!("{name}={value}")).collect();
    parameters.sort();
    assert_eq!(parameters, ["access_type=offline", "display=page", "prompt=consent"]);
}

#[test]
fn a_problem_names_the_variable_or_flag_that_it_comes_from() {
    check_input(
        &NodeSettingsInput {
            file: "node: { workers: -1 }\n",
            variables: &[("GOGATE_ADMIN_LISTEN", "7070"), ("GOGATE_CLUSTER_PEERS", "a:1,b")],
            set: &["drain.wait=5", "cluster.name=x"],
            insecure: false,
        },
        "f:1: node.workers: expected a whole number from 0 to 1024, found the number -1
         GOGATE_ADMIN_LISTEN: admin.listen: `7070` is a port without an address (write \"127.0.0.1:7070\")
         GOGATE_CLUSTER_PEERS: cluster.peers[1]: `b` has no port (add a port: \"b:8080\")
         --set drain.wait=5: drain.wait: expected a duration such as 250ms, 5s, 1m or 24h, found `5` (add a unit: 5s or 5ms)",
    );
}

#[test]
fn unknown_variables_and_flags_are_rejected_with_a_suggestion() {
    check_input(
        &NodeSettingsInput {
            variables: &[("GOGATE_NODE_NAM", "x"), ("GOGATE_WHATEVER_ELSE_IT_IS", "x"), ("PATH", "x")],
            set: &["nodename", "admin.lisen=x", "zz=1"],
            ..EMPTY_INPUT
        },
        "GOGATE_NODE_NAM: unknown variable (did you mean GOGATE_NODE_NAME?)
         GOGATE_WHATEVER_ELSE_IT_IS: unknown variable (unset it; variables are GOGATE_ and a key's path in capitals, as GOGATE_NODE_NAME)
         --set nodename: expected key=value (as --set node.name=n1)
         --set admin.lisen=x: unknown key `admin.lisen` (did you mean `admin.listen`?)
         --set zz=1: unknown key `zz` (a key is a path as in the node file: node.name)",
    );
}

#[test]
fn cli_kubernetes_and_docker_link_variables_are_ignored() {
    let names = [
        "GOGATE_ADMIN",
        "GOGATE_TOKEN",
        "GOGATE_PORT",
        "GOGATE_SERVICE_HOST",
        "GOGATE_SERVICE_PORT",
        "GOGATE_SERVICE_PORT_WEB",
        "GOGATE_PORT_8080_TCP",
        "GOGATE_PORT_8080_TCP_ADDR",
        "GOGATE_ADMIN_SERVICE_HOST",
        "GOGATE_ADMIN_PORT_7070_TCP_PROTO",
    ];
    let variables = names.map(|name| (name, "tcp://10.0.0.1:80"));
    assert_eq!(
        load_valid_input(&NodeSettingsInput { variables: &variables, ..EMPTY_INPUT }).admin_listen.port(),
        7070
    );
    // The variables set by `docker run --link gogate --link gogate-node`.
    let variables = [
        ("GOGATE_NAME", "/shop/gogate"),
        ("GOGATE_NODE_NAME", "/shop/gogate-node"),
        ("GOGATE_ENV_GOGATE_ADMIN_LISTEN", "0.0.0.0:1"),
        ("GOGATE_NODE_ENV_LANG", "C"),
    ];
    let node = load_valid_input(&NodeSettingsInput {
        file: "node: { name: n1 }",
        variables: &variables,
        ..EMPTY_INPUT
    });
    assert_eq!((node.name.as_str(), node.admin_listen.port()), ("n1", 7070));
}

#[cfg(not(feature = "bugs"))]
#[test]
fn gogate_bug_is_rejected_without_the_bugs_feature() {
    check_input(
        &NodeSettingsInput { variables: &[("GOGATE_BUG", "stale-read")], ..EMPTY_INPUT },
        "GOGATE_BUG: unknown variable (did you mean GOGATE_CA?)",
    );
}

#[cfg(feature = "bugs")]
#[test]
fn gogate_bug_is_accepted_with_the_bugs_feature() {
    load_valid_input(&NodeSettingsInput { variables: &[("GOGATE_BUG", "stale-read")], ..EMPTY_INPUT });
}

#[test]
fn invalid_keys_and_gateway_documents_are_rejected_as_node_files() {
    check_file(
        "nodes: {}\nadmin: { tls: { cert: y }, hosts: ['http://a:1'], change_rate: 0 }\npeer: { tls: }\n",
        "f:1: nodes: unknown key `nodes` (did you mean `node`?)
         f:2: admin.tls: `key` is missing (add key: a file in PEM)
         f:2: admin.hosts[0]: `http://a:1` is not a host name (write the name alone, as gogate.internal)
         f:2: admin.change_rate: expected a whole number from 1 to 1000000, found the number 0",
    );
    check_file(
        "routes: []\n",
        "f: this is a gateway document, not a node file (run `gogate serve FILE` without --config, or name it in the node file: gateway: { file: … })",
    );
    check_file(
        "[]",
        "f:1: expected a mapping with the keys `node`, `admin`, `peer`, `secrets`, `cluster`, `bind`, `gateway`, `cache`, `dns`, `discovery`, `acme`, `files`, `drain`, `log` and `telemetry`, found a list",
    );
}

#[test]
fn trace_export_follows_the_node_file_and_otel_variables() {
    let traces = |file: &str, variables: &[(&str, &str)]| {
        let traces = load_valid_input(&NodeSettingsInput { file, variables, ..EMPTY_INPUT }).traces?;
        let sampled = (0..100)
            .filter(|place| traces.sample_ratio.has((place << 56) | ((2 * place + 1) * ((1 << 56) / 200))));
        Some((traces.endpoint.to_string(), traces.is_grpc, sampled.count()))
    };
    let collector = "http://127.0.0.1:4317/".to_owned();
    assert_eq!(traces("", &[]), None);
    assert_eq!(traces("telemetry: { sample_ratio: 0.5 }", &[("OTEL_SERVICE_NAME", "x")]), None);
    let file = "telemetry: { otlp_endpoint: 'http://127.0.0.1:4317' }";
    assert_eq!(traces(file, &[]), Some((collector.clone(), true, 100)));
    let file = "telemetry: { otlp_endpoint: 'http://127.0.0.1:4318', sample_ratio: 0.25 }";
    assert_eq!(traces(file, &[]), Some(("http://127.0.0.1:4318/".into(), false, 25)));
    let standard = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4317");
    assert_eq!(traces("", &[standard]), Some((collector.clone(), true, 100)));
    assert_eq!(
        traces(file, &[standard]),
        Some((collector.clone(), true, 25)),
        "a variable overrides the file"
    );
    let ratio = [("OTEL_TRACES_SAMPLER", "parentbased_traceidratio"), ("OTEL_TRACES_SAMPLER_ARG", "0.1")];
    let http = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/protobuf");
    assert_eq!(traces("", &[standard, ratio[0], ratio[1], http]), Some((collector.clone(), false, 10)));
    let own = ("GOGATE_TELEMETRY_SAMPLE_RATIO", "0");
    assert_eq!(traces("", &[own, standard, ratio[0], ratio[1]]), Some((collector, true, 0)));
    assert_eq!(traces("", &[standard, ("OTEL_SDK_DISABLED", "true")]), None);
    // Unsupported values are ignored, because they may be meant for other programs.
    let others = [("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"), ("OTEL_TRACES_SAMPLER_ARG", "lots")];
    assert_eq!(traces("", &[standard, others[0], ratio[0], others[1]]).unwrap().2, 100);
    let ignored = |variables: &[(&str, &str)]| {
        let node = load_valid_input(&NodeSettingsInput { variables, ..EMPTY_INPUT });
        assert_eq!(node.traces, None);
        node.ignored_variables.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
    };
    assert_eq!(
        ignored(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "unix:/collector"), others[0], ratio[0], others[1]]),
        "OTEL_EXPORTER_OTLP_ENDPOINT: `unix:/collector` is not an HTTP URL
OTEL_EXPORTER_OTLP_PROTOCOL: `http/json` is not supported
OTEL_TRACES_SAMPLER_ARG: `lots` is not supported"
    );
    assert!(!ignored(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a:hunter2@b:1")]).contains("hunter2"));
    let is_optional = |file: &str, variable| {
        load_valid_input(&NodeSettingsInput { file, variables: &[variable], ..EMPTY_INPUT })
            .traces
            .unwrap()
            .is_optional
    };
    assert!(is_optional("", standard));
    assert!(!is_optional("", ("GOGATE_TELEMETRY_OTLP_ENDPOINT", "http://127.0.0.1:4317")));
    assert!(is_optional(file, ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/nowhere")));
    let whole = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://c/custom");
    assert_eq!(traces("", &[standard, whole]), Some(("http://c/custom".into(), false, 100)));
    let base = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c/otlp/");
    assert_eq!(traces("", &[base]), Some(("http://c/otlp/v1/traces".into(), false, 100)));
    let file = "telemetry: { otlp_endpoint: 'collector:9999' }";
    assert_eq!(traces(file, &[]), Some(("https://collector:9999/".into(), true, 100)));
    check_file(
        "telemetry: { otlp_endpoint: 'collector', otlp_protocol: http, sample_ratio: 5 }",
        "f:1: telemetry.otlp_endpoint: `collector` is not an HTTP URL (did you mean `https://collector`?)
         f:1: telemetry.otlp_protocol: expected `grpc` or `http/protobuf`, found `http`
         f:1: telemetry.sample_ratio: expected a share from 0 to 1, found `5`",
    );
    check_file(
        "telemetry: { otlp_endpoint: 'http://user:hunter2@collector:4317' }",
        "f:1: telemetry.otlp_endpoint: a collector's URL may not have a user name or password (remove it, and set OTEL_EXPORTER_OTLP_HEADERS)",
    );
    check_input(
        &NodeSettingsInput { variables: &[("GOGATE_TELEMETRY_OTLP_ENDPOINT", "ftp://x")], ..EMPTY_INPUT },
        "GOGATE_TELEMETRY_OTLP_ENDPOINT: telemetry.otlp_endpoint: `ftp://x` is not an HTTP URL (write it as http://127.0.0.1:4317)",
    );
}

#[test]
fn a_missing_node_file_is_reported() {
    let problems = load(Some(Path::new("/nowhere/node.yaml")), [], &[], false).unwrap_err();
    assert!(problems[0].in_file("node.yaml").starts_with("node.yaml: cannot be read: No such file"));
}

#[test]
fn addresses_beyond_loopback_need_credentials() {
    let file = "admin: { listen: '0.0.0.0:7070' }\npeer: { listen: '10.0.0.1:7170' }\n";
    check_file(
        file,
        "f:1: admin.listen: 0.0.0.0:7070 is not loopback, and `admin.tokens_file` is missing (add admin.tokens_file (`gogate token new` makes its entries) or admin.tls with client_ca, or pass --insecure)
         f:2: peer.listen: 10.0.0.1:7170 is not loopback, and `peer.secret_file` is missing (add peer.secret_file (a file with the same secret on all nodes) or peer.tls, or pass --insecure)",
    );
    let node = load_valid_input(&NodeSettingsInput { file, insecure: true, ..EMPTY_INPUT });
    assert!(node.insecure && node.peer_secret_file.is_none());
    check_file("peer: { listen: '10.0.0.1:7170', secret_file: /secret }\n", "");
    check_file("admin: { listen: '[::1]:7070' }\npeer: { listen: '127.8.0.1:7170' }\n", "");
}

#[test]
fn admin_authentication_requires_peer_authentication_in_a_cluster() {
    let missing = "peer.secret_file: missing: whoever reaches the peers' port gets past the admin API's credentials (add peer.secret_file (a file with the same secret on all nodes) or peer.tls, or pass --insecure)";
    let file = "admin: { tokens_file: /tokens }\ncluster: { name: c }\npeer: { listen: 127.0.0.1:7170 }\n";
    check_file(file, &format!("f:3: {missing}"));
    load_valid_input(&NodeSettingsInput { file, insecure: true, ..EMPTY_INPUT });
    check_file("admin: { tokens_file: /tokens }\ncluster: { name: c }\npeer: { secret_file: /secret }\n", "");
    // A standalone node opens no peer port, so it needs no peer secret.
    check_file("admin: { tokens_file: /tokens }\n", "");
}

#[test]
fn cluster_settings_are_validated() {
    check_file(
        "cluster: { expect: 3, peers: ['a:1', 'a:1', ':1'], role: vote }\npeer:\n  listen: '0.0.0.0:7170'\n  secret_file: /secret\n",
        "f:1: cluster: `name` is missing (add name: the same on all nodes)
         f:1: cluster.expect: 3 nodes are expected, but `cluster.peers` and this node are 2 (list all peers in cluster.peers, or lower cluster.expect)
         f:1: cluster.peers[1]: `a:1` is in the list already (remove it)
         f:1: cluster.peers[2]: the host is missing (write \"127.0.0.1:1\")
         f:1: cluster.role: expected `voter` or `learner`, found `vote` (did you mean `voter`?)
         f:3: peer.advertise: missing: other nodes cannot reach this one at 0.0.0.0:7170 (add peer.advertise: this node's own address, as 10.0.0.1:7170)",
    );
    // A learner discovers its own address at startup.
    check_file(
        "cluster: { name: c, peers: ['a:1'], role: learner }\npeer: { listen: '0.0.0.0:1', secret_file: /secret }\n",
        "",
    );
    check_file(
        "cluster: { name: c, role: learner }\n",
        "f:1: cluster.peers: a learner has no peer to follow (add cluster.peers)",
    );
    check_file(
        "cluster: { name: c, expect: 0 }\n",
        "f:1: cluster.expect: expected a whole number from 1 to 9, found the number 0",
    );
}

#[test]
fn expect_defaults_to_the_peers_and_this_node() {
    let expect =
        |file: &str| load_valid_input(&NodeSettingsInput { file, ..EMPTY_INPUT }).cluster.unwrap().expect;
    assert_eq!(expect("cluster: { name: c }\n"), 1);
    assert_eq!(expect("cluster: { name: c, peers: ['a:1', 'b:1'] }\n"), 3);
    assert_eq!(expect("cluster: { name: c, peers: ['127.0.0.1:7170', 'b:1'] }\n"), 2);
    assert_eq!(
        expect("cluster: { name: c, join: true, role: learner }\n"),
        0,
        "a joining node does not bootstrap"
    );
    check_file(
        "cluster: { name: c, join: true, expect: 1 }\n",
        "f:1: cluster.expect: a node that joins forms no cluster, so it expects nobody (remove cluster.expect, or cluster.join)",
    );
}

#[test]
fn gateway_watch_requires_a_file_and_defaults_to_true() {
    check_file(
        "gateway: { watch: true }\n",
        "f:1: gateway.watch: there is no file to watch (add gateway.file, or remove gateway.watch)",
    );
    assert!(
        load_valid_input(&NodeSettingsInput { file: "gateway: { file: g.yaml }\n", ..EMPTY_INPUT })
            .gateway_watch
    );
}

#[test]
fn log_levels_are_checked() {
    check_file("log:\n  level: inof\n", "f:2: log.level: `inof` is not a level (did you mean `info`?)");
    check_file(
        "log:\n  level: gogate=loud\n",
        "f:2: log.level: `loud` is not a level (levels are off, error, warn, info, debug and trace)",
    );
}
