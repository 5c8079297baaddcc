//! Judges a change of single sign-on by whether users return from their identity provider.
//!
//! A provider shows its own error page for an unknown client or redirect URI, so the gateway sees no failure. A valid change, on the
//! other hand, can end all sessions, which causes 401s until the users have logged in again.

use std::{collections::BTreeSet, time::Duration};

use gogate_telemetry::outcomes::{ErrorClass, LOGINS_SUFFIX, ResponseCounts};

use super::{
    change_analysis::{ChangeScope, TrafficCounts},
    statistics::{ERRORS_MIN, Proportion},
};

/// The time within which the first of several users is expected to complete a login.
const LOGIN_TIME: Duration = Duration::from_secs(45);
/// A watch waits while this share of the logins has not returned.
const SUSPICIOUS_SHARE: f64 = 0.5;
/// Logins count as broken if this share does not return. The rest may have begun before the change.
const BROKEN_SHARE: f64 = 0.9;
/// The keys of an `oidc` section that the provider can reject, or whose change ends all sessions.
const LOGIN_KEYS: [&str; 10] = [
    "issuer",
    "discovery_url",
    "tenants",
    "client_id",
    "scopes",
    "callback_path",
    "login_parameters",
    "cookie_domain",
    "forward_access_token",
    "forward_id_token",
];

/// The effect of a new version on logins.
#[derive(Debug, Default)]
pub(super) struct LoginChange {
    pub(super) has_new_settings: bool,
    /// A new host is a new redirect URI.
    pub(super) routes_with_new_hosts: BTreeSet<String>,
}

/// The state of the logins since a change.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LoginVerdict {
    Unsuspicious,
    /// Many users have not logged in since the change, but may still be at the provider's form. The watch must continue.
    Pending,
    Broken(String),
}

pub(super) fn hash_login_settings(section: &serde_json::Value) -> [u8; 32] {
    gogate_config::sha256(LOGIN_KEYS.map(|key| section[key].to_string()).join("\n"))
}

impl LoginChange {
    /// Judges the logins, and removes the 401s that ended sessions explain from `after`.
    pub(super) fn judge(
        &self,
        scope: &ChangeScope,
        before: &TrafficCounts,
        after: &mut TrafficCounts,
    ) -> LoginVerdict {
        let lost_sessions: u64 =
            scope.routes_in(after).map(|(_, counts)| u64::from(counts.logins.lost_sessions)).sum();
        let has_login =
            scope.routes_in(after).any(|(route, counts)| route.ends_with(LOGINS_SUFFIX) && counts.total > 0);
        let is_early = after.login_age < LOGIN_TIME;
        let unreturned = self.describe_unreturned_logins(
            scope,
            before,
            after,
            if is_early { SUSPICIOUS_SHARE } else { BROKEN_SHARE },
        );
        if self.has_new_settings && (is_early || has_login) {
            remove_lost_sessions(after);
        }
        match unreturned {
            Some(_) if is_early => LoginVerdict::Pending,
            Some(reason) => LoginVerdict::Broken(reason),
            None if is_early && self.has_new_settings && !has_login && lost_sessions >= ERRORS_MIN => {
                LoginVerdict::Pending
            }
            None => LoginVerdict::Unsuspicious,
        }
    }

    fn describe_unreturned_logins(
        &self,
        scope: &ChangeScope,
        before: &TrafficCounts,
        after: &TrafficCounts,
        share_min: f64,
    ) -> Option<String> {
        // A route may have been renamed.
        let all_before: ResponseCounts = before
            .routes
            .iter()
            .filter(|(name, _)| name.ends_with(LOGINS_SUFFIX))
            .map(|(_, counts)| counts)
            .sum();
        scope.routes_in(after).find_map(|(name, counts)| {
            let is_affected = self.routes_with_new_hosts.contains(name.strip_suffix(LOGINS_SUFFIX)?) || self.has_new_settings;
            let (old, new) = (unreturned(before.routes.get(name).unwrap_or(&all_before)), unreturned(counts));
            // Monitors and crawlers never return, but they did not return before the change either.
            let has_risen = old.count <= 1
                || old.share() < SUSPICIOUS_SHARE
                || Proportion { total: after.routing.total, ..new }.clearly_exceeds(Proportion { total: before.routing.total, ..old }, 0.0)
                || new.clearly_exceeds(old, 0.0);
            (is_affected && has_risen && new.count >= ERRORS_MIN && new.share() >= share_min).then(|| {
                format!(
                    "route `{name}`: {} of {} logins have not returned from the identity provider; check that the provider knows the \
                     `client_id` and the redirect URI",
                    new.count, new.total
                )
            })
        })
    }
}

