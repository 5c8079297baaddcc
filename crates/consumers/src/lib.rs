//! Consumers, their API keys and usage, and bans.
//!
//! [`ConsumerState`] is a part of the cluster's replicated state. Its maps are copy-on-write, so the proxy reads the same
//! memory through the node's [`Enforcer`], without a lock and without a second copy of a million consumers. The enforcer also
//! counts the requests that this node admits and the tokens that they use, until the cluster has recorded them.
//!
//! This crate reads no clock and does no I/O, so that both the cluster and the proxy can depend on it.

#![forbid(unsafe_code)]

mod batch_counts;
mod enforcer;
#[doc(hidden)]
pub mod internal;
mod key_expiries;
mod model_names;
mod period;
mod request_counts;
mod shared_map;
mod state;
mod target;
mod token_admission;
mod token_bucket;
mod token_reservation;
mod view;

#[doc(hidden)]
pub use self::state::target_usage::{PricedTokens, UsageTarget};
#[doc(hidden)]
pub use self::token_admission::DEFAULT_OUTPUT_RESERVATION;
pub use self::{
    enforcer::Enforcer,
    period::{Hour, Period, PeriodUnit},
    state::{
        ConsumerState,
        account::{BillingSettings, CREDITS_PER_MONTH_MAX, Credit},
        amounts::Amounts,
        bans::{BANS_MAX, Ban, Bans},
        calendar::{Calendar, CalendarStep, PlanQuota, PlanQuotas},
        catalog::{Catalog, RestoreItem},
        change::{ConsumerChange, Receipt},
        consumer::{Consumer, ConsumerId, ConsumerUpdate, KEYS_PER_CONSUMER_MAX, Key, Metadata},
        directory::{CONSUMERS_MAX, Directory},
        ledger::Ledger,
        model_usage::{MODELS_PER_CONSUMER_MAX, OTHER_MODELS},
        refusal::ConsumerRefusal,
        removals::Removals,
        restore_merge::{MergeSummary, Tally},
        statement::Statement,
        token_report::TokenReport,
        usage::{BatchDetails, PAST_PERIODS_MAX, Reporter, Usage, UsageBatch, UsageReport},
    },
    target::{BanTarget, Identity, Network},
    token_admission::{ShortageCause, TokenEstimate, TokenLimitKind, TokenLimits, TokenShortage},
    token_bucket::RateCost,
    token_reservation::{TokenReservation, TokenUsage},
    view::{Clock, Contact, EnforcerView, PartitionRule, Quota, QuotaDecision},
};
