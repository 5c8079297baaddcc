//! Tests that an open connection or a resumed session does not outlast a client's certificate or its CA.

use std::{fs, io::Write, net::SocketAddr, sync::Arc, time::Duration};

use tokio_rustls::rustls::{
    ClientConfig, HandshakeKind,
    client::{Resumption, Tls12Resumption},
    version::TLS12,
};

use crate::{
    admin::certificates::{Authority, add_node_settings, configure_peer_secret},
    authentication::keys_and_passwords::replace_file,
    harness::{TestCluster, eventually, tls_client_builder_for, upstream::Gateway},
    https::tls::{TlsFixture, TlsPeer, connect, get},
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn requiring(ca_file: &str) -> String {
    format!(", client_auth: required, client_ca_file: '{ca_file}'")
}

/// Returns the concatenated certificates of `authorities`.
fn bundle(authorities: &[&Authority]) -> String {
    authorities.iter().map(|authority| fs::read_to_string(authority.file()).unwrap()).collect()
}

fn await_status(client: &mut TlsPeer, expected: u16) {
    eventually(TIMEOUT, "the open connection gets the status", || match get(client, "a.example").0 {
        status if status == expected => Ok(()),
        status => Err(status.to_string()),
    });
}

#[test]
fn an_open_connection_is_refused_once_its_listener_requires_a_certificate() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&site.document(""));
    let mut client = connect(gateway.address(), &site.client_config(None), "a.example");
    assert_eq!(get(&mut client, "a.example").0, 200);
    gateway.publish(&site.document(&requiring(&site.ca.file()).replace("required", "optional")));
    assert_eq!(get(&mut client, "a.example").0, 200);
    gateway.publish(&site.document(&requiring(&site.ca.file())));
    assert_eq!(get(&mut client, "a.example").0, 421);
}

#[test]
fn removing_a_ca_ends_the_connections_and_tickets_of_its_clients_only() {
    let site = TlsFixture::new();
    let (partner, file) =
        (Authority::new(site.folder.path(), "partner"), site.folder.path().join("clients.pem"));
    partner.issue("visitor", "visitor.example", false);
    fs::write(&file, bundle(&[&site.ca, &partner])).unwrap();
    let gateway = Gateway::start(&site.document(&requiring(&file.display().to_string())));
    let visitor_config = site.client_config(Some("visitor"));
    let mut visitor = connect(gateway.address(), &visitor_config, "a.example");
    let mut staff = connect(gateway.address(), &site.client_config(Some("a")), "a.example");
    assert_eq!([get(&mut visitor, "a.example").0, get(&mut staff, "a.example").0], [200, 200]);

    replace_file(&file, &bundle(&[&site.ca]));
    await_status(&mut visitor, 421);
    assert_eq!(get(&mut staff, "a.example").0, 200);
    assert_eq!(get(&mut connect(gateway.address(), &visitor_config, "a.example"), "a.example").0, 0);
}

#[test]
fn a_ca_that_is_commented_out_is_not_trusted() {
    let site = TlsFixture::new();
    let (partner, file) =
        (Authority::new(site.folder.path(), "partner"), site.folder.path().join("clients.pem"));
    partner.issue("visitor", "visitor.example", false);
    let commented: String = bundle(&[&partner]).lines().flat_map(|line| ["# ", line, "\n"]).collect();
    fs::write(&file, commented + &bundle(&[&site.ca])).unwrap();
    let gateway = Gateway::start(&site.document(&requiring(&file.display().to_string())));
    for (client, status) in [("visitor", 0), ("a", 200)] {
        let mut connection = connect(gateway.address(), &site.client_config(Some(client)), "a.example");
        assert_eq!(get(&mut connection, "a.example").0, status, "{client}");
    }
}

#[test]
fn an_open_connection_is_refused_once_its_certificate_has_expired() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&site.document(&requiring(&site.ca.file())));
    let mut client = eventually(TIMEOUT, "a client connects while its certificate lasts", || {
        site.ca.issue_for("brief", Duration::from_secs(2));
        let mut client = connect(gateway.address(), &site.client_config(Some("brief")), "a.example");
        if get(&mut client, "a.example").0 == 200 { Ok(client) } else { Err("it has expired".to_owned()) }
    });
    await_status(&mut client, 421);
}

#[test]
fn a_tls_1_2_session_with_a_client_certificate_does_not_resume_by_its_id() {
    let site = TlsFixture::new();
    let current = site.client_config(Some("a"));
    for (keys, expected) in
        [(String::new(), HandshakeKind::Resumed), (requiring(&site.ca.file()), HandshakeKind::Full)]
    {
        let mut config = tls_client_builder_for(&[&TLS12])
            .with_root_certificates(site.roots())
            .with_client_cert_resolver(Arc::clone(&current.client_auth_cert_resolver));
        config.resumption = Resumption::default().tls12_resumption(Tls12Resumption::SessionIdOnly);
        let (gateway, config) = (Gateway::start(&site.document(&keys)), Arc::new(config));
        for kind in [HandshakeKind::Full, expected] {
            let mut client = connect(gateway.address(), &config, "a.example");
            assert_eq!(get(&mut client, "a.example").0, 200);
            assert_eq!(client.0.get_ref().conn.handshake_kind(), Some(kind));
        }
    }
}

/// Returns the status of an admin call that needs a credential, or 0 if the connection has been closed.
fn admin_status(client: &mut TlsPeer) -> u16 {
    match client.0.get_mut().write_all(b"GET /v1/services HTTP/1.1\r\nHost: a.example\r\n\r\n") {
        Ok(()) => client.response().status(),
        Err(_) => 0,
    }
}

fn connect_to_admin(address: SocketAddr, config: &Arc<ClientConfig>) -> TlsPeer {
    eventually(TIMEOUT, "the admin API accepts the client", || {
        std::net::TcpStream::connect(address).map_err(|error| error.to_string())?;
        let mut client = connect(address, config, "a.example");
        match admin_status(&mut client) {
            200 => Ok(client),
            status => Err(status.to_string()),
        }
    })
}

#[test]
fn the_admin_api_closes_the_connections_of_a_removed_ca_and_resumes_no_session() {
    let (site, mut cluster) = (TlsFixture::new(), TestCluster::prepare(1));
    let (partner, file) =
        (Authority::new(site.folder.path(), "partner"), site.folder.path().join("clients.pem"));
    partner.issue("visitor", "visitor.example", false);
    fs::write(&file, bundle(&[&site.ca, &partner])).unwrap();
    let (cert, key) = site.ca.issue("admin", "a.example", false);
    let tls = format!("tls: {{ cert: \"{cert}\", key: \"{key}\", client_ca: \"{}\" }}", file.display());
    add_node_settings(&cluster, 0, "admin", &tls);
    configure_peer_secret(&cluster);
    cluster.start_node(0);
    let staff_config = site.client_config(Some("a"));
    let [_, mut staff] = [(); 2].map(|()| connect_to_admin(cluster.admin(0), &staff_config));
    assert_eq!(staff.0.get_ref().conn.handshake_kind(), Some(HandshakeKind::Full));
    let mut visitor = connect_to_admin(cluster.admin(0), &site.client_config(Some("visitor")));

    replace_file(&file, &bundle(&[&site.ca]));
    eventually(TIMEOUT, "the visitor's connection is closed", || {
        assert_eq!(admin_status(&mut staff), 200);
        match admin_status(&mut visitor) {
            0 => Ok(()),
            status => Err(status.to_string()),
        }
    });
    assert_eq!(admin_status(&mut staff), 200);
}
