//! Keeps the requests of a protected rule that cannot be served from reaching a rule with less protection.
//!
//! Only the rules of the same namespace, and those that forward to its Services, can bypass the protection. A rule that blocks requests
//! also guards the other namespaces of its listener. Each of these rules is divided, into the requests that it still serves and the rest,
//! which receive 500. If no other namespace has routes for the host, a rule with policies is instead replaced by one route with that status.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    rc::Rc,
    sync::Arc,
};

use gogate_config::{
    path_regex,
    spec::{ExclusionSpec, RouteSpec},
};

use super::{
    blocks::BlockedPaths,
    exclusions::{EXCLUSIONS_MAX, exclusion_of},
    hostnames::covering_names,
    matches::{beginning_of, overlap, specificity_of},
    precedence::PathRank,
    references::resolve,
    rules::{has_policies, is_block},
};
use crate::{
    part::{
        OwnedRoute, PartBuilder, RouteOutcome, Tier, names::derived_name, namespaces_of,
        values::fixed_response,
    },
    resources::{
        Kind, ObjectId, QualifiedName, Snapshot,
        object::Object,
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
    /// The host name of the listener that does not serve the rule.
    pub listener_hostname: String,
    /// The paths with their ranks, if the denial is for rules that block requests.
    pub blocked: Option<Rc<BlockedPaths>>,
}

/// The routes that a listener serves, or would serve if it worked.
type Members<'a> = HashMap<&'a ObjectId, &'a Object<Route>>;

/// The members of each listener, by the name of the gogate listener and the listener's host name.
pub(super) type ListenerMembers<'a> = HashMap<(&'a str, &'a str), Members<'a>>;

/// A denial with its context.
#[derive(Clone, Copy)]
struct Applied<'a> {
    denial: &'a Denial,
    owner: &'a Object<Route>,
    members: Option<&'a Members<'a>>,
}

/// The denials that concern the routes of a namespace, or of all, at one gogate listener and host. A denial with a selector concerns only
/// the routes that may reach those pods.
type DenialsByPlace<'a> =
    HashMap<(Option<&'a str>, (&'a Vec<String>, &'a str)), Vec<(Applied<'a>, Option<&'a Selector>)>>;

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
    /// Like `WiderHost`, but the routes that name the host would precede the route on its own listener too. Only those that are not members
    /// of that listener are therefore denied.
    WiderHostBehindNamedRoutes,
}

impl DenialCause {
    /// Returns whether the route will be served without a correction by its owner.
    pub fn is_temporary(self) -> bool {
        !matches!(self, Self::Route | Self::UnusableListener)
    }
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
            listener_hostname: String::new(),
            blocked: None,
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
}

impl Applied<'_> {
    /// Returns the requests that the denial takes from `route`, or `None` if the rules of `route` would precede the denied rule.
    fn exclusion_for(self, route: &OwnedRoute, merges_namespaces: bool) -> Option<ExclusionSpec> {
        let Self { denial, owner, members } = self;
        let member = members.zip(route.owner.as_ref()).and_then(|(all, own)| all.get(&own.id));
        let denied = denial.response.r#match.as_ref()?;
        let exclusion = match (member, &denial.blocked) {
            (Some(_), _) if denial.cause == DenialCause::WiderHostBehindNamedRoutes => return None,
            (Some(member), Some(blocked)) => {
                let conditions = route.spec.r#match.clone().unwrap_or_default();
                let host = host_of(&denial.response);
                exclusion_of(
                    &blocked.preceding(owner, (member, &conditions), host, merges_namespaces)?.to_match(),
                )
            }
            _ => exclusion_of(denied),
        };
        Some(ExclusionSpec { host: denied.host.clone(), ..exclusion })
    }
}

