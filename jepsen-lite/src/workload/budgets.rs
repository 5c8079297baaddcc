//! More requests than a budget of the cluster has, through all proxies, at a steady pace.
//!
//! Job: a budget, a route that the proxies serve by themselves, and a demand of three times the rate. For a few seconds
//! it lands at one node alone, then evenly, then at the next one alone: leases have to follow it, and a node that is
//! cut off may hold nearly all while the others want it. Judged by `checker::budgets` (P9).

use std::{
    io,
    time::{Duration, Instant},
};

use serde_json::json;

use super::{Site, Step};
use crate::client::Patience;

/// What the cluster may admit in a second.
pub const RATE: u32 = 200;

/// And at once: little, so that a small excess shows.
pub const BURST: u32 = 20;

/// What is asked for in a second.
const DEMAND: u32 = 3 * RATE;

/// How long the demand is at one node alone. Then it is everywhere for twice as long: longer than a lease, so that it is
/// seen if one is spent for too long.
const ALONE: Duration = Duration::from_secs(3);

/// A node that stands still keeps a client no longer from the others. What was given up is admitted unseen once it goes on,
/// so there should be little of that.
const REQUEST_PATIENCE: Patience = Patience { asked: None, own: Duration::from_secs(2) };

/// The clients; it is waited until the budget is in force everywhere.
pub(super) fn clients(site: &Site) -> io::Result<impl Iterator<Item = Step>> {
    let document = json!({
        "budgets": { "all": { "rate": RATE, "burst": BURST } },
        "policies": { "fair": { "rate_limit": { "budget": "all" } } },
        "routes": [
            { "name": "limited", "match": { "path": "/limited" }, "respond": { "status": 200 }, "policies": ["fair"] },
        ],
    });
    let replacer = site.replacer(document, "/limited")?;
    let (clients, nodes, began) = (site.clients, site.web.len(), Instant::now());
    let period = Duration::from_secs(1) * u32::try_from(clients).unwrap_or(u32::MAX) / DEMAND;
    let requests = (0..clients).map(move |index| {
        let mut client = site.web_client(&format!("r{index}"), REQUEST_PATIENCE);
        let mut due =
            began + period * u32::try_from(index).unwrap_or(0) / u32::try_from(clients).unwrap_or(1);
        Box::new(move || {
            client.request(place(began.elapsed(), index, nodes), "/limited", "");
            let now = Instant::now();
            // What was missed is not made up for.
            due = (due + period).max(now);
            due - now
        }) as Step
    });
    Ok(requests.chain(std::iter::once(replacer)))
}

/// The node that this client asks by then.
fn place(time: Duration, client: usize, nodes: usize) -> usize {
    let turn = usize::try_from(time.as_secs() / ALONE.as_secs()).unwrap_or(0);
    if turn.is_multiple_of(3) { turn / 3 % nodes } else { client % nodes }
}
