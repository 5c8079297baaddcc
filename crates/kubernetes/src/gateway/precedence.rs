//! Expresses the precedence of the Gateway API in the gateway document.
//!
//! gogate tries regular expressions after all prefixes, so an expression needs a `path_rank`. That key affects only the route that has
//! it, and one team's expression therefore never rewrites the routes of another team. Before storage format 9 the key does not exist,
//! and all routes of a port with an expression need a `priority` instead.

use gogate_config::{document::Match, spec::MatchSpec};

use super::hostnames::specificity;
use crate::part::Tier;

const PRIORITIES_PER_HOST: u64 = 10_000;

/// The kind of a path match, which decides its precedence among the routes of its host.
#[derive(Clone, Copy)]
pub(super) enum PathRank {
    /// A prefix of this length.
    Prefix(usize),
    Regex,
    Exact,
}

impl PathRank {
    pub fn value(self) -> u64 {
        // A path has at most 1,024 characters.
        match self {
            Self::Prefix(length) => length as u64,
            Self::Regex => 2000,
            Self::Exact => Match::EXACT_PATH_RANK.into(),
        }
    }

    /// Returns the lowest rank that precedes this rank.
    pub fn raised(self) -> Self {
        Self::Prefix(self.value() as usize + 1)
    }

    fn of_path(conditions: &MatchSpec) -> Self {
        match conditions.path {
            Some(_) => Self::Exact,
            None => Self::Prefix(conditions.path_prefix.as_ref().map_or(0, String::len)),
        }
    }

    /// Returns the value of the rank that a route has been given within its tier. It is lower for an exact path with a priority, but still above that of
    /// every expression.
    pub fn value_in(conditions: &MatchSpec) -> u64 {
        let priority = conditions.priority.map(|priority| priority % PRIORITIES_PER_HOST);
        priority.or(conditions.path_rank.map(Tier::rank_within)).unwrap_or(Self::of_path(conditions).value())
    }

    /// Returns the `path_rank` for `conditions`, or `None` if their path already has this rank.
    pub fn for_conditions(self, conditions: &MatchSpec) -> Option<u64> {
        Some(self.value()).filter(|rank| *rank > Self::of_path(conditions).value())
    }

    /// Returns the `priority` that orders routes by their host, and then by this rank. The numbers are those of release 0.5.0, so that
    /// an upgrade of the controller rewrites no route.
    pub fn priority(self, host: &str) -> u64 {
        let above_exact = self.value().checked_sub(Self::Exact.value());
        specificity(host) * PRIORITIES_PER_HOST + above_exact.map_or(self.value(), |excess| 3000 + excess)
    }
}