/// Applies the denials, after the routes of all objects have been added.
pub(super) fn apply(
    builder: &mut PartBuilder<'_>,
    feedback: &mut Feedback,
    denials: &[(&Object<Route>, &Denial)],
    members: &ListenerMembers<'_>,
) {
    let routes = builder.owned_routes();
    let by_place = assign(builder, &routes, denials, members);
    let mut warnings = BTreeMap::new();
    for (index, route) in routes.iter().enumerate().filter(|(_, own)| own.spec.respond.is_none()) {
        let mut conditions = route.spec.r#match.clone().unwrap_or_default();
        let beginning = beginning_of(&conditions);
        let (reaching, exclusions) = reaching_denials(builder, &by_place, route, &beginning);
        if reaching.is_empty() {
            continue;
        }
        conditions.not.extend(exclusions);
        let is_excessive = conditions.not.len() > EXCLUSIONS_MAX;
        if let Some(owner) = &route.owner {
            let cause = reaching.iter().find(|own| is_excessive || own.owner.id != owner.id);
            if let Some(cause) = cause.filter(|_| is_excessive || !warnings.contains_key(&owner.id)) {
                warnings.insert(&owner.id, denial_message(*cause, is_excessive));
            }
        }
        let has_remainder =
            !is_excessive && !reaching.iter().any(|own| own.denial.covers(&route.spec, &beginning));
        let remainder = has_remainder.then(|| RouteSpec { r#match: Some(conditions), ..route.spec.clone() });
        builder.replace_route(index, denying(&route.spec), Vec::from_iter(remainder));
    }
    let warning =
        |(object, message): (&ObjectId, _)| Warning { object: object.clone(), reason: "Denied", message };
    feedback.warnings.extend(warnings.into_iter().map(warning));
}

/// Adds a route for each denial that applies to all namespaces, and returns the other denials.
fn assign<'a, 'b: 'a>(
    builder: &mut PartBuilder<'b>,
    routes: &[Arc<OwnedRoute>],
    denials: &[(&'a Object<Route>, &'a Denial)],
    members: &'a ListenerMembers<'a>,
) -> DenialsByPlace<'a> {
    let mut namespaces = HashMap::<_, HashSet<_>>::new();
    for (namespace, route) in routes.iter().filter_map(|own| own.namespace().zip(Some(&own.spec))) {
        namespaces
            .entry((&route.listeners, host_of(route).trim_start_matches('*')))
            .or_default()
            .insert(namespace);
    }
    // The denials for blocks count for all namespaces, because they can reach all.
    let mut outage_counts = HashMap::<_, usize>::new();
    for (owner, denial) in denials.iter().filter(|(_, denial)| denial.cause == DenialCause::ListenerOutage) {
        let namespace = denial.blocked.is_none().then(|| owner.namespace());
        *outage_counts.entry((namespace, &denial.response.listeners)).or_default() += 1;
    }
    let mut member_namespaces = HashMap::new();
    let mut by_place = DenialsByPlace::new();
    for &(owner, denial @ Denial { response, cause, blocked, .. }) in denials {
        let is_served_on_wider_host =
            matches!(cause, DenialCause::WiderHost | DenialCause::WiderHostBehindNamedRoutes);
        let host_count = if is_served_on_wider_host { 1 } else { usize::MAX };
        let places =
            || covering_names(host_of(response)).take(host_count).map(|host| (&response.listeners, host));
        let mut neighbours = places().filter_map(|place| namespaces.get(&place)).flatten();
        builder.set_owner(owner);
        // Merged namespaces share the hosts of their listeners, but a route whose listener is absent has no part in those.
        let namespace =
            (!builder.settings.merge_namespaces || *cause != DenialCause::Route).then(|| owner.namespace());
        let mut can_replace_rule =
            || blocked.is_none() && namespace.is_none_or(|own| neighbours.all(|other| *other == own));
        let count = |namespace| outage_counts.get(&(namespace, &response.listeners)).copied().unwrap_or(0);
        let denies_all_namespaces = match cause {
            DenialCause::Route => can_replace_rule(),
            // A wildcard route cannot exclude that many denials, and would respond with 500 on all of its hosts.
            DenialCause::ListenerOutage => {
                count(namespace) + count(None) > EXCLUSIONS_MAX || can_replace_rule()
            }
            DenialCause::UnusableListener
            | DenialCause::Detached
            | DenialCause::WiderHost
            | DenialCause::WiderHostBehindNamedRoutes => false,
        };
        if denies_all_namespaces && matches!(builder.add_route(response.clone()), Ok(RouteOutcome::Added)) {
            continue;
        }
        let listener = (response.listeners.first().map_or("", String::as_str), &*denial.listener_hostname);
        let applied = Applied { denial, owner, members: members.get(&listener) };
        let mut affected = BTreeSet::from([(namespace, None)]);
        // Other teams rely on this protection. A mistake in the route itself must not close their routes, however.
        if cause.is_temporary() {
            let services = guarded_services(builder.snapshot, owner, blocked.is_some());
            affected.extend(services.map(|(namespace, selector)| (Some(namespace), selector)));
            // At a limit, the redirects and mistakes of one namespace must not divide the routes of all others.
            let is_deliberate = *cause != DenialCause::Detached || owner.spec.rules.iter().any(is_block);
            if let Some(members) = applied.members.filter(|_| blocked.is_some() && is_deliberate) {
                let others = member_namespaces
                    .entry(listener)
                    .or_insert_with(|| BTreeSet::from_iter(members.values().map(|own| own.namespace())));
                affected.extend(others.iter().map(|namespace| (Some(*namespace), None)));
            }
        }
        for (namespace, selector) in affected {
            places()
                .for_each(|place| by_place.entry((namespace, place)).or_default().push((applied, selector)));
        }
    }
    by_place
}

