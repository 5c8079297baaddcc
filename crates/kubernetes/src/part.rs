//! Builds the controller's part of the gateway document.
//!
//! The gateway accepts or refuses a document as a whole, so one invalid entry could block every other object.
//! To prevent that, refused entries are recorded in [`Rejections`] and the objects are translated again. Adding
//! such an entry then fails, and the translation reports the gateway's message on the responsible object.

pub(crate) mod limits;
pub(crate) mod names;
pub(crate) mod regex_limit;
pub(crate) mod values;

mod active;
mod additions;
mod backends;
mod builder;
mod cache;
mod entries;
mod further_listeners;
mod further_routes;
mod gateway_growth;
mod inherited;
mod instance_limit;
mod memory_budget;
mod memory_relief;
mod output;
mod overdrafts;
mod patch;
mod postponed_routes;
mod recent_entries;
mod rejections;
mod route_list;
mod secrets;
mod served;
mod server_names;
mod size;
pub(crate) mod sources;
mod tiers;
mod units;
mod unused_entries;
mod vacancies;

pub(crate) use active::{ActiveDocument, CaUser, SecretRole};
pub(crate) use additions::{FULL_CAPACITY, FULL_MEMORY};
pub(crate) use backends::{Backend, PortSelector};
pub(crate) use builder::PartBuilder;
pub use cache::TranslationCache;
pub(crate) use inherited::InheritedSplits;
pub(crate) use instance_limit::InstanceSummary;
pub(crate) use memory_budget::MemoryBudget;
pub use output::Part;
pub(crate) use output::{OwnedRoute, SECRETS_BEFORE_FORMAT_8_MAX, SECRETS_MAX};
pub(crate) use overdrafts::Overdrafts;
pub use patch::patch_between;
pub(crate) use patch::{base_for_patch, patch_between_parts};
pub(crate) use postponed_routes::namespaces_of;
pub(crate) use recent_entries::HOLD_TIME;
pub(crate) use rejections::ListenerRestriction;
pub use rejections::Rejections;
pub(crate) use route_list::RouteOutcome;
pub(crate) use secrets::{DEFERRED_SECRET, KeyPair};
pub(crate) use served::ServedEntries;
pub(crate) use size::Size;
pub(crate) use tiers::{Tier, remove_hidden_routes};
pub(crate) use unused_entries::remove_needless_server_names;
pub(crate) use vacancies::VACANCIES_PREFIX;
