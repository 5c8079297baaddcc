//! Finds the requests that reach a less protected route in a new version of the document.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{
    conditions::{Conditions, Intersection},
    counterparts::Counterparts,
    credentials::{GainedCredentials, gained_credentials},
    exclusions::ExclusionComparison,
    files::{routes_with_further_files, widened_keys_of_rival},
    listeners::{self, CLIENT_AUTH_KEY, requires_certificate},
    opening::{Loss, Opening, Subject},
    protection::{Losses, Protection},
    restrictions::routes_on_further_listeners,
    rewrites::RewriteComparison,
    route_table::{RankedRoute, RouteTable},
};
use crate::document::{Document, HostPattern, Listener, Match, Route};

/// Maximum number of pairs of routes and of losses that one comparison examines.
const STEPS_MAX: usize = 20_000_000;

/// Maximum number of openings in one result.
const OPENINGS_MAX: usize = 20_000;

/// The length of the text after the key `address` that includes the value.
const ADDRESS_BYTES_MAX: usize = 64;

/// Returns `false` if two documents have the same protections, or none, which saves parsing them.
#[must_use]
pub fn may_change_access(before: &str, after: &str) -> bool {
    fn addresses(text: &str) -> impl Iterator<Item = u8> {
        text.split("address")
            .skip(1)
            .flat_map(|rest| rest.bytes().take(ADDRESS_BYTES_MAX).take_while(|byte| *byte != b'}'))
    }
    // YAML can also spell a key with escapes.
    let may_have_protections = |text: &str| {
        ["policies", "client_", "internal:", "internal\"", "status", "\\"]
            .iter()
            .any(|word| text.contains(word))
    };
    before != after
        && (may_have_protections(before)
            || may_have_protections(after)
            || ["not", "headers", "query", "cookies", "files"].iter().any(|word| before.contains(word))
            || before.matches("listeners").count() > 1
            || (!before.is_empty() && addresses(before).ne(addresses(after))))
}

/// Returns the access that `after` grants and `before` does not. Both must have been parsed without the values of stored secrets.
#[must_use]
pub fn find_openings(before: &Document, after: &Document) -> Vec<Opening> {
    let documents = crate::with_shared_backends([before, after]);
    let (before, after) = (&*documents[0], &*documents[1]);
    let http = before.listeners.iter().filter(|(_, listener)| listener.is_http());
    let old_tables: BTreeMap<_, _> =
        http.map(|(name, _)| (name.as_str(), RouteTable::new(before, name))).collect();
    let (mut findings, gained) = (Findings::default(), gained_credentials(before, after));
    findings.openings.extend(listeners::changed_trusted_proxies(before, after));
    let mut former_routes = Counterparts::new(after, before);
    let mut widened = Vec::new();
    for (name, listener) in &after.listeners {
        let predecessor = listeners::predecessor(before, name, listener);
        if let Some(old) = predecessor.map(|old| &before.listeners[old]) {
            findings.openings.extend(listeners::lost_client_auth(name, old, listener));
            findings.openings.extend(listeners::added_client_cas(name, old, listener));
            findings.openings.extend(listeners::widened_address(name, old, listener));
            if !listener.is_http() {
                let losses = Protection::new(before, &old.policies, None).losses(&Protection::new(
                    after,
                    &listener.policies,
                    None,
                ));
                findings.add(&Subject::Listener(name.clone()), None, &losses);
            }
        }
        let old = predecessor.and_then(|old| old_tables.get(old));
        if !listener.is_http() {
            let mut http = after.listeners.iter().filter(|(_, own)| own.is_http());
            if let Some(old) = old
                && http.all(|(name, own)| listeners::predecessor(before, name, own) != predecessor)
            {
                findings.compare_with_stream(
                    old,
                    |_| true,
                    &Protection::new(after, &listener.policies, None),
                );
            }
            continue;
        }
        if let Some((old, former)) = old.zip(predecessor)
            && let Some(is_forwarded) = listeners::newly_forwarded_hosts(&before.listeners[former], listener)
        {
            findings.compare_with_stream(old, is_forwarded, &Protection::new(after, [], None));
        }
        let new = RouteTable::new(after, name);
        if let Some(old) = old.filter(|old| old.routes.iter().any(|own| old.restricts(own))) {
            TableComparison { old, new: &new, losses: HashMap::new(), findings: &mut findings }.run();
        }
        if let Some(old) = old {
            let Findings { conditions, steps, .. } = &mut findings;
            widened.extend(ExclusionComparison { old, new: &new, conditions, steps }.run(STEPS_MAX));
            for (own, rival, losses) in
                (RewriteComparison { old, new: &new, conditions, steps }).run(STEPS_MAX)
            {
                findings.add(&Subject::Route(own.name.clone()), Some(&rival.name), &losses);
            }
        }
        let arrivals =
            new.routes.iter().filter(|own| old.is_none_or(|old| old.get(&own.route.name).is_none()));
        let arrivals = arrivals.map(|own| {
            let mut former = former_routes.of(own.route);
            // The comparison of the tables has already covered a route that was renamed within this listener.
            former.retain(|route| old.is_none_or(|old| old.get(&route.name).is_none()));
            (own, former)
        });
        findings.compare_arrivals(before, &old_tables, (listener, &new), arrivals, &gained);
    }
    findings.openings.extend(former_routes.is_exhausted().then(Opening::unknown));
    findings.add_unless_reported(widened);
    findings.add_unless_reported(routes_on_further_listeners(before, after));
    findings.openings.extend(routes_with_further_files(before, after));
    findings.openings.extend(listeners::routes_that_leave_client_auth(before, after));
    findings.add_unused_secrets(gained);
    findings.into_openings()
}

