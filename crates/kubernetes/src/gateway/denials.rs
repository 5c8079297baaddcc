//! Keeps the requests of a protected rule that cannot be served from reaching a rule with less protection.
//!
//! Only the rules of the same namespace, and those that forward to its Services, can bypass the protection. If no other namespace has
//! routes for the host, one route that responds with 500 precedes these rules. Otherwise each of these rules is divided instead, into the
//! requests that it still serves and the rest, which receive 500. That takes no request from the Services of another namespace.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use gogate_config::{
    path_regex,
    spec::{ExclusionSpec, RouteSpec},
};

use super::{
    exclusions::{EXCLUSIONS_MAX, exclusion_of},
    hostnames::covering_names,
    matches::{beginning_of, overlap, specificity_of},
    precedence::PathRank,
    references::resolve,
    rules::has_policies,
};
use crate::{
    part::{PartBuilder, RouteOutcome, Tier, names::derived_name, namespaces_of, values::fixed_response},
    resources::{
        Kind, ObjectId, QualifiedName, Snapshot,
        object::{Object, Owner},
        routes::{Route, Rule},
    },
    status::{Feedback, Warning},
};

/// The labels of the pods of a Service.
type Selector = BTreeMap<String, String>;

/// The requests that a protected match might have received at one listener and host.
pub(super) struct Denial {
    /// The route that responds with 500 to all these requests.
    response: RouteSpec,
    /// The rank of the protected match.
    rank: PathRank,
    /// The path of each request begins with one of these texts.
    beginnings: Vec<String>,
    /// Whether every request whose path has one of the `beginnings` is denied.
    is_unconditional: bool,
    pub cause: DenialCause,
    pub guarded: Guarded,
    /// The Gateway or ListenerSet whose routes keep their requests.
    pub spared_parent: Option<ObjectId>,
}

/// The Services whose owners rely on a denied rule, even if they are in another namespace.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Guarded {
    /// The backends of the route's rules that have policies.
    RulesWithPolicies,
    /// The backends of all rules of the route, because a blocking rule has none of its own.
    AllRules,
    /// All Services of the host, because the route only blocks requests.
    Host,
}

/// The reason why a protected rule is not served.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum DenialCause {
    /// The rule is invalid, or its route is too large.
    Route,
    /// The route's listener is not served. If that listener worked, no other listener would receive the denied requests.
    ListenerOutage,
    /// The route's listener could not serve the route even if it worked, so the requests belong to another listener.
    UnusableListener,
    /// The listener works, but a limit keeps the route's namespace from it.
    Detached,
    /// The route's listener is not served, and a wider listener serves the route under its own host name. Only the routes that name the
    /// absent listener's host precede it there.
    WiderHost,
    /// Like `WiderHost`, but the routes that name the host would precede the route on its own listener too. Only those that are not attached
    /// to that listener's object are therefore denied.
    WiderHostBehindNamedRoutes,
}

/// Returns a route that responds with 500 to the requests of `route`.
pub(super) fn denying(route: &RouteSpec) -> RouteSpec {
    let name = route.name.as_deref().map(|name| derived_name(name, "denied"));
    RouteSpec {
        name,
        listeners: route.listeners.clone(),
        r#match: route.r#match.clone(),
        ..fixed_response(500)
    }
}

fn host_of(route: &RouteSpec) -> &str {
    route.r#match.as_ref().and_then(|own| own.host.as_deref()).unwrap_or_default()
}

impl Denial {
    pub fn new(response: RouteSpec, rank: PathRank) -> Self {
        let conditions = response.r#match.clone().unwrap_or_default();
        let regex = conditions.path_regex.as_deref();
        let texts = regex
            .filter(|regex| path_regex::is_grouped(regex))
            .and_then(|regex| path_regex::texts(regex.strip_suffix(".*")?));
        Self {
            is_unconditional: texts.is_some() && specificity_of(&conditions) == [0; 3],
            beginnings: (texts.or_else(|| regex.map(path_regex::beginnings)))
                .unwrap_or_else(|| vec![beginning_of(&conditions)]),
            response,
            rank,
            cause: DenialCause::Route,
            guarded: Guarded::RulesWithPolicies,
            spared_parent: None,
        }
    }

