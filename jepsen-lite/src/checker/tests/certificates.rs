//! Tests the checker's rules for certificate renewal.

use super::*;

/// Asserts that `steps` violate exactly the `expected` rules. The step `1a` means that node 1 presents
/// certificate `a`, `1-` a self-signed certificate, and `1!` a wrong key. `r` is an acknowledged renewal. The
/// last two steps are the final reads.
#[track_caller]
fn assert_steps_violate(steps: &str, expected: &[&str]) {
    let (mut history, steps) = (History::default(), steps.split(' ').collect::<Vec<_>>());
    for (index, step) in steps.iter().enumerate() {
        let seen = match step.split_at(1) {
            ("r", _) => {
                history.record_write(Call::Renew { name: "a.test".into() }, ok());
                continue;
            }
            (_, "!") => Observation::BadHandshake { reason: "bad signature".into() },
            (_, shown) => Observation::Certificate { fingerprint: shown.into(), is_issued: shown != "-" },
        };
        let client = if index + 2 < steps.len() { "look" } else { FINAL_CLIENT };
        let call = Call::Handshake { host: "a.test".into() };
        history.record_call(client, &format!("n{}", &step[..1]), call, ok_with(seen));
    }
    let judgement = check_workload(WorkloadKind::Certificates, &history.events, &requirements());
    assert_eq!(judgement.violations.iter().map(|violation| violation.rule).collect::<Vec<_>>(), expected);
}

#[test]
fn node_may_lag_and_skip_certificates() {
    assert_steps_violate("1- 2- 1a r 1c 2- 2b r 2d 1d 2d", &[]);
}

#[test]
fn reverting_to_an_older_certificate_is_a_violation() {
    let older = ["an older certificate is served"];
    assert_steps_violate("1a 1b 1a 1c 2c", &older);
    assert_steps_violate("1a 1- 1a 2a", &older);
    // Node 2 goes back from certificate `c` to `a`. The checker must infer that `a` is older from the order
    // in which node 1 presented them.
    assert_steps_violate("1a 1b 1c 2c 2a 1d 2d", &older);
}

#[test]
fn wrong_key_lost_renewal_and_final_disagreement_are_violations() {
    assert_steps_violate("1a 1! 1a 2a", &["a certificate's key or host name does not match"]);
    assert_steps_violate("1a r 1a 2a", &["an acknowledged renewal is missing"]);
    assert_steps_violate("1a 1b 2a", &["nodes disagree at the end"]);
}