#[derive(Default)]
struct Findings {
    openings: BTreeSet<Opening>,
    /// Prevents reporting a credential for every route of its policy. Each item has the fingerprint, the name of the policy, and
    /// whether the reported route is new.
    reported_credentials: BTreeSet<(u64, String, bool)>,
    conditions: Conditions,
    steps: usize,
}

impl Findings {
    fn is_exhausted(&self) -> bool {
        self.steps > STEPS_MAX || self.openings.len() > OPENINGS_MAX
    }

    fn add(&mut self, subject: &Subject, served_by: Option<&String>, losses: &Losses<'_>) {
        if self.is_exhausted() {
            return;
        }
        self.steps += losses.len();
        for (protection, loss) in losses {
            if let Loss::Credential(credential) = loss
                && !self.reported_credentials.insert((
                    credential.fingerprint,
                    (*protection).to_owned(),
                    matches!(subject, Subject::NewRoute(_)),
                ))
            {
                continue;
            }
            self.openings.insert(Opening {
                served_by: served_by.cloned(),
                ..Opening::new(subject.clone(), protection, loss.clone())
            });
        }
    }

    /// Compares each route that a listener has gained with the same route on its least protected former listener.
    fn compare_arrivals<'t, 'a: 't>(
        &mut self,
        before: &Document,
        old_tables: &BTreeMap<&str, RouteTable<'a>>,
        (listener, table): (&Listener, &RouteTable<'a>),
        arrivals: impl Iterator<Item = (&'t RankedRoute<'a>, Vec<&'a Route>)>,
        gained: &GainedCredentials<'_>,
    ) {
        let mut examined = BTreeSet::new();
        for (new, former_routes) in arrivals {
            let (name, host, protection) =
                (&new.route.name, &new.route.matches.host, table.protection_of(new));
            let losses = old_tables.iter().filter_map(|(former, old)| {
                let former_route =
                    old.get(name).or_else(|| former_routes.iter().find_map(|route| old.get(&route.name)))?;
                let mut losses = old.protection_of(former_route).losses(protection);
                if requires_certificate(&before.listeners[*former], host)
                    && !requires_certificate(listener, host)
                {
                    losses.push((CLIENT_AUTH_KEY, Loss::Removed));
                }
                Some((&former_route.route.name, losses))
            });
            if let Some((former_name, losses)) = losses.min_by_key(|(_, losses)| losses.len()) {
                self.add(&Subject::Route(former_name.clone()), None, &losses);
            } else if examined.insert(new.protection) {
                let losses =
                    protection.credentials(|policy, fingerprint| gained.contains_key(&(policy, fingerprint)));
                self.add(&Subject::NewRoute(name.clone()), None, &losses);
            }
        }
    }

    /// Compares the routes of an HTTP listener with the `stream` that takes over their connections.
    fn compare_with_stream<'a>(
        &mut self,
        old: &RouteTable<'a>,
        is_forwarded: impl Fn(&Match) -> bool,
        stream: &Protection<'a>,
    ) {
        let losses: Vec<_> = old.protections.iter().map(|own| own.losses(stream)).collect();
        for own in old.routes.iter().filter(|own| is_forwarded(&own.route.matches)) {
            self.add(&Subject::Route(own.route.name.clone()), None, &losses[own.protection]);
        }
    }

    /// Adds the openings whose subjects have lost no protection otherwise.
    fn add_unless_reported(&mut self, mut openings: Vec<Opening>) {
        let reported: BTreeSet<_> =
            self.openings.iter().filter(|own| own.credential().is_none()).map(|own| &own.subject).collect();
        openings.retain(|own| !reported.contains(&own.subject));
        self.openings.extend(openings.into_iter().take(OPENINGS_MAX + 1));
    }

