//! Checks that once a new process has registered an instance id, the old process with that id can neither
//! deregister it nor send heartbeats for it.
//!
//! Each id has a single, sequential client, so the last acknowledged registration is the current one.

use std::collections::BTreeMap;

use super::CheckResult;
use crate::history::{Call, Observation, Operation, Outcome};

pub(super) fn check_start_first_replacements(operations: &[Operation], judgement: &mut CheckResult) {
    let mut registrations: BTreeMap<&str, (u64, &Operation)> = BTreeMap::new();
    let mut refused = 0;
    for operation in operations {
        let Some(id) = operation.call.instance() else { continue };
        let before = match operation.outcome {
            Outcome::Ok { seen: Observation::Registered { epoch, .. } } => {
                registrations.insert(id, (epoch, operation))
            }
            _ => registrations.get(id).copied(),
        };
        let Some((current, registration)) = before else { continue };
        let is_replaced = matches!(operation.call,
            Call::HeartbeatEpoch { epoch, .. } | Call::DeregisterEpoch { epoch, .. } if epoch != current);
        let rule = match operation.outcome {
            Outcome::Ok { .. } if is_replaced => "a call of a replaced process is acknowledged",
            Outcome::Fail { status: Some(409), .. } if is_replaced => {
                refused += 1;
                continue;
            }
            Outcome::Ok { seen: Observation::Registered { epoch, .. } } if epoch <= current => {
                "an epoch does not increase"
            }
            Outcome::Ok { seen: Observation::Instance { epoch, .. } } if epoch != current => {
                "the new registration is gone"
            }
            Outcome::Fail { status: Some(404 | 409), .. } => "the new registration is gone",
            _ => continue,
        };
        let text = format!("`{id}` was registered with epoch {current}");
        judgement.add_violation(rule, text, vec![registration, operation]);
    }
    judgement.figures.push(format!("{refused} calls of replaced processes were refused"));
    if refused == 0 {
        judgement.doubts.push("no call of a replaced process was refused".to_owned());
    }
}
