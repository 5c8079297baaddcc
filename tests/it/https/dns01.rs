//! Tests the DNS updates and hook commands of dns-01. `.ci/acme` checks that a real name server accepts the
//! signatures.

mod providers;
mod route53_server;

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpListener},
    os::unix::fs::PermissionsExt,
    sync::mpsc,
    time::Duration,
};

use crate::harness::{TestCluster, acme_server::AcmeServer, eventually, get, upstream::Upstream};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a name server for `example.com` that accepts every update and sends it to the returned channel.
fn name_server() -> (SocketAddr, mpsc::Receiver<Vec<u8>>) {
    let (listener, (updates, received)) = (TcpListener::bind("127.0.0.1:0").unwrap(), mpsc::channel());
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let mut length = [0; 2];
            stream.read_exact(&mut length).unwrap();
            let mut message = vec![0; u16::from_be_bytes(length).into()];
            stream.read_exact(&mut message).unwrap();
            // The response has no question section, and the zone's SOA record in its authority section.
            let rest = b"\x84\0\0\0\0\0\0\x01\0\0\x07example\x03com\0\0\x06\0\x01\0\0\0\0\0\x16";
            let response = [&message[..2], &rest[..], &[0; 22][..]].concat();
            if message[2] >> 3 == 5 {
                updates.send(message).unwrap();
            }
            stream.write_all(&[0, u8::try_from(response.len()).unwrap()]).unwrap();
            stream.write_all(&response).unwrap();
        }
    });
    (address, received)
}

fn order_and_await_state(cluster: &TestCluster, dns: &str, state: &str) -> String {
    let ca = AcmeServer::start();
    ca.state().offers_dns = true;
    let acme = format!(
        "{{ domains: ['*.example.com'], directory: '{}', dns: {{ {dns}, wait: 0s }} }}",
        ca.directory()
    );
    let listener = "web: { address: '127.0.0.1:443', tls: { certificates: [all] } }";
    cluster.apply(0, &format!("listeners: {{ {listener} }}\ncertificates: {{ all: {{ acme: {acme} }} }}\n"));
    eventually(TIMEOUT, state, || {
        let listed = get(cluster.admin(0), "/v1/certificates").unwrap().json();
        if listed[0]["state"] == state { Ok(listed[0]["error"].to_string()) } else { Err(listed.to_string()) }
    })
}

#[test]
fn a_name_server_gets_a_signed_update_that_adds_the_record_and_one_that_deletes_it() {
    let (cluster, (server, updates)) = (TestCluster::start(1), name_server());
    order_and_await_state(
        &cluster,
        &format!("server: '{server}', key_name: Ours., key: c2VjcmV0, algorithm: hmac-sha512"),
        "active",
    );
    // The first update adds the record (class IN), and the second deletes it (class NONE).
    for class in [1, 254] {
        let update = updates.recv_timeout(TIMEOUT).unwrap();
        let record = [&b"\x0f_acme-challenge\x07example\x03com\0\0\x10\0"[..], &[class][..]].concat();
        for part in [&record[..], &b"\x04ours\0\0\xfa"[..], &b"\x0bhmac-sha512\0"[..]] {
            assert!(memchr::memmem::find(&update, part).is_some(), "{part:?} is not in {update:?}");
        }
    }
    assert!(!get(cluster.admin(0), "/v1/config").unwrap().text().contains("c2VjcmV0"));
}

#[test]
fn route53_gets_a_signed_request_and_its_refusal_is_reported() {
    let (requests, received) = mpsc::channel();
    let api = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            requests.send(request.field("authorization").unwrap().to_owned()).unwrap();
            let body = "<Error><Code>AccessDenied</Code></Error>";
            peer.send(&format!("HTTP/1.1 403 Forbidden\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
        }
    });
    let mut cluster = TestCluster::prepare(1);
    let file = fs::read_to_string(cluster.file(0)).unwrap();
    fs::write(cluster.file(0), format!("{file}dns: {{ servers: ['{}'] }}\n", name_server().0)).unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    let keys = "provider: route53, access_key_id: ours, secret_access_key: hunter2";
    let error =
        order_and_await_state(&cluster, &format!("{keys}, endpoint: 'http://{}'", api.address), "failing");
    assert!(error.contains("AccessDenied"), "{error}");
    let authorization = received.recv_timeout(TIMEOUT).unwrap();
    assert!(authorization.starts_with("AWS4-HMAC-SHA256 Credential=ours/"), "{authorization}");
    assert!(!get(cluster.admin(0), "/v1/config").unwrap().text().contains("hunter2"));
}

#[test]
fn a_command_runs_only_where_the_node_file_allows_it() {
    let mut cluster = TestCluster::prepare(1);
    let [allowed, other, calls] = ["allowed", "other", "calls"].map(|name| cluster.dir.path().join(name));
    for hook in [&allowed, &other] {
        fs::write(hook, format!("#!/bin/sh\necho \"$1 $2 ${{#3}}\" >> '{}'\n", calls.display())).unwrap();
        fs::set_permissions(hook, fs::Permissions::from_mode(0o700)).unwrap();
    }
    let resolver = format!("dns: {{ servers: ['{}'] }}\n", name_server().0);
    let file = fs::read_to_string(cluster.file(0)).unwrap();
    fs::write(
        cluster.file(0),
        format!("{file}{resolver}acme: {{ dns_commands: ['{}'] }}\n", allowed.display()),
    )
    .unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    let error = order_and_await_state(&cluster, &format!("command: '{}'", other.display()), "failing");
    assert!(error.contains("acme.dns_commands") && !calls.exists(), "{error}");
    order_and_await_state(&cluster, &format!("command: '{}'", allowed.display()), "active");
    let last = "present _acme-challenge.example.com. 43\ncleanup _acme-challenge.example.com. 43\n";
    assert!(fs::read_to_string(&calls).unwrap().ends_with(last));
}
