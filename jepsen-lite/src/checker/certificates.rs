//! Checks that each proxy has the private key of the certificate it presents, and never reverts to an older
//! certificate.
//!
//! Certificate dates are not used, because faults change the clocks. A certificate counts as older than
//! another if some node presented it earlier, or if that follows by transitivity.

use std::collections::{BTreeMap, BTreeSet};

use super::{CheckResult, FINAL_CLIENT};
use crate::history::{Call, Observation, Operation, Outcome};

/// Minimum number of distinct certificates per host for a conclusive run.
const CERTIFICATES_PER_HOST_MIN: usize = 3;

/// A successful TLS handshake.
struct ObservedHandshake<'a> {
    operation: &'a Operation,
    /// The certificate's fingerprint, or `None` for a self-signed certificate, which counts as the oldest.
    issued: Option<&'a str>,
}

/// Maps each certificate to the certificates that some node presented directly after it.
type CertificateSuccessors<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

pub(super) fn check_served_certificates(
    operations: &[Operation],
    nodes: &[String],
    judgement: &mut CheckResult,
) {
    let mut hosts: BTreeMap<&str, Vec<ObservedHandshake<'_>>> = BTreeMap::new();
    for operation in operations {
        let Call::Handshake { host } = &operation.call else { continue };
        let handshakes = hosts.entry(host).or_default();
        match &operation.outcome {
            Outcome::Ok { seen: Observation::Certificate { fingerprint, is_issued } } => {
                handshakes.push(ObservedHandshake { operation, issued: is_issued.then_some(fingerprint) });
            }
            Outcome::Ok { seen: Observation::BadHandshake { reason } } => {
                let text = format!("{} has no usable certificate for {host}: {reason}", operation.node);
                judgement.add_violation(
                    "a certificate's key or host name does not match",
                    text,
                    vec![operation],
                );
            }
            _ => {}
        }
    }
    if hosts.is_empty() {
        judgement.doubts.push("only 0 handshakes were tried".to_owned());
    }
    for (host, handshakes) in &hosts {
        check_no_certificate_rollback(host, handshakes, judgement);
        check_final_certificates(host, operations, handshakes, nodes, judgement);
        let count = handshakes.iter().filter_map(|handshake| handshake.issued).collect::<BTreeSet<_>>().len();
        judgement.figures.push(format!("{host}: {count} certificates in {} handshakes", handshakes.len()));
        if count < CERTIFICATES_PER_HOST_MIN {
            judgement.doubts.push(format!("only {count} certificates were seen for {host}"));
        }
    }
}

/// Checks that no node reverts to an older certificate. The handshakes with a node are sequential, because
/// only one client connects to it.
fn check_no_certificate_rollback(
    host: &str,
    handshakes: &[ObservedHandshake<'_>],
    judgement: &mut CheckResult,
) {
    let mut last: BTreeMap<&str, &ObservedHandshake<'_>> = BTreeMap::new();
    let mut successors = CertificateSuccessors::new();
    for handshake in handshakes {
        let node = &handshake.operation.node;
        let Some(before) = last.insert(node, handshake).filter(|before| before.issued != handshake.issued)
        else {
            continue;
        };
        let Some(left) = before.issued else { continue };
        match handshake.issued.filter(|shown| !has_successor_path(&successors, shown, left)) {
            Some(shown) => {
                successors.entry(left).or_default().insert(shown);
            }
            None => {
                let shown = handshake.issued.unwrap_or("a self-signed one");
                let text = format!("{node} shows {shown} for {host} after {left}");
                judgement.add_violation(
                    "an older certificate is served",
                    text,
                    vec![before.operation, handshake.operation],
                );
            }
        }
    }
}

fn has_successor_path(successors: &CertificateSuccessors<'_>, from: &str, to: &str) -> bool {
    let (mut open, mut seen) = (vec![from], BTreeSet::new());
    while let Some(next) = open.pop() {
        if next == to {
            return true;
        }
        open.extend(successors.get(next).into_iter().flatten().filter(|later| seen.insert(**later)));
    }
    false
}

/// Checks that all nodes end with the same certificate, and that it does not predate the last acknowledged
/// renewal.
fn check_final_certificates(
    host: &str,
    operations: &[Operation],
    handshakes: &[ObservedHandshake<'_>],
    nodes: &[String],
    judgement: &mut CheckResult,
) {
    let finals = handshakes.iter().filter(|handshake| handshake.operation.client == FINAL_CLIENT);
    let last: BTreeMap<&String, &ObservedHandshake<'_>> =
        finals.map(|handshake| (&handshake.operation.node, handshake)).collect();
    for node in nodes.iter().filter(|node| !last.contains_key(node)) {
        judgement.doubts.push(format!("{node} presented no certificate for {host} at the end"));
    }
    let Some(first) = last.values().next() else { return };
    if let Some(other) = last.values().find(|other| other.issued != first.issued) {
        let text = format!(
            "{} and {} present different certificates for {host}",
            first.operation.node, other.operation.node
        );
        return judgement.add_violation(
            "nodes disagree at the end",
            text,
            vec![first.operation, other.operation],
        );
    }
    let is_renewal = |operation: &&Operation| matches!((&operation.call, &operation.outcome), (Call::Renew { name }, Outcome::Ok { .. }) if name == host);
    let Some(renewal) = operations.iter().rfind(is_renewal) else { return };
    let is_before = |handshake: &&ObservedHandshake<'_>| {
        handshake.operation.ended_us.is_some_and(|end| end < renewal.invoked_us)
    };
    if let Some(early) =
        handshakes.iter().filter(is_before).find(|handshake| handshake.issued == first.issued)
    {
        let text = format!("the certificate of {host} is the one from before its last renewal");
        judgement.add_violation(
            "an acknowledged renewal is missing",
            text,
            vec![early.operation, renewal, first.operation],
        );
    }
}
