//! Lets the expressions on a [shared host](super::shared_hosts) precede the other rules of their own namespace.
//!
//! Such an expression has a low rank, so that a longer prefix of its namespace would take some of its requests, and bypass its
//! policies. That prefix is therefore divided: it excludes the expression, and a route with the same match and the expression's action
//! receives the rest. Together they match exactly what the prefix did, so no other namespace is affected.

use std::{
    cell::{OnceCell, RefCell},
    cmp::Reverse,
    collections::{HashMap, HashSet},
};

use gogate_config::{
    path_regex,
    spec::{ExclusionSpec, MatchSpec, RouteSpec},
};
use regex_automata::{
    Anchored,
    hybrid::dfa::{Cache, DFA},
    util::start,
};

use super::{
    denials::denying, exclusions::exclusion_of, matches::specificity_of, precedence::PathRank,
    shared_hosts::Share,
};
use crate::{
    part::{PartBuilder, Tier, names::derived_name},
    resources::{ObjectId, object::Object, routes::Route},
    status::{Feedback, Warning},
};

/// Maximum number of expressions that override one route. The size of the divided route grows with the square of that number.
const EXPRESSIONS_PER_ROUTE_MAX: usize = 16;
/// Maximum number of exclusions that overrides add to the routes of one namespace.
const EXCLUSIONS_PER_NAMESPACE_MAX: usize = 20_000;

/// The order in which the gateway would try an expression if its namespace had the host to itself. The lowest position is first.
type Position = (usize, Reverse<[usize; 3]>, usize);

/// An expression at one listener and shared host.
pub(super) struct SharedExpression {
    /// The route with the whole match of the expression.
    route: RouteSpec,
    conditions: MatchSpec,
    /// The prefixes of other namespaces that the expression leaves out, or `None` if it has no route of its own.
    exclusions: Option<Vec<ExclusionSpec>>,
    is_protected: bool,
    beginnings: Vec<String>,
    automaton: OnceCell<Option<(DFA, RefCell<Cache>)>>,
}

impl SharedExpression {
    pub fn new(route: RouteSpec, share: &Share, is_protected: bool) -> Self {
        let conditions = route.r#match.clone().unwrap_or_default();
        let beginnings = path_regex::beginnings(conditions.path_regex.as_deref().unwrap_or_default());
        let exclusions = share.conditions.as_ref().map(|own| own.not.clone());
        Self { route, conditions, exclusions, is_protected, beginnings, automaton: OnceCell::new() }
    }

    /// Returns whether a route with these `conditions` may receive a request before this earlier expression does. `is_repeated` is true
    /// if the route repeats the expression of an even earlier route, with which the gateway then tries it.
    fn is_outranked_by(&self, conditions: &MatchSpec, is_repeated: bool) -> bool {
        let [own, other] = [&self.conditions, conditions].map(PathRank::value_in);
        let loses_tie = match conditions.path_regex == self.conditions.path_regex {
            true => conditions.not.len() > self.exclusions.as_ref().map_or(0, Vec::len),
            false => is_repeated || conditions.path_regex.is_none(),
        };
        let leaves_requests =
            self.exclusions.as_ref().is_none_or(|own| own.iter().any(|item| !conditions.not.contains(item)));
        other > own || other == own && loses_tie || leaves_requests
    }

    /// Returns whether the expression matches a path that begins with `text`, or with `text` and a slash if `is_prefix`.
    fn may_match_below(&self, text: &str, is_prefix: bool) -> bool {
        self.beginnings.iter().any(|own| own.starts_with(text) || text.starts_with(own))
            && self.run_automaton(text, is_prefix).unwrap_or(true)
    }

    /// Returns `None` if the expression is too large for the automaton.
    fn run_automaton(&self, text: &str, is_prefix: bool) -> Option<bool> {
        let build = || {
            let automaton = DFA::builder()
                .syntax(path_regex::syntax())
                .build(&format!("(?:{})$", self.conditions.path_regex.as_ref()?))
                .ok()?;
            let cache = RefCell::new(automaton.create_cache());
            Some((automaton, cache))
        };
        let (automaton, cache) = self.automaton.get_or_init(build).as_ref()?;
        let cache = &mut *cache.borrow_mut();
        let mut walk = |end: Option<u8>| {
            let start = automaton.start_state(cache, &start::Config::new().anchored(Anchored::Yes)).ok()?;
            let state = text
                .bytes()
                .chain(end)
                .try_fold(start, |state, byte| automaton.next_state(cache, state, byte).ok())?;
            Some((!state.is_dead(), automaton.next_eoi_state(cache, state).ok()?.is_match()))
        };
        let (may_continue, is_match) = walk(None)?;
        Some(if is_prefix { is_match || walk(Some(b'/'))?.0 } else { may_continue })
    }
}

