//! Decides which hosts of a port get explicit priorities.
//!
//! gogate tries regular expressions after all prefixes, so a host with an expression needs priorities. A priority also outranks a more
//! specific host, so all hosts that share a wildcard with that host need them too. Other hosts get none, because one team's expression
//! would otherwise rewrite and enlarge the routes of all teams.

use std::collections::HashSet;

#[derive(Default)]
pub(super) struct PriorityScope<'a> {
    /// The wildcards that have routes, without their `*`. The empty name matches every host.
    wildcard_suffixes: HashSet<&'a str>,
    /// The hosts that need priorities. After [`Self::widen`], each is replaced by the widest wildcard that covers it.
    hosts: HashSet<&'a str>,
}

impl<'a> PriorityScope<'a> {
    pub fn add_route_host(&mut self, host: &'a str, needs_priorities: bool) {
        self.wildcard_suffixes.extend(host.strip_prefix('*').or(host.is_empty().then_some("")));
        self.hosts.extend(needs_priorities.then_some(host));
    }

    /// Completes the scope. Must be called once, after the hosts of all routes have been added.
    pub fn widen(&mut self) {
        self.hosts = self.hosts.iter().map(|host| self.widest_name(host)).collect();
    }

    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    pub fn contains(&self, host: &str) -> bool {
        !self.is_empty() && self.hosts.contains(self.widest_name(host))
    }

    /// Returns the suffix of the widest wildcard that covers `host`, or else `host` itself.
    fn widest_name<'h>(&self, host: &'h str) -> &'h str {
        let mut suffixes = std::iter::once("").chain(host.rmatch_indices('.').map(|(dot, _)| &host[dot..]));
        suffixes.find(|suffix| self.wildcard_suffixes.contains(suffix)).unwrap_or(host)
    }
}
