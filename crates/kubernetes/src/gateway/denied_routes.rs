//! Applies the [denials](super::denials) to the routes that would otherwise receive their requests.
//!
//! Only the rules of the same namespace, and those that forward to its Services, can bypass the protection. A rule that blocks requests
//! also guards the other namespaces of its listener. Each of these rules is divided, into the requests that it still serves and the rest,
//! which receive 500. If no other namespace has routes for the host, a rule with policies is instead replaced by one route with that status.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    rc::Rc,
    sync::Arc,
};

use gogate_config::spec::{ExclusionSpec, MatchSpec, RouteSpec};

use super::{
    blocks::{BlockedPaths, Rival},
    denials::{Denial, DenialCause, denying, host_of, listener_of},
    exclusions::{EXCLUSIONS_MAX, exclusion_of},
    hostnames::{covering_names, covers, is_wildcard},
    matches::beginning_of,
    path_sets::LiteralPath,
    precedence::PathRank,
    references::resolve,
    rules::{has_policies, is_block},
};
use crate::{
    part::{OwnedRoute, PartBuilder, RouteOutcome, namespaces_of},
    resources::{
        Kind, ObjectId, QualifiedName, Snapshot,
        object::Object,
        routes::{Route, Rule},
    },
    status::{Feedback, Warning},
};

/// The labels of the pods of a Service.
type Selector = BTreeMap<String, String>;

/// The routes that a listener serves, or would serve if it worked.
type Members<'a> = BTreeMap<&'a ObjectId, &'a Object<Route>>;

/// The members of each listener, by the name of the gogate listener and the listener's host name.
pub(super) type ListenerMembers<'a> = HashMap<(&'a str, &'a str), Members<'a>>;

/// A denial with the other routes of its listener.
struct Applied<'a> {
    denial: &'a Denial,
    owner: &'a Object<Route>,
    members: Option<&'a Members<'a>>,
    rivals: Vec<Rival<'a>>,
}

/// The routes of one gogate listener that a denial concerns.
#[derive(PartialEq, Eq, Hash)]
struct Place<'a> {
    listener: &'a str,
    /// Is `None` for the routes of all namespaces.
    namespace: Option<&'a str>,
    hosts: Hosts<'a>,
}

