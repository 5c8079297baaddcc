//! Histories of certificates that are renewed.

use super::*;

/// `steps`: `1a` is node 1 showing the certificate `a`, `1-` its self-signed one, `1!` a wrong key; `r` is an acknowledged
/// renewal. The last two are the final client's.
#[track_caller]
fn check(steps: &str, expected: &[&str]) {
    let (mut history, steps) = (History::default(), steps.split(' ').collect::<Vec<_>>());
    for (place, step) in steps.iter().enumerate() {
        let seen = match step.split_at(1) {
            ("r", _) => {
                history.write(Call::Renew { name: "a.test".into() }, ok());
                continue;
            }
            (_, "!") => Seen::BadHandshake { reason: "bad signature".into() },
            (_, shown) => Seen::Certificate { fingerprint: shown.into(), is_issued: shown != "-" },
        };
        let client = if place + 2 < steps.len() { "look" } else { FINAL_CLIENT };
        let call = Call::Handshake { host: "a.test".into() };
        history.call(client, &format!("n{}", &step[..1]), call, ok_seeing(seen));
    }
    let judgement = check_work(Work::Certificates, &history.events, &demands());
    assert_eq!(judgement.violations.iter().map(|violation| violation.rule).collect::<Vec<_>>(), expected);
}

#[test]
fn a_node_may_be_behind_and_skip_certificates() {
    check("1- 2- 1a r 1c 2- 2b r 2d 1d 2d", &[]);
}

#[test]
fn a_node_must_not_go_back() {
    let older = ["an older certificate is served"];
    check("1a 1b 1a 1c 2c", &older);
    check("1a 1- 1a 2a", &older);
    // Only the other node knows which one is older.
    check("1a 1b 1c 2c 2a 1d 2d", &older);
}

#[test]
fn a_wrong_key_a_lost_renewal_and_different_ends_are_found() {
    check("1a 1! 1a 2a", &["a key or a name does not match"]);
    check("1a r 1a 2a", &["an acknowledged renewal is missing"]);
    check("1a 1b 2a", &["nodes disagree at the end"]);
}
