//! Certificates of the cluster's own CA that are renewed several times a second, and what each proxy shows.
//!
//! Documents that do not concern them are replaced meanwhile. Judged by `checker::certificates`.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::json;

use super::{Site, Step};
use crate::{
    client::{Client, Patience},
    history::Outcome,
};

/// Each has a certificate of its name.
const HOSTS: [&str; 2] = ["a.test", "b.test"];

/// Clients that renew: more than certificates, so that renewals of one overlap.
const RENEWERS: usize = 3;

/// The longest pause of one of them.
const PAUSE_MS_MAX: u64 = 600;

/// Between two handshakes with a proxy.
const LOOK: Duration = Duration::from_millis(25);

/// A renewal is several writes, and then waits 1.5 s for each node that is away.
const RENEW_PATIENCE: Patience =
    Patience { asked: Some(Duration::from_secs(5)), own: Duration::from_secs(8) };

/// A proxy shakes hands from memory.
const LOOK_PATIENCE: Patience = Patience { asked: None, own: Duration::from_secs(2) };

/// How long the proxies may take to agree, once all is over.
const AGREE_WITHIN: Duration = Duration::from_secs(30);

/// Some who renew, one who replaces documents, and one who looks at each proxy.
pub(super) fn clients(site: &Site) -> io::Result<impl Iterator<Item = Step>> {
    let routes = HOSTS.map(|host| json!({ "name": host, "match": { "host": host }, "respond": {} }));
    let probe = json!({ "name": "probe", "match": { "path": "/probe" }, "respond": { "status": 200 } });
    let document = json!({
        "listeners": {
            "web": { "address": "127.0.0.1:8080" },
            "secure": { "address": "127.0.0.1:8443", "tls": { "acme": { "directory": "internal" } } },
        },
        "routes": routes.into_iter().chain([probe]).collect::<Vec<_>>(),
    });
    let replacer = site.replacer(document, "/probe")?;
    let renewers = (0..RENEWERS).map(|index| {
        let mut client = site.client(&format!("renew{index}"), RENEW_PATIENCE);
        let mut rng = StdRng::seed_from_u64(site.seed.wrapping_add(index as u64));
        Box::new(move || {
            client.renew(rng.random_range(0..client.nodes()), HOSTS[rng.random_range(0..HOSTS.len())]);
            Duration::from_millis(rng.random_range(0..=PAUSE_MS_MAX))
        }) as Step
    });
    let lookers = (0..site.secure.len()).map(|node| {
        let (client, mut hosts) = (looker(site, &format!("look{node}")), HOSTS);
        Box::new(move || {
            hosts.rotate_left(1);
            client.shake_hands(node, hosts[0]);
            LOOK
        }) as Step
    });
    Ok(renewers.chain(lookers).chain([replacer]))
}

/// Shakes hands with every proxy, as the client `name`, until all show the same.
pub fn look_until_equal(site: &Site, name: &str) {
    let (client, deadline) = (looker(site, name), Instant::now() + AGREE_WITHIN);
    for host in HOSTS {
        loop {
            let looks: Vec<Outcome> =
                (0..client.nodes()).map(|node| client.shake_hands(node, host)).collect();
            if looks.windows(2).all(|pair| pair[0] == pair[1]) || Instant::now() > deadline {
                break;
            }
            thread::sleep(Duration::from_millis(200));
        }
    }
}

fn looker(site: &Site, name: &str) -> Client {
    Client::new(name.to_owned(), site.secure.clone(), site.recorder.clone(), LOOK_PATIENCE)
}
