//! What proxies show for a host: a certificate whose key they have, and never an older one than before.
//!
//! The dates of a certificate prove nothing, because clocks are among the faults. One is older than another if some node
//! showed it first, or if that follows from such pairs.

use std::collections::{BTreeMap, BTreeSet};

use super::{FINAL_CLIENT, Judgement};
use crate::history::{Call, Operation, Outcome, Seen};

/// Fewer certificates for a host mean nothing.
const CERTIFICATES_MIN: usize = 3;

/// A handshake that went well.
struct Look<'a> {
    operation: &'a Operation,
    /// None: a node's self-signed one, which is older than all.
    issued: Option<&'a str>,
}

/// Certificate → those that a node showed next.
type Successors<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

pub(super) fn check(operations: &[Operation], nodes: &[String], judgement: &mut Judgement) {
    let mut hosts: BTreeMap<&str, Vec<Look<'_>>> = BTreeMap::new();
    for operation in operations {
        let Call::Handshake { host } = &operation.call else { continue };
        let looks = hosts.entry(host).or_default();
        match &operation.outcome {
            Outcome::Ok { seen: Seen::Certificate { fingerprint, is_issued } } => {
                looks.push(Look { operation, issued: is_issued.then_some(fingerprint) });
            }
            Outcome::Ok { seen: Seen::BadHandshake { reason } } => {
                let text = format!("{} has no usable certificate for {host}: {reason}", operation.node);
                judgement.violation("a key or a name does not match", text, vec![operation]);
            }
            _ => {}
        }
    }
    if hosts.is_empty() {
        judgement.doubts.push("only 0 handshakes were tried".to_owned());
    }
    for (host, looks) in &hosts {
        order(host, looks, judgement);
        at_the_end(host, operations, looks, nodes, judgement);
        let count = looks.iter().filter_map(|look| look.issued).collect::<BTreeSet<_>>().len();
        judgement.figures.push(format!("{host}: {count} certificates in {} handshakes", looks.len()));
        if count < CERTIFICATES_MIN {
            judgement.doubts.push(format!("only {count} certificates were seen for {host}"));
        }
    }
}

/// One client looks at each node, so its handshakes follow each other.
fn order(host: &str, looks: &[Look<'_>], judgement: &mut Judgement) {
    let mut last: BTreeMap<&str, &Look<'_>> = BTreeMap::new();
    let mut successors = Successors::new();
    for look in looks {
        let node = &look.operation.node;
        let Some(before) = last.insert(node, look).filter(|before| before.issued != look.issued) else {
            continue;
        };
        let Some(left) = before.issued else { continue };
        match look.issued.filter(|shown| !leads_to(&successors, shown, left)) {
            Some(shown) => {
                successors.entry(left).or_default().insert(shown);
            }
            None => {
                let shown = look.issued.unwrap_or("a self-signed one");
                let text = format!("{node} shows {shown} for {host} after {left}");
                judgement.violation(
                    "an older certificate is served",
                    text,
                    vec![before.operation, look.operation],
                );
            }
        }
    }
}

fn leads_to(successors: &Successors<'_>, from: &str, to: &str) -> bool {
    let (mut open, mut seen) = (vec![from], BTreeSet::new());
    while let Some(next) = open.pop() {
        if next == to {
            return true;
        }
        open.extend(successors.get(next).into_iter().flatten().filter(|later| seen.insert(**later)));
    }
    false
}

/// All nodes show the same, and nothing that was seen before an acknowledged renewal began.
fn at_the_end(
    host: &str,
    operations: &[Operation],
    looks: &[Look<'_>],
    nodes: &[String],
    judgement: &mut Judgement,
) {
    let finals = looks.iter().filter(|look| look.operation.client == FINAL_CLIENT);
    let last: BTreeMap<&String, &Look<'_>> = finals.map(|look| (&look.operation.node, look)).collect();
    for node in nodes.iter().filter(|node| !last.contains_key(node)) {
        judgement.doubts.push(format!("{node} showed nothing for {host} at the end"));
    }
    let Some(first) = last.values().next() else { return };
    if let Some(other) = last.values().find(|other| other.issued != first.issued) {
        let text =
            format!("{} and {} show different ones for {host}", first.operation.node, other.operation.node);
        return judgement.violation(
            "nodes disagree at the end",
            text,
            vec![first.operation, other.operation],
        );
    }
    let is_renewal = |operation: &&Operation| matches!((&operation.call, &operation.outcome), (Call::Renew { name }, Outcome::Ok { .. }) if name == host);
    let Some(renewal) = operations.iter().rfind(is_renewal) else { return };
    let is_before = |look: &&Look<'_>| look.operation.ended_us.is_some_and(|end| end < renewal.invoked_us);
    if let Some(early) = looks.iter().filter(is_before).find(|look| look.issued == first.issued) {
        let text = format!("the certificate of {host} is the one from before its last renewal");
        judgement.violation(
            "an acknowledged renewal is missing",
            text,
            vec![early.operation, renewal, first.operation],
        );
    }
}
