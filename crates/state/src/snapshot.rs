//! Copies, encodes and decodes the whole state.
//!
//! A snapshot begins with the fields of the oldest format. Each later format appends its sections, so a new section
//! goes at the end of both [`encode_state`] and [`decode_state`].

use bytes::Bytes;
use gogate_consumers::ConsumerState;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    LegacyLoopbackInstances, State,
    budget::Budgets,
    chain::LogHash,
    clock::LogClock,
    codec::{
        CodecError, append_encoded, check_no_trailing_bytes, decode_prefix, format_of, strip_format_byte,
    },
    config::{Documents, SharedVersions},
    consul::{ConsulDetailsList, TaggedAddresses},
    format::Format,
    held::InstanceHolds,
    lineage::HashCheckpoints,
    members::Members,
    once::OutcomeCache,
    records::Records,
    registry::{RegistrationCounts, RegistrySnapshot},
    restore::RestoreTracker,
    sealed::Sealed,
    trials::Rollouts,
    uploads::Uploads,
    withdrawals::Withdrawals,
};

const STATE_ERROR_LABEL: &str = "the state";

/// A copy of [`State`] for serialization only; its bytes deserialize as a `State`. Applying entries is blocked while the copy is
/// made, so it leaves out the indexes. Keep the fields in the same order as in `State`.
// `deny(dead_code)` makes it a compile error to add a `#[serde(skip)]` field that the snapshot encoder never
// writes.
#[deny(dead_code)]
#[derive(Debug, Default, Serialize)]
pub struct StateSnapshot {
    index: u64,
    clock: LogClock,
    registry: RegistrySnapshot,
    documents: Documents,
    members: Members,
    outcomes: OutcomeCache,
    uploads: Uploads,
    restores: RestoreTracker,
    #[serde(skip)]
    format: Format,
    #[serde(skip)]
    budgets: Budgets,
    #[serde(skip)]
    held: InstanceHolds,
    #[serde(skip)]
    rollouts: Rollouts,
    #[serde(skip)]
    chain: LogHash,
    #[serde(skip)]
    lineage: HashCheckpoints,
    #[serde(skip)]
    legacy_loopback: LegacyLoopbackInstances,
    #[serde(skip)]
    sealed: Sealed,
    #[serde(skip)]
    consumers: ConsumerState,
    #[serde(skip)]
    records: Records,
    #[serde(skip)]
    withdrawals: Withdrawals,
    #[serde(skip)]
    versions: SharedVersions,
    #[cfg(feature = "next-format")]
    #[serde(skip)]
    counted: u64,
}

impl State {
    /// Copies the state for a snapshot.
    // The function destructures `self` and denies unused variables, so that forgetting to copy a new field is
    // a compile error.
    #[deny(unused_variables)]
    #[must_use]
    pub fn freeze(&self) -> StateSnapshot {
        let Self {
            index,
            clock,
            registry,
            documents,
            members,
            outcomes,
            uploads,
            restores,
            format,
            budgets,
            rollouts,
            chain,
            lineage,
            legacy_loopback,
            sealed,
            consumers,
            records,
            withdrawals,
            #[cfg(feature = "next-format")]
            counted,
        } = self;
        let (registry, held) = registry.freeze();
        let (documents, versions) = documents.freeze(format.0);
        StateSnapshot {
            index: *index,
            clock: *clock,
            registry,
            documents,
            versions,
            members: members.clone(),
            outcomes: outcomes.clone(),
            uploads: uploads.clone(),
            restores: restores.clone(),
            format: *format,
            budgets: budgets.clone(),
            held,
            rollouts: rollouts.clone(),
            chain: *chain,
            lineage: lineage.clone(),
            legacy_loopback: legacy_loopback.clone(),
            sealed: sealed.clone(),
            consumers: consumers.clone(),
            records: records.clone(),
            withdrawals: withdrawals.clone(),
            #[cfg(feature = "next-format")]
            counted: *counted,
        }
    }
}

/// Unused capacity occupies no memory, whereas a vector that grows leaves its old buffers behind. Those would triple the memory that
/// encoding needs, which a small node may not have.
const INITIAL_CAPACITY_BYTES: usize = 32 << 20;

