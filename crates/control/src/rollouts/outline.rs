//! The facts about a document version that rollouts need, and a cache of them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use gogate_cluster::state::{StoredVersion, Version};
use gogate_config::{
    check,
    document::Route,
    named_parts::{DEFAULT_PART, Entries},
};
use serde_json::json;
use tokio::sync::Mutex;

use super::{
    change_analysis::ChangeScope,
    definition::CanaryDefinition,
    executor::Executor,
    login_analysis::{LoginChange, hash_login_settings},
};
use crate::running_index::RunningIndex;

/// The cache has room for the previous versions of all trials, and for the latest versions.
const CACHED_OUTLINES_MAX: usize = 24;

/// The parts, routes and canaries of a document.
#[derive(Debug, Default)]
pub struct Outline {
    /// The hash of each part's content, regardless of formatting.
    parts: BTreeMap<String, [u8; 32]>,
    routes: BTreeMap<String, RouteOutline>,
    /// The hash of the login settings of each `oidc` section, by the name of its policy.
    logins: BTreeMap<String, [u8; 32]>,
    /// The canaries by route name.
    pub(crate) canaries: BTreeMap<String, CanaryDefinition>,
}

#[derive(Debug)]
struct RouteOutline {
    part: String,
    /// The hash of the settings that decide which requests the route receives.
    conditions: [u8; 32],
    /// The hash of the route's hosts together with its policies, because a login needs a redirect URI for each host.
    hosts: [u8; 32],
}

/// The recently used outlines.
#[derive(Debug, Default)]
pub struct OutlineCache {
    /// The outlines by document hash, most recent first.
    recent: Mutex<VecDeque<(String, Arc<Outline>)>>,
    pub(super) executor: Executor,
}

/// Returns `false` if a document certainly has no canary, which saves parsing most documents. A key can also
/// be spelled with escape sequences.
pub(super) fn may_have_canaries(content: &str) -> bool {
    ["canary", "\\u", "\\U", "\\x"].iter().any(|text| content.contains(text))
}

impl Outline {
    /// Parses a valid document. Call it on a blocking thread, because a large document is slow to parse.
    pub fn parse(content: &str) -> Self {
        let (entries, mut outline) =
            (Entries::parse(content).unwrap_or_default().expanded(), Self::default());
        let (has_canaries, mut services) = (may_have_canaries(content), serde_json::Map::new());
        for part in entries.parts().into_keys() {
            let own = entries.json_of(part);
            services
                .extend(own["services"].as_object().filter(|_| has_canaries).cloned().unwrap_or_default());
            outline.parts.insert(part.to_owned(), gogate_config::sha256(own.to_string()));
            for (name, policy) in own["policies"].as_object().into_iter().flatten() {
                outline
                    .logins
                    .extend(policy.get("oidc").map(|login| (name.clone(), hash_login_settings(login))));
            }
            for route in own["routes"].as_array().into_iter().flatten() {
                let name = route["name"].as_str().map_or_else(|| route["name"].to_string(), str::to_owned);
                let conditions =
                    gogate_config::sha256(json!([route["match"], route["listeners"]]).to_string());
                let hosts =
                    gogate_config::sha256(json!([route["match"]["host"], route["policies"]]).to_string());
                outline.routes.insert(name, RouteOutline { part: part.to_owned(), conditions, hosts });
            }
        }
        let parsed = has_canaries.then(|| check::stored_document(content).ok()).flatten();
        if let Some((document, _)) = &parsed {
            let canary_of = |route: &Route| {
                Some((route.name.clone(), CanaryDefinition::of_route(route, document, &services)?))
            };
            outline.canaries = document.routes.iter().filter_map(canary_of).collect();
        }
        outline
    }

    /// Returns the hash of a part, which is all zeros if the part does not exist.
    pub fn part_hash(&self, part: &str) -> [u8; 32] {
        self.parts.get(part).copied().unwrap_or_default()
    }

    /// Returns whether the document has a part other than `default`.
    pub fn is_divided(&self) -> bool {
        self.parts.keys().any(|part| part != DEFAULT_PART)
    }

    /// Returns whether the document has a part with this name.
    pub fn has_part(&self, part: &str) -> bool {
        self.parts.contains_key(part)
    }

    pub(crate) fn owner_of_route(&self, route: &str) -> Option<&str> {
        self.routes.get(route).map(|route| route.part.as_str())
    }