fn unreturned(logins: &ResponseCounts) -> Proportion {
    let total = u64::from(logins.logins.begun);
    Proportion { count: total.saturating_sub(logins.total), total }
}

/// The requests also leave the totals, because they would otherwise dilute the errors of the users who have logged in again.
fn remove_lost_sessions(traffic: &mut TrafficCounts) {
    for counts in traffic.routes.values_mut() {
        let mut lost = ResponseCounts::default();
        lost.record_class(Some(ErrorClass::Unauthorized), counts.logins.lost_sessions.into());
        *counts = counts.without(&lost);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns 1,000 requests, of which `refused` got 401 for lack of a session.
    fn traffic([refused, begun, returned]: [u32; 3]) -> TrafficCounts {
        let ([mut pages, mut logins], mut traffic) =
            ([ResponseCounts::default(); 2], TrafficCounts::default());
        pages.record(200, (1000 - refused).into());
        pages.record(401, refused.into());
        logins.record(303, returned.into());
        (pages.logins.lost_sessions, logins.logins.begun) = (refused, begun);
        traffic.record(&"app".into(), &pages);
        traffic.record(&"app (logins)".into(), &logins);
        traffic
    }

    #[test]
    fn lost_sessions_hide_neither_refused_users_nor_refused_programs() {
        for status in [401, 403] {
            let (scope, before, mut after) =
                (ChangeScope::default(), traffic([0; 3]), traffic([900, 50, 50]));
            let mut refused = ResponseCounts::default();
            refused.record(status, 50);
            after.record(&"app".into(), &refused);
            LoginChange { has_new_settings: true, ..LoginChange::default() }
                .judge(&scope, &before, &mut after);
            assert_eq!(scope.find_jumps(&before, &after).len(), 1, "{status}");
        }
    }

    #[test]
    fn a_change_of_logins_is_reverted_only_if_users_do_not_return() {
        for (case, has_new_settings, before, after, expected) in [
            ("a wrong client id", true, [0, 2, 2], [0, 6, 0], ["waits", "reverts"]),
            ("a wrong client id and a monitor", true, [0, 6, 0], [0, 200, 0], ["waits", "reverts"]),
            ("one login began earlier", true, [0, 1, 0], [0, 14, 1], ["waits", "reverts"]),
            ("only scripts, which cannot log in", true, [0; 3], [500, 0, 0], ["waits", "reverts"]),
            ("new scopes", true, [0; 3], [500, 20, 12], ["accepts"; 2]),
            ("only a monitor", true, [0, 6, 0], [0, 8, 0], ["accepts"; 2]),
            ("a crawler during an unrelated change", false, [0; 3], [0, 200, 0], ["accepts"; 2]),
        ] {
            let change = LoginChange { has_new_settings, ..LoginChange::default() };
            let found = [Duration::ZERO, LOGIN_TIME].map(|age| {
                let (scope, before, mut after) = (ChangeScope::default(), traffic(before), traffic(after));
                after.advance(age);
                match (change.judge(&scope, &before, &mut after), scope.find_jumps(&before, &after).len()) {
                    (LoginVerdict::Unsuspicious, 0) => "accepts",
                    (LoginVerdict::Pending, 0) => "waits",
                    _ => "reverts",
                }
            });
            assert_eq!(found, expected, "{case}");
        }
    }
}
