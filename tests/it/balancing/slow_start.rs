//! The share of requests that a new endpoint receives.

use super::fixture::{document, get_response_bodies, named_upstream, single_worker_gateway};
use crate::harness::upstream::eventually;

#[test]
fn a_new_endpoint_gets_a_small_share_at_first() {
    let (old, new) = (named_upstream("old"), named_upstream("new"));
    for balance in ["round_robin", "weighted_round_robin"] {
        let keys = format!("balance: {balance}, slow_start: 24h");
        let gateway = single_worker_gateway(&document(&keys, "", &[&old]));
        gateway.publish(&document(&keys, "", &[&old, &new]));
        let responses = get_response_bodies(&mut gateway.client(), 110);
        let share = responses.iter().filter(|response| *response == "new").count();
        assert!((9..=11).contains(&share), "{balance}: {share} of 110 with a tenth of the weight");
        // Slow start does not apply to the service's initial endpoints.
        let gateway = single_worker_gateway(&document(&keys, "", &[&old, &new]));
        let responses = get_response_bodies(&mut gateway.client(), 10);
        assert_eq!(responses.iter().filter(|response| *response == "new").count(), 5, "{balance}");
    }
    let keys = "slow_start: 1ms";
    let gateway = single_worker_gateway(&document(keys, "", &[&old]));
    gateway.publish(&document(keys, "", &[&old, &new]));
    let mut client = gateway.client();
    eventually("its full share", || {
        let responses = get_response_bodies(&mut client, 10);
        let share = responses.iter().filter(|response| *response == "new").count();
        if share == 5 { Ok(()) } else { Err(share.to_string()) }
    });
}