/// Encodes the state for a snapshot, in the storage format that the cluster currently uses.
#[must_use]
pub fn encode_state(state: &StateSnapshot) -> Bytes {
    let format = state.format.0;
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY_BYTES);
    bytes.push(format);
    bytes = append_encoded(bytes, state);
    if format >= 4 {
        bytes = append_encoded(bytes, &state.budgets);
    }
    if format >= 5 {
        bytes = append_encoded(bytes, &state.registry.registrars_by_instance());
    }
    if format >= 6 {
        bytes = append_encoded(bytes, &state.held);
        bytes = append_encoded(bytes, state.documents.document_hashes());
        bytes = append_encoded(bytes, &state.chain);
        bytes = append_encoded(bytes, &state.lineage);
        bytes = append_encoded(bytes, &state.legacy_loopback);
        bytes = append_encoded(bytes, &state.sealed);
        bytes = append_encoded(bytes, &state.registry.checks());
        bytes = append_encoded(bytes, &state.restores.checks());
    }
    if format >= 7 {
        bytes = append_encoded(bytes, &state.registry.consul_details());
        bytes = append_encoded(bytes, &state.restores.consul_details());
        bytes = append_encoded(bytes, &state.records);
        bytes = append_encoded(bytes, &state.consumers);
        bytes = append_encoded(bytes, &state.rollouts);
        bytes = append_encoded(bytes, &state.registry.registration_counts());
    }
    if format >= 8 {
        bytes = append_encoded(bytes, &state.withdrawals);
        bytes = append_encoded(bytes, &state.versions.differences());
        bytes = append_encoded(bytes, &state.consumers.ledgers());
        bytes = append_encoded(bytes, &TaggedAddresses::extract(&state.registry.consul_details()));
        bytes = append_encoded(bytes, &TaggedAddresses::extract(&state.restores.consul_details()));
    }
    if format >= 9 {
        bytes = append_encoded(bytes, state.consumers.transitions());
        bytes = append_encoded(bytes, &state.documents.descriptions(&state.versions));
        bytes = append_encoded(bytes, &state.consumers.ledger_additions());
    }
    #[cfg(feature = "next-format")]
    if format >= 10 {
        bytes = append_encoded(bytes, &state.counted);
    }
    bytes.into()
}

/// Decodes a state that [`encode_state`] wrote. Trailing bytes are an error.
pub fn decode_state(bytes: &[u8]) -> Result<State, CodecError> {
    let format = format_of(bytes);
    let bytes = &mut strip_format_byte(STATE_ERROR_LABEL, bytes)?;
    let mut state = State { format: Format(format), ..take_section(bytes)? };
    if format >= 4 {
        state.budgets = take_section(bytes)?;
    }
    if format >= 5 {
        state.registry.set_instance_registrars(take_section(bytes)?);
    }
    if format >= 6 {
        state.registry.replace_holds(take_section(bytes)?);
        state.documents.set_document_hashes(take_section(bytes)?);
        state.chain = take_section(bytes)?;
        state.lineage = take_section(bytes)?;
        state.legacy_loopback = take_section(bytes)?;
        state.sealed = take_section(bytes)?;
        state.registry.load_checks(take_section(bytes)?);
        state.restores.set_checks(take_section(bytes)?);
    }
    let (mut consul, mut restored_consul) = (ConsulDetailsList::new(), ConsulDetailsList::new());
    if format >= 7 {
        consul = take_section(bytes)?;
        restored_consul = take_section(bytes)?;
        state.records = take_section(bytes)?;
        state.consumers = take_section(bytes)?;
        state.rollouts = take_section(bytes)?;
        for (id, count) in take_section::<RegistrationCounts>(bytes)? {
            state.registry.set_registration_count(&id, count);
        }
    }
    if format >= 8 {
        state.withdrawals = take_section(bytes)?;
        state.documents.load_differences(take_section(bytes)?).ok_or_else(|| CodecError::Malformed {
            what: STATE_ERROR_LABEL,
            problem: "the document versions do not fit together".to_owned(),
        })?;
        state.consumers.load_ledgers(take_section(bytes)?);
        TaggedAddresses::attach(take_section(bytes)?, &mut consul);
        TaggedAddresses::attach(take_section(bytes)?, &mut restored_consul);
    }
    if format >= 9 {
        state.consumers.load_transitions(take_section(bytes)?);
        state.documents.load_descriptions(take_section(bytes)?);
        state.consumers.load_ledger_additions(take_section(bytes)?);
    }
    state.registry.set_consul_details(consul);
    state.restores.set_consul_details(restored_consul);
    #[cfg(feature = "next-format")]
    if format >= 10 {
        state.counted = take_section(bytes)?;
    }
    check_no_trailing_bytes(STATE_ERROR_LABEL, bytes)?;
    Ok(state)
}

/// Decodes the value at the start of `bytes`, and advances `bytes` past that value.
fn take_section<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, CodecError> {
    let (section, rest) = decode_prefix(STATE_ERROR_LABEL, bytes)?;
    *bytes = rest;
    Ok(section)
}