/// Returns the denials that take requests from `route`, and an exclusion for each. The search ends beyond the limit of exclusions.
fn reaching_denials<'a>(
    builder: &PartBuilder<'_>,
    by_place: &DenialsByPlace<'a>,
    route: &'a OwnedRoute,
    beginning: &str,
) -> (Vec<Applied<'a>>, Vec<ExclusionSpec>) {
    let place = (&route.spec.listeners, host_of(&route.spec).trim_start_matches('*'));
    let related = BTreeSet::from_iter(namespaces_of(route).map(Some).chain([None]));
    let may_reach = |selector| {
        builder.services_of(&route.spec).any(|name| may_share_pods(builder.snapshot, name, selector))
    };
    // A denial can be filed under several of the route's namespaces.
    let mut names = HashSet::new();
    (related.into_iter().filter_map(|namespace| by_place.get(&(namespace, place))).flatten())
        .filter(|(own, selector)| {
            selector.is_none_or(may_reach) && own.denial.reaches(&route.spec, beginning)
        })
        .filter(|(own, _)| names.insert(&own.denial.response.name))
        .filter_map(|(own, _)| Some((*own, own.exclusion_for(route, builder.settings.merge_namespaces)?)))
        .take(EXCLUSIONS_MAX + 1)
        .unzip()
}

/// Returns the namespace and the selector of each Service that the rules of `route` with policies guard. A rule that blocks requests has no
/// backends of its own, and guards those of all rules.
fn guarded_services<'a>(
    snapshot: &'a Snapshot,
    route: &'a Object<Route>,
    is_for_block: bool,
) -> impl Iterator<Item = (&'a str, Option<&'a Selector>)> {
    let is_guarded = move |rule: &&Rule| is_for_block || has_policies(route, rule);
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

fn denial_message(Applied { denial, owner, .. }: Applied<'_>, is_excessive: bool) -> String {
    if is_excessive {
        return format!(
            "a rule responds with 500, because it would receive the requests of more than {EXCLUSIONS_MAX} rules that restrict or block \
             requests and are not served; see the status of those routes, such as {}",
            owner.id
        );
    }
    let host = Some(host_of(&denial.response)).filter(|host| !host.is_empty()).unwrap_or("any host");
    format!(
        "some requests for {host} receive 500, because {} restricts or blocks them and is not served; see the status of that route and \
         of its listeners",
        owner.id
    )
}
