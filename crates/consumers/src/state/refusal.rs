//! The reasons for which a change of consumers or bans is refused.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The reason why a change had no effect. This type is stored, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ConsumerRefusal {
    #[error("there is no consumer `{0}`: `gogate consumer list` shows the consumers")]
    UnknownConsumer(Arc<str>),
    #[error("the consumer `{0}` has no key with this id or hash: `gogate consumer get` shows the ids")]
    UnknownKey(Arc<str>),
    #[error("there is no ban with this id; it may have ended: `gogate ban list` shows the bans")]
    UnknownBan,
    #[error(
        "a key for `{consumer}` already belongs to the consumer `{owner}`: use another key, or revoke it there and add it with `gogate consumer key new --sha256`"
    )]
    KeyTaken { consumer: Arc<str>, owner: Arc<str> },
    #[error("the consumer `{consumer}` may have at most {max} keys: revoke one")]
    TooManyKeys { consumer: Arc<str>, max: usize },
    #[error(
        "the cluster stores at most {max} consumers, and {mebibytes_max} MiB with their keys and metadata: delete some"
    )]
    TooManyConsumers { max: usize, mebibytes_max: usize },
    #[error("the cluster stores at most {max} bans: remove some, or ban larger networks")]
    TooManyBans { max: usize },
    #[error("the gateway document is changing, and may no longer have the plan `{0}`: try again")]
    DocumentChanged(Arc<str>),
    #[error("the node that reports this usage is not a member of the cluster")]
    UnknownReporter,
    #[error("the consumer already has a credit `{0}` with another amount: give each credit an id of its own")]
    CreditIdTaken(Arc<str>),
    #[error("a consumer may get at most {max} credits in a month: give it a quota of its own instead")]
    TooManyCredits { max: usize },
}