/// Applies the overrides, after the routes of all objects have been added. `expressions` are in the order of the document.
pub(super) fn apply(
    builder: &mut PartBuilder<'_>,
    feedback: &mut Feedback,
    expressions: &[(&Object<Route>, &SharedExpression)],
) {
    if expressions.is_empty() {
        return;
    }
    let routes = builder.owned_routes();
    let has_usual_rank = |conditions: &MatchSpec| PathRank::value_in(conditions) == PathRank::Regex.value();
    let usual = routes.iter().filter(|route| route.spec.r#match.as_ref().is_some_and(has_usual_rank));
    let usual = usual.filter_map(|route| Some((route.namespace()?, &route.spec)));
    let positions = positions_by_name(
        usual.chain(expressions.iter().map(|(owner, own)| (owner.namespace(), &own.route))),
    );
    let mut in_order = expressions.to_vec();
    in_order.sort_by_cached_key(|(_, own)| positions.get(&own.route.name));
    let mut by_place = HashMap::<_, Vec<_>>::new();
    for (owner, own) in in_order {
        // The expression of a route without host names also competes with the lower tiers.
        let tier = Tier::of(&own.conditions);
        let lowest = if owner.spec.hostnames.is_empty() { Tier::default() } else { tier };
        for tier in lowest.up_to(tier) {
            let place = (owner.namespace(), &own.route.listeners, own.conditions.host.as_ref(), tier);
            by_place.entry(place).or_default().push(own);
        }
    }
    let (mut seen_regexes, mut used_exclusions, mut warnings) =
        (HashSet::new(), HashMap::<_, usize>::new(), HashSet::new());
    let match_all = MatchSpec::default();
    for (index, route) in routes.iter().enumerate() {
        let (spec, conditions) = (&route.spec, route.spec.r#match.as_ref().unwrap_or(&match_all));
        let (listeners, host) = (&spec.listeners, conditions.host.as_ref());
        let is_repeated = conditions
            .path_regex
            .as_ref()
            .is_some_and(|regex| !seen_regexes.insert((listeners, host, regex)));
        let Some(owner) =
            route.owner.as_deref().filter(|_| PathRank::value_in(conditions) <= PathRank::Regex.value())
        else {
            continue;
        };
        let namespace = &*owner.id.name.namespace;
        let Some(candidates) = by_place.get(&(namespace, listeners, host, Tier::of(conditions))) else {
            continue;
        };
        // A prefix has no position, because it follows all expressions.
        let position = positions.get(&spec.name);
        let is_earlier =
            |own: &&SharedExpression| position.is_none() || positions.get(&own.route.name) < position;
        let earlier = candidates.iter().copied().take_while(is_earlier);
        let overriding = find_overriding(earlier, conditions, is_repeated);
        let count = overriding.len();
        let used = used_exclusions.entry(namespace).or_default();
        if count > EXPRESSIONS_PER_ROUTE_MAX || (count > 0 && *used >= EXCLUSIONS_PER_NAMESPACE_MAX) {
            warnings.insert(excess_warning(owner.id.clone()));
            if overriding.iter().any(|own| own.is_protected) {
                builder.replace_route(index, denying(spec), Vec::new());
            }
        } else if count > 0 {
            *used += count * (count + 1) / 2;
            divide(builder, index, spec, &overriding);
        }
    }
    feedback.warnings.extend(warnings);
}

fn find_overriding<'e>(
    earlier: impl Iterator<Item = &'e SharedExpression>,
    conditions: &MatchSpec,
    is_repeated: bool,
) -> Vec<&'e SharedExpression> {
    let paths = OnceCell::new();
    let overlaps = |own: &&SharedExpression| {
        let paths = paths.get_or_init(|| match &conditions.path_regex {
            Some(regex) => path_regex::beginnings(regex),
            None => vec![conditions.path_prefix.clone().unwrap_or_default()],
        });
        paths.iter().any(|path| own.may_match_below(path, conditions.path_regex.is_none()))
    };
    earlier.filter(|own| own.is_outranked_by(conditions, is_repeated)).filter(overlaps).collect()
}

/// Returns the position of each expression. `routes` have their namespaces, and are in the order of the document. A repeated expression
/// with more conditions, such as a canary, moves before its first use.
fn positions_by_name<'r>(
    routes: impl Iterator<Item = (&'r str, &'r RouteSpec)>,
) -> HashMap<&'r Option<String>, Position> {
    let (mut uses, mut positions) = (HashMap::<_, Vec<_>>::new(), HashMap::new());
    for (index, (namespace, route)) in routes.enumerate() {
        let Some(conditions) = &route.r#match else { continue };
        let specificity = specificity_of(conditions);
        let earlier =
            uses.entry((namespace, &route.listeners, &conditions.host, &conditions.path_regex)).or_default();
        let first = earlier.iter().find(|(other, _)| *other <= specificity).map(|(_, first)| *first);
        earlier.extend(first.is_none().then_some((specificity, index)));
        positions.insert(&route.name, (first.unwrap_or(index), Reverse(specificity), index));
    }
    positions
}

/// Replaces the route at `index` with one route for each expression, and a last one with its own action. Each route excludes the
/// expressions before it, and the gateway tries the route with the most exclusions first.
fn divide(builder: &mut PartBuilder<'_>, index: usize, route: &RouteSpec, expressions: &[&SharedExpression]) {
    let served_by = |own: &SharedExpression| RouteSpec {
        name: own
            .route
            .name
            .as_deref()
            .map(|name| derived_name(name, route.name.as_deref().unwrap_or_default())),
        r#match: route.r#match.clone(),
        ..own.route.clone()
    };
    let mut actions = expressions.iter().map(|own| served_by(own)).chain([route.clone()]);
    let Some(first) = actions.next() else { return };
    let mut conditions = route.r#match.clone().unwrap_or_default();
    let rest = actions.zip(expressions).map(|(action, excluded)| {
        conditions.not.push(exclusion_of(&excluded.conditions));
        RouteSpec { r#match: Some(conditions.clone()), ..action }
    });
    builder.replace_route(index, first, rest.collect());
}

fn excess_warning(object: ObjectId) -> Warning {
    let message = format!(
        "on a host that namespaces share, at most {EXPRESSIONS_PER_ROUTE_MAX} expressions of this namespace can precede one of its rules, \
         and a limited number in total; beyond that, the rule precedes the expressions, or responds with 500 if any of them has policies; \
         begin the expressions with longer paths"
    );
    Warning { object, reason: "TooManyExpressions", message }
}
