//! Consumers, their API keys and usage, and bans.
//!
//! [`ConsumerState`] is a part of the cluster's replicated state. Its maps are copy-on-write, so the proxy reads the same
//! memory through the node's [`Enforcer`], without a lock and without a second copy of a million consumers. The enforcer also
//! counts the requests that this node admits, until the cluster has recorded them.
//!
//! This crate reads no clock and does no I/O, so that both the cluster and the proxy can depend on it.

#![forbid(unsafe_code)]

mod batch_counts;
mod enforcer;
mod period;
mod request_counts;
mod shared_map;
mod state;
mod target;
mod view;

pub use self::{
    enforcer::Enforcer,
    period::{Hour, Period, PeriodUnit},
    state::{
        ConsumerState,
        account::{BillingSettings, CREDITS_PER_MONTH_MAX, Credit},
        amounts::Amounts,
        bans::{BANS_MAX, Ban, Bans},
        calendar::{Calendar, CalendarStep, PlanQuotas},
        catalog::{Catalog, RestoreItem},
        change::{ConsumerChange, Receipt},
        consumer::{Consumer, ConsumerId, ConsumerUpdate, KEYS_PER_CONSUMER_MAX, Key, Metadata},
        directory::{CONSUMERS_MAX, Directory},
        ledger::Ledger,
        refusal::ConsumerRefusal,
        removals::Removals,
        restore_merge::{MergeSummary, Tally},
        statement::Statement,
        usage::{BatchDetails, PAST_PERIODS_MAX, Reporter, Usage, UsageBatch, UsageReport},
    },
    target::{BanTarget, Identity, Network},
    view::{Clock, Contact, EnforcerView, PartitionRule, Quota, QuotaDecision},
};
