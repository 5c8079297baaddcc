//! Estimates the sizes of commands in the log, without encoding them.

use std::collections::BTreeMap;

use gogate_consumers::RestoreItem;

use crate::{
    Check, CheckChange, Command, Grant, Instance, NewCheck, RecordWrite, Registrar, Registration,
    RestoreStep, Seal, checks_bytes, codec,
};

/// Estimates the size of a command in the log, in bytes.
#[must_use]
pub fn estimated_size(command: &Command) -> usize {
    const OVERHEAD_BYTES: usize = 64;
    OVERHEAD_BYTES
        + match command {
            Command::Tick { heartbeats, .. } => {
                heartbeats.iter().map(|heartbeat| heartbeat_size(&heartbeat.id)).sum()
            }
            Command::Register(registration) => registration_size(registration),
            Command::RegisterLimited { registration, registrar } => {
                registration_size(registration) + registrar.name.len()
            }
            Command::ReplaceInstances { set, .. } => codec::encode(set).len(),
            Command::Deregister { id } | Command::DeregisterEpoch { id, .. } => id.len(),
            Command::HoldBack { id, .. } | Command::Release { id, .. } => id.len(),
            #[cfg(feature = "next-format")]
            Command::DeregisterCounted { id } => id.len(),
            Command::PutDocument(document) | Command::PutUploaded { document, .. } => {
                document.content.len() + document.by.len()
            }
            Command::PutDelta { delta, document } => delta.size() + document.by.len(),
            Command::EditDocument { edit, document } => {
                edit.size() + document.content.len() + document.by.len()
            }
            Command::StorePart { bytes, .. } => bytes.len(),
            Command::RollbackDocument { by, .. } => by.len(),
            Command::AdmitNode(node) => node.name.len(),
            Command::ActivateDocument { .. } | Command::TrimHistory { .. } => 0,
            Command::RefuseDocument { reason, .. } => reason.len(),
            Command::Once { key, command, .. } => key.len() + estimated_size(command),
            Command::Rollout { step, command } => codec::encode(step).len() + estimated_size(command),
            Command::Described { description, command } => {
                codec::encode(description).len() + estimated_size(command)
            }
            Command::EndTrial(decision) => decision.reason.len(),
            Command::RetireNode { .. } | Command::RaiseFormat { .. } => 0,
            Command::Lease(grants) => grants.iter().map(rate_limit_grant_size).sum(),
            Command::Seal(change) => match change {
                Seal::Put { name, bytes, .. } => name.len() + bytes.len(),
                Seal::Remove { name, .. } => name.len(),
                Seal::NewKey { wraps, .. } | Seal::Wrap { wraps, .. } => {
                    wraps.iter().map(|wrap| wrap.len()).sum()
                }
                Seal::Request { public, .. } => public.len(),
                Seal::Grant { public, wrap, .. } => public.len() + wrap.len(),
            },
            Command::Consumers(change) => change.bytes(),
            Command::RecordUsage(usage) => usage.bytes(),
            Command::WriteRecords(writes) => writes.iter().map(RecordWrite::size).sum(),
            Command::Check(change) => health_check_change_size(change),
            Command::Restore { step, .. } => match step {
                RestoreStep::Checks(all) => {
                    all.iter().map(|(id, checks)| health_checks_size(id, checks)).sum()
                }
                RestoreStep::ConsulDetails(all) => {
                    all.iter().map(|(id, details)| id.len() + details.size()).sum()
                }
                RestoreStep::TaggedAddresses(all) => {
                    all.iter().map(|(id, addresses)| id.len() + addresses.size()).sum()
                }
                RestoreStep::Sealed { values, .. } => {
                    values.iter().map(|(name, bytes)| name.len() + bytes.len()).sum()
                }
                RestoreStep::Consumers(items) => items.iter().map(RestoreItem::bytes).sum(),
                RestoreStep::Records(writes) => writes.iter().map(RecordWrite::size).sum(),
                RestoreStep::Instances(instances) => instances.iter().map(instance_size).sum(),
                RestoreStep::Document(version) => version.content.len() + version.by.len(),
                RestoreStep::Begin { .. }
                | RestoreStep::Terms(_)
                | RestoreStep::Finish { .. }
                | RestoreStep::FinishKeepingUsage { .. } => 0,
            },
        }
}

fn registration_size(registration: &Registration) -> usize {
    let Registration { id, name, address, metadata, tags, .. } = registration;
    id.len() + name.len() + address.len() + labels_size(metadata, tags)
}

/// The estimated size of a health check in the log, without its strings.
const HEALTH_CHECK_OVERHEAD_BYTES: usize = 128;

fn health_check_change_size(change: &CheckChange) -> usize {
    let of_check = |check: &NewCheck| HEALTH_CHECK_OVERHEAD_BYTES + check.definition.text_bytes();
    let of_registrar = |registrar: &Option<Registrar>| registrar.as_ref().map_or(0, |own| own.name.len());
    match change {
        CheckChange::Register { registration, registrar, checks, .. } => {
            registration_size(registration)
                + of_registrar(registrar)
                + checks.iter().map(of_check).sum::<usize>()
        }
        CheckChange::RegisterAtAgent { registration, registrar, checks, details, .. } => {
            registration_size(registration)
                + of_registrar(registrar)
                + checks.iter().map(of_check).sum::<usize>()
                + details.size()
        }
        CheckChange::RegisterWithAddresses {
            registration, registrar, checks, details, addresses, ..
        } => {
            registration_size(registration)
                + of_registrar(registrar)
                + checks.iter().map(of_check).sum::<usize>()
                + details.size()
                + addresses.size()
        }
        CheckChange::Add { id, registrar, check }
        | CheckChange::AddWithOptions { id, registrar, check, .. } => {
            id.len() + of_registrar(registrar) + of_check(check)
        }
        CheckChange::Remove { id, check } => id.len() + check.len(),
        CheckChange::Report { id, check, output, .. } => id.len() + check.len() + output.len(),
        CheckChange::Maintain { id, note } => id.len() + note.as_deref().map_or(0, str::len),
        CheckChange::Deregister { id } => id.len(),
    }
}

/// Estimates the size of an instance's health checks in the log, in bytes.
#[must_use]
pub fn health_checks_size(id: &str, checks: &[Check]) -> usize {
    id.len()
        + checks_bytes(checks)
        + checks.iter().map(|check| HEALTH_CHECK_OVERHEAD_BYTES + check.output.len()).sum::<usize>()
}

/// Estimates the size of an instance in the log, in bytes.
#[must_use]
pub fn instance_size(instance: &Instance) -> usize {
    const OVERHEAD_BYTES: usize = 32;
    let Instance { id, name, address, metadata, tags, .. } = instance;
    OVERHEAD_BYTES + id.len() + name.len() + address.len() + labels_size(metadata, tags)
}

fn labels_size(metadata: &BTreeMap<String, String>, tags: &[String]) -> usize {
    let metadata = metadata.iter().map(|(key, value)| key.len() + value.len() + 4);
    metadata.chain(tags.iter().map(|tag| tag.len() + 2)).sum()
}

fn rate_limit_grant_size(grant: &Grant) -> usize {
    const OVERHEAD_BYTES: usize = 16;
    let parts = grant.parts.iter().chain(&grant.held);
    OVERHEAD_BYTES + parts.map(|(budget, _)| budget.len() + 5).sum::<usize>()
}

/// Estimates the size of one service instance's heartbeat in the log, in bytes.
#[must_use]
pub fn heartbeat_size(id: &str) -> usize {
    id.len() + 16
}