/// Selects the routes whose host equals a name, or lies below a wildcard. Wildcards lack their asterisk, as in [`covering_names`].
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Hosts<'a> {
    Equal(&'a str),
    Below(&'a str),
}

/// A denial with a selector concerns only the routes that may reach those pods.
type DenialsByPlace<'a> = HashMap<Place<'a>, Vec<(Rc<Applied<'a>>, Option<&'a Selector>)>>;

impl<'a> Applied<'a> {
    fn new(
        builder: &PartBuilder<'_>,
        owner: &'a Object<Route>,
        denial: &'a Denial,
        members: &'a ListenerMembers<'a>,
    ) -> Self {
        let members = members.get(&(listener_of(&denial.response), &*denial.listener_hostname));
        let rivals = denial.blocked.as_ref().map(|paths| {
            let hosts = (&*denial.listener_hostname, host_of(&denial.response));
            paths.rivals(builder, owner, members.into_iter().flat_map(BTreeMap::values).copied(), hosts)
        });
        Self { denial, owner, members, rivals: rivals.unwrap_or_default() }
    }

    /// Returns the denied requests without those of the rivals that `counts` accepts, or `None` if there are none `within` a path.
    fn conditions(
        &self,
        counts: impl Fn(&&Rival<'a>) -> bool,
        within: Option<&LiteralPath>,
    ) -> Option<MatchSpec> {
        let mut conditions = self.denial.response.r#match.clone()?;
        if let Some(blocked) = &self.denial.blocked {
            let rivals = Vec::from_iter(self.rivals.iter().filter(counts));
            conditions.path_regex = Some(blocked.without(&rivals, within)?.regex());
        }
        Some(conditions)
    }

    /// Returns the requests that the denial takes from `route`. The route keeps those that a working listener would give to the same
    /// object, or would forward unchanged to the same ports without any policy.
    fn exclusion(&self, builder: &PartBuilder<'_>, route: &OwnedRoute) -> Option<ExclusionSpec> {
        let keeps_path = !builder.rewrites_path(&route.spec);
        let counts = |rival: &&Rival<'_>| {
            route.owner.as_ref().is_some_and(|owner| owner.id == rival.route.id)
                || keeps_path
                    && builder.sources_of(&route.spec).all(|source| rival.open_ports.contains(source))
        };
        let conditions =
            self.conditions(counts, route.spec.r#match.as_ref().and_then(LiteralPath::of).as_ref())?;
        Some(ExclusionSpec { host: conditions.host.clone(), ..exclusion_of(&conditions) })
    }

    /// Returns whether the denial leaves `route` alone, although it concerns the routes for `hosts`.
    fn spares(&self, route: &OwnedRoute, hosts: Hosts<'_>, all_members: &ListenerMembers<'_>) -> bool {
        let Self { denial, members, .. } = self;
        let member = members.zip(route.owner.as_ref()).and_then(|(all, own)| all.get(&own.id));
        match hosts {
            Hosts::Equal(_) => member.is_some_and(|member| {
                denial.cause == DenialCause::WiderHostBehindNamedRoutes
                    || self.follows_expression(member, &route.spec)
            }),
            // A member that names a narrower host would precede the denied rule, and a narrower listener keeps its hosts.
            Hosts::Below(_) => {
                member.is_some() || has_narrower_listener(all_members, &denial.listener_hostname, &route.spec)
            }
        }
    }

    /// Returns whether `route` has an expression that would precede all blocked paths. That is certain only for prefixes, and only if
    /// `member` names the host and no other namespace has an older route.
    fn follows_expression(&self, member: &Object<Route>, route: &RouteSpec) -> bool {
        let is_older_neighbour = |other: &&Object<Route>| {
            other.namespace() != member.namespace() && other.seniority() < member.seniority()
        };
        route
            .r#match
            .as_ref()
            .is_some_and(|own| own.path_regex.is_some() && PathRank::value_in(own) >= PathRank::Regex.value())
            && self.denial.blocked.as_ref().is_some_and(BlockedPaths::has_only_prefixes)
            && member.spec.hostnames.iter().any(|name| name == host_of(&self.denial.response))
            && !self.members.into_iter().flat_map(BTreeMap::values).any(is_older_neighbour)
    }
}

/// Returns whether the host of `route` belongs to a listener below the one for `hostname`.
fn has_narrower_listener(members: &ListenerMembers<'_>, hostname: &str, route: &RouteSpec) -> bool {
    let mut names = covering_names(host_of(route))
        .map(|name| if name.starts_with('.') { format!("*{name}") } else { name.to_owned() });
    names.any(|name| {
        name != hostname && covers(hostname, &name) && members.contains_key(&(listener_of(route), &*name))
    })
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
        let (reaching, exclusions) = reaching_denials(builder, &by_place, members, route, &beginning);
        if reaching.is_empty() {
            continue;
        }
        conditions.not.extend(exclusions);
        let is_excessive = conditions.not.len() > EXCLUSIONS_MAX;
        if let Some(owner) = &route.owner {
            let cause = reaching.iter().find(|own| is_excessive || own.owner.id != owner.id);
            if let Some(cause) = cause.filter(|_| is_excessive || !warnings.contains_key(&owner.id)) {
                warnings.insert(&owner.id, denial_message(cause, is_excessive));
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

/// Adds a route for each denial that applies to all namespaces, and returns the denials that divide routes instead.
fn assign<'a, 'b: 'a>(
    builder: &mut PartBuilder<'b>,
    routes: &[Arc<OwnedRoute>],
    denials: &[(&'a Object<Route>, &'a Denial)],
    members: &'a ListenerMembers<'a>,
) -> DenialsByPlace<'a> {
    let mut namespaces = HashMap::<_, HashSet<_>>::new();
    for (namespace, route) in routes.iter().filter_map(|own| own.namespace().zip(Some(&own.spec))) {
        namespaces
            .entry((listener_of(route), host_of(route).trim_start_matches('*')))
            .or_default()
            .insert(namespace);
    }
    let served: HashSet<_> =
        routes.iter().filter_map(|own| Some((listener_of(&own.spec), &own.owner.as_ref()?.id))).collect();
    let mut outage_counts = HashMap::<_, usize>::new();
    for (owner, denial) in denials.iter().filter(|(_, denial)| denial.cause == DenialCause::ListenerOutage) {
        let own = denial.blocked.is_none().then_some(Some(owner.namespace()));
        for namespace in own.into_iter().chain([None]) {
            *outage_counts.entry((namespace, listener_of(&denial.response))).or_default() += 1;
        }
    }
    let mut by_place = DenialsByPlace::new();
    for &(owner, denial @ Denial { response, cause, blocked, .. }) in denials {
        let applied = Rc::new(Applied::new(builder, owner, denial, members));
        let (listener, host) = (listener_of(response), host_of(response));
        // Merged namespaces share the hosts of their listeners, but a route whose listener is absent has no part in those.
        let namespace =
            (!builder.settings.merge_namespaces || *cause != DenialCause::Route).then(|| owner.namespace());
        let mut neighbours =
            covering_names(host).filter_map(|name| namespaces.get(&(listener, name))).flatten();
        let mut can_replace_rule =
            || blocked.is_none() && namespace.is_none_or(|own| neighbours.all(|other| *other == own));
        let denies_all_namespaces = match cause {
            DenialCause::Route => can_replace_rule(),
            // A wildcard route cannot exclude that many denials, and would respond with 500 on all of its hosts. A block can reach the
            // routes of any namespace, so all denials count for it.
            DenialCause::ListenerOutage => {
                outage_counts[&(namespace.filter(|_| blocked.is_none()), listener)] > EXCLUSIONS_MAX
                    || can_replace_rule()
            }
            DenialCause::UnusableListener
            | DenialCause::Detached
            | DenialCause::WiderHost
            | DenialCause::WiderHostBehindNamedRoutes => false,
        };
        builder.set_owner(owner);
        // A rival that is served receives its own requests.
        let is_served = |rival: &&Rival<'_>| served.contains(&(listener, &rival.route.id));
        let is_added = denies_all_namespaces
            && applied.conditions(is_served, None).is_some_and(|conditions| {
                let route = RouteSpec { r#match: Some(conditions), ..response.clone() };
                matches!(builder.add_route(route), Ok(RouteOutcome::Added))
            });
        let equal_count = match cause {
            _ if is_added => 0,
            DenialCause::WiderHost | DenialCause::WiderHostBehindNamedRoutes => 1,
            _ => usize::MAX,
        };
        let has_hosts_below = is_wildcard(host)
            && matches!(cause, DenialCause::ListenerOutage | DenialCause::WiderHostBehindNamedRoutes);
        let below = has_hosts_below.then(|| Hosts::Below(host.trim_start_matches('*')));
        let all_hosts = Vec::from_iter(covering_names(host).take(equal_count).map(Hosts::Equal).chain(below));
        for (namespace, selector) in
            other_teams(builder.snapshot, &applied).into_iter().chain([(namespace, None)])
        {
            for &hosts in &all_hosts {
                let place = Place { listener, namespace, hosts };
                by_place.entry(place).or_default().push((Rc::clone(&applied), selector));
            }
        }
    }
    by_place
}

/// Returns the namespaces that rely on a denied rule of another team. A mistake in the route itself must not close their routes, however.
fn other_teams<'a>(
    snapshot: &'a Snapshot,
    &Applied { denial, owner, members, .. }: &Applied<'a>,
) -> BTreeSet<(Option<&'a str>, Option<&'a Selector>)> {
    if !denial.cause.is_temporary() {
        return BTreeSet::new();
    }
    // At a limit, the redirects and mistakes of one namespace must not divide the routes of all others.
    let is_deliberate = denial.cause != DenialCause::Detached || owner.spec.rules.iter().any(is_block);
    let members = members.filter(|_| denial.blocked.is_some() && is_deliberate).into_iter().flatten();
    (guarded_services(snapshot, owner, denial.blocked.is_some()))
        .chain(members.map(|(_, route)| (route.namespace(), None)))
        .map(|(namespace, selector)| (Some(namespace), selector))
        .collect()
}

/// Returns the denials that take requests from `route`, and an exclusion for each. The search ends beyond the limit of exclusions.
fn reaching_denials<'s, 'a>(
    builder: &PartBuilder<'_>,
    by_place: &'s DenialsByPlace<'a>,
    members: &ListenerMembers<'_>,
    route: &'a OwnedRoute,
    beginning: &str,
) -> (Vec<&'s Applied<'a>>, Vec<ExclusionSpec>) {
    let (listener, related) =
        (listener_of(&route.spec), BTreeSet::from_iter(namespaces_of(route).map(Some).chain([None])));
    let may_reach = |selector| {
        builder.sources_of(&route.spec).any(|own| may_share_pods(builder.snapshot, &own.service, selector))
    };
    let all_hosts = (covering_names(host_of(&route.spec)).enumerate())
        .map(|(index, name)| if index == 0 { Hosts::Equal(name) } else { Hosts::Below(name) });
    let candidates = all_hosts.flat_map(|hosts| {
        let places = related.iter().map(move |&namespace| Place { listener, namespace, hosts });
        places
            .filter_map(|place| by_place.get(&place))
            .flatten()
            .map(move |(own, selector)| (&**own, selector, hosts))
    });
    // A denial can be filed under several of the route's namespaces.
    let mut names = HashSet::new();
    candidates
        .filter(|(own, selector, hosts)| {
            selector.is_none_or(may_reach)
                && own.denial.reaches(&route.spec, beginning)
                && !own.spares(route, *hosts, members)
                && names.insert(&own.denial.response.name)
        })
        .filter_map(|(own, ..)| Some((own, own.exclusion(builder, route)?)))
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

fn denial_message(Applied { denial, owner, .. }: &Applied<'_>, is_excessive: bool) -> String {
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
