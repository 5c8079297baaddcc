//! Tests certificates that are ordered at the first handshake.

use super::{AcmeFixture, served_certificate};
use crate::harness::{get, has_metric, json};

/// Enables on-demand certificates. The gateway itself serves the `ask` URL, and approves `hosts`.
fn approve(site: &AcmeFixture, hosts: &[&str]) {
    let route = |host: &&str| {
        format!(", {{ name: {host}, match: {{ path: /ask, query: {{ domain: {host} }} }}, respond: {{}} }}")
    };
    let keys = format!(", on_demand: {{ ask: 'http://{}/ask', rate: 2, per: 1h }}", site.cluster.web(0));
    site.apply(&keys, &hosts.iter().map(route).collect::<String>());
}

#[test]
fn approved_hosts_are_ordered_once_within_the_rate_limit() {
    let site = AcmeFixture::start(3);
    approve(&site, &["a.example.org", "b.example.org", "c.example.org"]);
    site.await_state("active");
    let (default, nodes) = (site.served_certificate(0), &site.secure);
    let served = |node: usize, host: &str| served_certificate(nodes[node], host, None).unwrap();
    let first = std::thread::scope(|scope| {
        [0, 1, 2]
            .map(|node| scope.spawn(move || served(node, "a.example.org")))
            .map(|client| client.join().unwrap())
    });
    assert!(first[0] != default && first.iter().all(|one| *one == first[0]));
    assert_eq!(served(2, "denied.example.org"), default);
    assert_ne!(served(1, "b.example.org"), default);
    assert_eq!(served(2, "c.example.org"), default);
    assert_eq!(site.ca.request_count("/finalize"), 3);
    let metrics = get(site.cluster.admin(2), "/metrics").unwrap().text();
    for result in ["denied", "limited"] {
        assert!(
            has_metric(&metrics, &format!("gogate_acme_on_demand_requests_total{{result=\"{result}\"}} 1")),
            "{metrics}"
        );
    }
    assert_eq!(site.await_state("active")["name"], "a.example.org");
    assert_eq!(site.get_plaintext("a.example.org", "/").0, 308);

    let renew =
        || json(site.cluster.admin(1), "POST", "/v1/certificates/a.example.org/renew?timeout=25s", "").0;
    assert_eq!(renew(), 200);
    assert_ne!(served(0, "a.example.org"), first[0]);
    approve(&site, &[]);
    assert_eq!((renew(), site.ca.request_count("/finalize")), (409, 4));
}