    /// Adds the secrets that no route accepts yet. The change that adds a route for their policy would not report them.
    fn add_unused_secrets(&mut self, gained: GainedCredentials<'_>) {
        for ((policy, fingerprint), credential) in gained {
            let is_reported =
                |is_new| self.reported_credentials.contains(&(fingerprint, policy.to_owned(), is_new));
            if credential.is_secret && !is_reported(true) && !is_reported(false) {
                self.add(
                    &Subject::Policy(policy.to_owned()),
                    None,
                    &vec![(policy, Loss::Credential(credential))],
                );
            }
        }
    }

    fn into_openings(mut self) -> Vec<Opening> {
        self.openings.extend(self.is_exhausted().then(Opening::unknown));
        let is_repeated = |opening: &Opening| match (&opening.subject, opening.credential()) {
            (Subject::NewRoute(_), Some(own)) => {
                self.reported_credentials.contains(&(own.fingerprint, opening.protection.clone(), false))
            }
            _ => false,
        };
        self.openings.into_iter().filter(|opening| !is_repeated(opening)).collect()
    }
}

/// Compares the routes of one listener before and after a change.
struct TableComparison<'t, 'a> {
    old: &'t RouteTable<'a>,
    new: &'t RouteTable<'a>,
    /// The losses for each pair of an old and a new protection.
    losses: HashMap<(usize, usize), Losses<'a>>,
    findings: &'t mut Findings,
}

impl<'a> TableComparison<'_, 'a> {
    fn run(mut self) {
        let (old_table, new_table) = (self.old, self.new);
        for old in &old_table.routes {
            new_table.get(&old.route.name).into_iter().for_each(|new| self.compare(old, new));
        }
        let moved = old_table.moved_routes(new_table).into_iter().chain(new_table.moved_routes(old_table));
        for name in moved.map(|own| &own.route.name).collect::<BTreeSet<_>>() {
            if self.findings.is_exhausted() {
                return;
            }
            if let Some(old) = old_table.get(name).filter(|old| old_table.restricts(old)) {
                new_table.near(&old.route.matches).into_iter().for_each(|new| self.compare(old, new));
            }
            if let Some(new) = new_table.get(name) {
                old_table.near(&new.route.matches).into_iter().for_each(|old| self.compare(old, new));
            }
        }
    }

    /// A route's own losses count even while another route takes its requests, such as a maintenance page. Otherwise no later change
    /// would report them.
    fn compare(&mut self, old: &RankedRoute<'a>, new: &RankedRoute<'a>) {
        self.findings.steps += 1;
        let (before, after) = (self.old.protection_of(old), self.new.protection_of(new));
        let served_by = Some(&new.route.name).filter(|name| **name != old.route.name);
        let file_keys = served_by
            .map(|_| widened_keys_of_rival((self.old.document, old.route), (self.new.document, new.route)))
            .unwrap_or_default();
        if (before.is_open() && file_keys.is_empty())
            || self.findings.is_exhausted()
            || (served_by.is_some() && !self.may_move_requests(old, new))
        {
            return;
        }
        let losses =
            self.losses.entry((old.protection, new.protection)).or_insert_with(|| before.losses(after));
        let subject = Subject::Route(old.route.name.clone());
        self.findings.add(&subject, served_by, losses);
        // A protected listing beside public files is no opening.
        if !file_keys.is_empty() && after.losses(before).is_empty() {
            self.findings.add(
                &subject,
                served_by,
                &file_keys.into_iter().map(|key| (key, Loss::FurtherFiles)).collect(),
            );
        }
    }

    /// Returns whether `new` may serve a request that `old` has received before.
    fn may_move_requests(&mut self, old: &RankedRoute<'a>, new: &RankedRoute<'a>) -> bool {
        let (both, conditions) = ([&old.route.matches, &new.route.matches], &self.findings.conditions);
        // A maintenance page that replaces the route counts, because the change that ends the maintenance would report nothing.
        let is_kept = self.new.get(&old.route.name).is_some();
        let is_error_page =
            new.route.action.status().is_some_and(|status| status >= 400 && (status < 500 || is_kept));
        // A host's own 404 keeps the routes of other hosts away. For a new route of that host, it has only marked a missing path.
        let fills_gap = is_kept
            && old.route.action.status() == Some(404)
            && both[0].is_catch_all()
            && both[0].host == both[1].host
            && both[0].host != HostPattern::Any;
        if is_error_page || fills_gap || !conditions.may_overlap(both[0], both[1]) {
            return false;
        }
        let mut excluded: Vec<_> = both.iter().flat_map(|own| &own.not).collect();
        for (table, own) in [(self.old, old), (self.new, new)] {
            let rivals = table.around(both);
            self.findings.steps += rivals.len();
            excluded.extend(
                rivals
                    .into_iter()
                    .filter(|rival| rival.rank > own.rank && !rival.is_maintenance_page())
                    .map(|rival| &rival.route.matches),
            );
        }
        Intersection::by_method(both)
            .into_iter()
            .any(|requests| !excluded.iter().any(|outer| conditions.includes(outer, requests)))
    }
}
