//! Selects the entries that decide whether a change opens access.

use std::collections::BTreeSet;

use super::{
    change::conditions_of,
    index::DocumentIndex,
    part_change::PartUpdate,
    relations::{Topic, TopicId, exclusion_topics, path_topic},
    text_layout::Section,
};
use crate::{
    access::PathRewrite,
    document::{HostPattern, Match, PathPattern},
    given::child,
    named_parts::rights::{host_pattern_domain, parent_domains},
};

impl DocumentIndex {
    /// Returns two small documents that lose the same protections as the whole document does by `update`. Both are empty if the
    /// change concerns no protection, unless `is_required`. Returns `None` if the whole documents must be compared.
    #[doc(hidden)]
    #[must_use]
    pub fn excerpts_for_access(
        &self,
        PartUpdate { splices, change }: &PartUpdate,
        mut is_required: bool,
    ) -> Option<[String; 2]> {
        let mut topics = BTreeSet::new();
        for id in change.scope.routes.iter().filter_map(|name| self.find(Section::Routes, name)) {
            let (_, route) = &*self.parse(id)?;
            is_required |= child(route, "listeners").is_some();
            self.add_competitors(&conditions_of(route), &mut topics)?;
        }
        for route in &change.document.routes {
            self.add_competitors(&route.matches, &mut topics)?;
            // The requests that a route with a higher precedence excludes fall through to this route.
            let excluding = exclusion_topics(route, &route.matches.host).into_iter();
            topics.extend(excluding.filter(|topic| self.relations.entries(*topic).next().is_some()));
            // A rewrite on either side can lead to a path that another route protects.
            let rewrites = PathRewrite::of(&change.document, route).changes_paths();
            let services = route.responding_applications().map(Some).chain([None]);
            let protecting =
                services.flat_map(|own| [true, !rewrites].map(|flag| Topic::ProtectedPaths(own, flag).id()));
            topics.extend(protecting.filter(|topic| self.relations.entries(*topic).next().is_some()));
        }
        let stored = change.scope.policies.iter().filter_map(|name| self.find(Section::Policies, name));
        let mut relations = stored.map(|id| self.relations_of(id)).chain(change.update.relations.values());
        let access_policy = (Topic::AccessPolicies.id(), 0);
        if topics.is_empty() && !relations.any(|own| own.topics.contains(&access_policy)) && !is_required {
            return Some(Default::default());
        }
        self.excerpts_with(splices, change, &topics)
    }

    /// Adds the routes that a changed route can take requests from or leave requests to, if a protection is involved. Those
    /// routes have a lower precedence than the changed route.
    fn add_competitors(&self, matches: &Match, topics: &mut BTreeSet<TopicId>) -> Option<()> {
        let host = &matches.host;
        let is_protected =
            |host: &HostPattern| self.relations.entries(Topic::Protected(host).id()).next().is_some();
        let wider =
            parent_domains(host_pattern_domain(host)).map(|parent| HostPattern::Wildcard(parent.into()));
        let wider: Vec<_> = wider.chain([HostPattern::Any]).filter(|own| own != host).collect();
        match host {
            HostPattern::Any if matches.priority > 0 => return None,
            HostPattern::Wildcard(domain) if matches.priority > 0 => {
                topics.insert(Topic::DomainOwner(domain).id());
            }
            _ if !is_protected(host) && !wider.iter().any(is_protected) => return Some(()),
            _ => {}
        }
        topics.extend(wider.iter().map(|own| Topic::HostOwner(own).id()));
        if matches.priority > 0 || matches.path_rank > 0 || matches.one_level {
            topics.insert(Topic::HostOwner(host).id());
        }
        topics.insert(path_topic(host, &PathPattern::Any));
        if let PathPattern::Exact(path) | PathPattern::Prefix(path) = &matches.path {
            topics.extend(
                path.match_indices('/')
                    .map(|(end, _)| path_topic(host, &PathPattern::Prefix(path[..end].into()))),
            );
        }
        Some(())
    }
}