    /// Returns whether a route for the same or a wider host may receive some of the denied requests. `beginning` is that of the route.
    fn reaches(&self, route: &RouteSpec, beginning: &str) -> bool {
        let precedes_rule = route.r#match.as_ref().is_some_and(|own| match self.rank {
            PathRank::Exact => false,
            PathRank::Regex => own.path.is_some(),
            PathRank::Prefix(length) => {
                own.path.is_some() || own.path_prefix.as_ref().is_some_and(|own| own.len() > length)
            }
        });
        let [tier, denied_tier] = [route, &self.response].map(|own| own.r#match.as_ref().map(Tier::of));
        !(precedes_rule && tier >= denied_tier && host_of(route) == host_of(&self.response))
            && self.beginnings.iter().any(|own| overlap(own, beginning))
    }

    fn covers(&self, route: &RouteSpec, beginning: &str) -> bool {
        self.is_unconditional
            && host_of(route) == host_of(&self.response)
            && self.beginnings.iter().any(|own| beginning.starts_with(own))
    }

    fn exclusion(&self) -> Option<ExclusionSpec> {
        let conditions = self.response.r#match.as_ref()?;
        Some(ExclusionSpec { host: conditions.host.clone(), ..exclusion_of(conditions) })
    }
}

/// Applies the denials, after the routes of all objects have been added.
pub(super) fn apply(
    builder: &mut PartBuilder<'_>,
    feedback: &mut Feedback,
    denials: &[(&Object<Route>, &Denial)],
) {
    if denials.is_empty() {
        return;
    }
    let routes = builder.owned_routes();
    let is_merged = builder.settings.merge_namespaces;
    let mut namespaces = HashMap::<_, HashSet<_>>::new();
    for (namespace, route) in routes.iter().filter_map(|own| own.namespace().zip(Some(&own.spec))) {
        namespaces
            .entry((&route.listeners, host_of(route).trim_start_matches('*')))
            .or_default()
            .insert(namespace);
    }

    let mut outage_counts = HashMap::<_, usize>::new();
    for (owner, denial) in denials.iter().filter(|(_, denial)| denial.cause == DenialCause::ListenerOutage) {
        *outage_counts.entry((owner.namespace(), &denial.response.listeners)).or_default() += 1;
    }
    let mut by_place = HashMap::<_, Vec<_>>::new();
    for &(owner, denial @ Denial { response, cause, .. }) in denials {
        let is_served_on_wider_host =
            matches!(cause, DenialCause::WiderHost | DenialCause::WiderHostBehindNamedRoutes);
        let host_count = if is_served_on_wider_host { 1 } else { usize::MAX };
        let places =
            || covering_names(host_of(response)).take(host_count).map(|host| (&response.listeners, host));
        let mut neighbours = places().filter_map(|place| namespaces.get(&place)).flatten();
        builder.set_owner(owner);
        // Merged namespaces share the hosts of their listeners, but a route whose listener is absent has no part in those.
        let namespace = (!is_merged || *cause != DenialCause::Route).then(|| owner.namespace());
        let mut is_alone = || namespace.is_none_or(|own| neighbours.all(|other| *other == own));
        let denies_all_namespaces = match cause {
            DenialCause::Route => is_alone(),
            // A wildcard route cannot exclude that many denials, and would respond with 500 on all of its hosts.
            DenialCause::ListenerOutage => {
                outage_counts[&(owner.namespace(), &response.listeners)] > EXCLUSIONS_MAX || is_alone()
            }
            DenialCause::UnusableListener
            | DenialCause::Detached
            | DenialCause::WiderHost
            | DenialCause::WiderHostBehindNamedRoutes => false,
        };
        if !denies_all_namespaces || !matches!(builder.add_route(response.clone()), Ok(RouteOutcome::Added)) {
            let mut affected = BTreeSet::from([(namespace, None)]);
            // The owners of the Services rely on this protection. A mistake in the route itself must not close their routes, however.
            if !matches!(cause, DenialCause::Route | DenialCause::UnusableListener) {
                let services = guarded_services(builder.snapshot, owner, denial.guarded);
                affected.extend((denial.guarded == Guarded::Host).then_some((None, None)));
                affected.extend(services.map(|(namespace, selector)| (Some(namespace), selector)));
            }
            for (namespace, selector) in affected {
                places().for_each(|place| {
                    by_place.entry((namespace, place)).or_default().push((denial, selector));
                });
            }
        }
    }

    let mut fully_denied = BTreeSet::new();
    for (index, route) in routes.iter().enumerate().filter(|(_, own)| own.spec.respond.is_none()) {
        let place = (&route.spec.listeners, host_of(&route.spec).trim_start_matches('*'));
        let related = BTreeSet::from_iter(namespaces_of(route).map(Some).chain([None]));
        let candidates =
            related.into_iter().filter_map(|namespace| by_place.get(&(namespace, place))).flatten();
        let may_reach = |selector| {
            builder.services_of(&route.spec).any(|name| may_share_pods(builder.snapshot, name, selector))
        };
        let candidates =
            candidates.filter_map(|&(denial, selector)| selector.is_none_or(may_reach).then_some(denial));
        let mut conditions = route.spec.r#match.clone().unwrap_or_default();
        let beginning = beginning_of(&conditions);
        let reaching = candidates.filter(|denial| {
            let is_spared =
                |(owner, parent): (&Owner, &ObjectId)| has_parent(builder.snapshot, &owner.id, parent);
            denial.reaches(&route.spec, &beginning)
                && !route.owner.as_deref().zip(denial.spared_parent.as_ref()).is_some_and(is_spared)
        });
        // A denial can be filed under several of the route's namespaces.
        let mut names = HashSet::new();
        let reaching: Vec<_> =
            reaching.filter(|denial| names.insert(&denial.response.name)).take(EXCLUSIONS_MAX + 1).collect();
        if reaching.is_empty() {
            continue;
        }
        conditions.not.extend(reaching.iter().filter_map(|denial| denial.exclusion()));
        if let Some(owner) = route.owner.as_ref().filter(|_| conditions.not.len() > EXCLUSIONS_MAX) {
            fully_denied.insert(&owner.id);
        }
        let has_remainder = conditions.not.len() <= EXCLUSIONS_MAX
            && !reaching.iter().any(|denial| denial.covers(&route.spec, &beginning));
        let remainder = has_remainder.then(|| RouteSpec { r#match: Some(conditions), ..route.spec.clone() });
        builder.replace_route(index, denying(&route.spec), Vec::from_iter(remainder));
    }
    feedback.warnings.extend(fully_denied.into_iter().cloned().map(excess_warning));
}

fn has_parent(snapshot: &Snapshot, route: &ObjectId, parent: &ObjectId) -> bool {
    let object = snapshot.routes.get(&route.kind).and_then(|of_kind| of_kind.get(&route.name));
    let mut references = object.into_iter().flat_map(|own| &own.spec.parent_refs);
    references.any(|own| own.target(Kind::Gateway, &route.name.namespace).as_ref() == Some(parent))
}

/// Returns the namespace and the selector of each Service of `route` that is `guarded`.
fn guarded_services<'a>(
    snapshot: &'a Snapshot,
    route: &'a Object<Route>,
    guarded: Guarded,
) -> impl Iterator<Item = (&'a str, Option<&'a Selector>)> {
    let is_guarded = move |rule: &&Rule| guarded != Guarded::RulesWithPolicies || has_policies(route, rule);
    route.spec.rules.iter().filter(is_guarded).flat_map(|rule| &rule.backend_refs).filter_map(|backend| {
        let id = resolve(snapshot, &route.id, &backend.reference, &[Kind::Service], "InvalidKind").ok()?;
        let service = snapshot.services.get(&id.name)?;
        Some((service.namespace(), service.spec.selector.as_ref()))
    })
}

/// Returns `false` only if the Service requires another value for one of the labels of `selector`.
fn may_share_pods(snapshot: &Snapshot, service: &QualifiedName, selector: &Selector) -> bool {
    let own = snapshot.services.get(service).and_then(|service| service.spec.selector.as_ref());
    own.into_iter().flatten().all(|(label, value)| selector.get(label).is_none_or(|other| other == value))
}

fn excess_warning(object: ObjectId) -> Warning {
    let message = format!(
        "a rule responds with 500, because it would receive the requests of more than {EXCLUSIONS_MAX} rules that restrict or block \
         requests and are not served; correct the routes that have those rules"
    );
    Warning { object, reason: "Denied", message }
}