    /// Returns the names of the parts that were added, changed or removed since `previous`.
    pub fn changed_parts(&self, previous: &Self) -> BTreeSet<String> {
        let all = self.parts.keys().chain(previous.parts.keys());
        all.filter(|part| self.part_hash(part) != previous.part_hash(part)).cloned().collect()
    }

    pub(super) fn login_change(&self, previous: &Self) -> LoginChange {
        if self.logins.is_empty() {
            return LoginChange::default();
        }
        let known: BTreeSet<_> = previous.routes.values().map(|route| route.hosts).collect();
        let with_new_hosts = self.routes.iter().filter(|(_, route)| !known.contains(&route.hosts));
        LoginChange {
            has_new_settings: self.logins.iter().any(|(name, hash)| previous.logins.get(name) != Some(hash)),
            routes_with_new_hosts: with_new_hosts.map(|(name, _)| name.clone()).collect(),
        }
    }

    /// Returns the routes for which the change of `parts` since `previous` is responsible.
    ///
    /// The default part holds the listeners and shared settings. It is therefore also responsible for the routes
    /// of containers and of every other part that has not changed.
    pub fn scope_of_change(&self, previous: &Self, parts: &BTreeSet<String>) -> ChangeScope {
        let routes_of = |wanted: &BTreeSet<String>| {
            let routes =
                self.routes.iter().chain(&previous.routes).filter(|(_, route)| wanted.contains(&route.part));
            routes.map(|(name, _)| name.clone()).collect::<BTreeSet<_>>()
        };
        let rematched = previous.routes.iter().filter(|(name, old)| {
            parts.contains(&old.part)
                && self.routes.get(*name).is_none_or(|new| new.conditions != old.conditions)
        });
        ChangeScope {
            routes: (!parts.contains(DEFAULT_PART)).then(|| routes_of(parts)),
            ignored: routes_of(&(&self.changed_parts(previous) - parts)),
            rematched: rematched.map(|(name, _)| name.clone()).collect(),
        }
    }
}

impl OutlineCache {
    /// Creates an empty cache that parses with `executor`.
    pub fn new(executor: Executor) -> Self {
        Self { executor, ..Self::default() }
    }

    /// Returns an outline that has at least the canaries of `version` and the owners of their routes.
    pub(crate) async fn for_canaries(
        &self,
        version: &StoredVersion,
        index: &RunningIndex,
    ) -> Option<Arc<Outline>> {
        if let Some(indexed) = index.of(version).await {
            let parse = move || indexed.index.canary_excerpt().map(|excerpt| Outline::parse(&excerpt));
            if let Some(outline) = self.executor.run(parse).await? {
                return Some(Arc::new(outline));
            }
        }
        if may_have_canaries(&version.text.render()) {
            self.get_stored(version).await
        } else {
            Some(Arc::default())
        }
    }

    /// Returns the outline of `version`, or `None` if the node is shutting down.
    pub async fn get(&self, version: &Version) -> Option<Arc<Outline>> {
        self.get_or_parse(&version.sha256, || version.content.clone()).await
    }

    /// Like [`Self::get`], but renders the text only if its outline is not cached.
    pub async fn get_stored(&self, version: &StoredVersion) -> Option<Arc<Outline>> {
        self.get_or_parse(version.sha256(), || version.text.render()).await
    }

    async fn get_or_parse(&self, sha256: &str, content: impl FnOnce() -> Arc<str>) -> Option<Arc<Outline>> {
        let mut cache = self.recent.lock().await;
        let position = cache.iter().position(|(cached, _)| cached == sha256);
        let outline = match position.and_then(|position| cache.remove(position)) {
            Some((_, outline)) => outline,
            None => {
                let content = content();
                Arc::new(self.executor.run(move || Outline::parse(&content)).await?)
            }
        };
        cache.push_front((sha256.to_owned(), outline.clone()));
        cache.truncate(CACHED_OUTLINES_MAX);
        Some(outline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_login_settings_and_newly_protected_hosts_affect_logins() {
        let before = "policies: { sso: { oidc: { client_id: one, session_lifetime: 1h } } }
routes: [{ name: wiki, match: { host: a }, policies: [sso] }, { name: shop, match: { host: b }, policies: [] }]";
        for (old, new, expected) in [
            ("1h", "2h", (false, 0)),
            ("wiki", "docs", (false, 0)),
            ("one", "two", (true, 0)),
            ("[]", "[sso]", (false, 1)),
        ] {
            let change = Outline::parse(&before.replace(old, new)).login_change(&Outline::parse(before));
            assert_eq!((change.has_new_settings, change.routes_with_new_hosts.len()), expected, "{new}");
        }
    }
}
