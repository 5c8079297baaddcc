//! The two stages of a route with `models`. The first admits a request and chooses its service, and the second tries the targets in turn.

mod admission;
pub(crate) mod background;
pub(in crate::exchange) mod background_slots;
mod body;
pub(in crate::exchange) mod dispatch;
mod id_replacement;
mod pending;
pub(crate) mod response_ids;
mod sealing;
mod targets;

pub(in crate::exchange) use self::{admission::ModelAdmission, targets::ModelTargets};
