//! Tests when the connection to the collector uses TLS.

use std::{io::Read, net::TcpListener};

use gogate::config::node_file;

use crate::harness::{TestCluster, eventually, get, gogate, upstream::TIMEOUT};

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
const INSECURE: &str = "OTEL_EXPORTER_OTLP_INSECURE";
const TRACES_INSECURE: &str = "OTEL_EXPORTER_OTLP_TRACES_INSECURE";
const OWN_ENDPOINT: &str = "GOGATE_TELEMETRY_OTLP_ENDPOINT";

/// The first bytes of a TLS handshake record.
const TLS_HANDSHAKE: [u8; 2] = [0x16, 3];

/// Starts a node with these variables, and sends one request through it.
pub(super) fn start_traced_node(variables: &[(&str, &str)]) -> TestCluster {
    let (mut cluster, mut command) = (TestCluster::prepare(1), gogate());
    command.envs(variables.iter().copied());
    cluster.start_node_with_command(0, command);
    cluster.wait_until_ready();
    cluster.apply(0, "listeners: { web: { address: '127.0.0.1:0' } }\nroutes: [{ name: a, respond: {} }]");
    eventually(TIMEOUT, "the node responds", || get(cluster.web(0), "/").map_err(|error| error.to_string()));
    cluster
}

#[test]
fn an_endpoint_without_a_scheme_uses_tls_unless_a_variable_turns_it_off() {
    let bare = (ENDPOINT, "collector:4317");
    for (variables, scheme) in [
        (&[bare][..], "https"),
        (&[bare, (INSECURE, "false")], "https"),
        (&[bare, (INSECURE, "1")], "https"),
        (&[bare, (INSECURE, "True")], "http"),
        (&[bare, (INSECURE, "true"), (TRACES_INSECURE, "")], "http"),
        (&[bare, (INSECURE, "true"), (TRACES_INSECURE, "false")], "https"),
        (&[bare, (INSECURE, "false"), (TRACES_INSECURE, "true")], "http"),
        (&[bare, ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf")], "https"),
        (&[("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", bare.1)], "https"),
        (&[(OWN_ENDPOINT, bare.1)], "https"),
        (&[(OWN_ENDPOINT, bare.1), (INSECURE, "true"), ("OTEL_SDK_DISABLED", "true")], "http"),
        (&[(ENDPOINT, "https://collector:4317"), (INSECURE, "true")], "https"),
        (&[(ENDPOINT, "http://collector:4317"), (INSECURE, "false")], "http"),
    ] {
        let environment = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let node = node_file::load(None, environment, &[], false).unwrap();
        assert_eq!(
            node.traces.unwrap().endpoint.to_string(),
            format!("{scheme}://collector:4317/"),
            "{variables:?}"
        );
        assert_eq!(node.ignored_variables.len(), usize::from(variables.contains(&(INSECURE, "1"))));
    }
}

#[test]
fn a_collector_without_tls_receives_no_api_key_and_the_log_names_the_remedy() {
    let directory = tempfile::tempdir().unwrap();
    let ca_file = directory.path().join("ca.pem");
    std::fs::write(&ca_file, rcgen::generate_simple_self_signed(["ca.test".to_owned()]).unwrap().cert.pem())
        .unwrap();
    for protocol in ["grpc", "http/protobuf"] {
        let collector = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = collector.local_addr().unwrap().to_string();
        let cluster = start_traced_node(&[
            (ENDPOINT, &address),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", protocol),
            ("OTEL_EXPORTER_OTLP_HEADERS", "x-api-key=hush"),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", ca_file.to_str().unwrap()),
        ]);
        collector.set_nonblocking(true).unwrap();
        let (mut connection, _) = eventually(TIMEOUT, "the exporter connects", || {
            collector.accept().map_err(|error| error.to_string())
        });
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut start = [0; 2];
        connection.read_exact(&mut start).unwrap();
        assert_eq!(start, TLS_HANDSHAKE, "{protocol}");
        drop((connection, collector));
        cluster.await_log(0, &["traces cannot be sent", &format!("http://{address}")], 1);
    }
}

#[test]
fn a_node_starts_although_tls_cannot_be_set_up_for_an_endpoint_without_a_scheme() {
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = collector.local_addr().unwrap().to_string();
    let cluster =
        start_traced_node(&[(OWN_ENDPOINT, &address), ("GOGATE_TELEMETRY_CA_FILE", "/nowhere/ca.pem")]);
    cluster.await_log(0, &["cannot start the trace exporter", &format!("http://{address}")], 1);
}
