//! The `canary` key of a route, which shifts requests to a new service step by step.

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use serde_json::json;

use super::{
    super::{
        field::{Field, Section, parse_duration},
        kind::{DAY, NAME, duration_range, fn_parser, scalar_schema},
        problem::shown,
        table::{open, section},
    },
    action::Action,
    ownership::owning_part_name,
    service::{Service, check_service_reference},
    subset::{self, SUBSET, Subset, declared_name},
};

section! {
    /// A service that receives a growing share of a route's requests while the cluster compares it with the
    /// route's stable service.
    pub struct Canary => CanarySpec {
        /// The new service.
        service: String = open(NAME).required("add service: with the name of one under `services`"),
        /// Uses only the registered instances that match this subset.
        subset: Option<Subset> as Option<subset::SubsetSpec> = open(SUBSET),
        /// The increasing percentages of requests that the canary receives before it is promoted.
        steps: Vec<u32> = open(fn_parser(parse_steps, || json!({ "type": "array", "minItems": 1, "items": { "type": "integer", "minimum": 1, "maximum": 100 } }))).required("add steps: [5, 25, 50]"),
        /// The minimum duration of each step.
        interval: Duration = open(duration_range(Duration::from_secs(1), DAY)).or("2m"),
        /// The percentage points by which the canary's share of 5xx responses may exceed the stable service's.
        max_error_increase: Percentage as Option<String> = open(fn_parser(parse_error_increase, scalar_schema)).or("1%"),
        /// How much the canary's mean latency may exceed the stable service's, as a percentage or a duration.
        max_latency_increase: LatencyIncrease as Option<String> = open(fn_parser(parse_latency_increase, scalar_schema)).or("50%"),
        /// The maximum duration of each step. A canary that cannot be judged in this time fails. By default, it waits.
        deadline: Option<Duration> = open(duration_range(Duration::from_secs(1), 7 * DAY)),
    }
}

/// No name of a subset contains this text, because `@` is percent-encoded there.
const LAST_GOOD_MARK: &str = "[promoted@";

/// Returns whether a service's name is a result of [`Canary::last_good_service`].
#[must_use]
pub fn is_last_good_service(name: &str) -> bool {
    name.contains(LAST_GOOD_MARK)
}

/// A percentage with a resolution of 0.01 %.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Percentage {
    basis_points: u32,
}

/// The amount by which a canary may be slower than the stable service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LatencyIncrease {
    /// A percentage of the stable service's latency.
    Relative(Percentage),
    /// A fixed duration.
    Absolute(Duration),
}

impl Percentage {
    /// Returns the percentage as a fraction, where 1 is 100 %.
    #[must_use]
    pub fn fraction(self) -> f64 {
        f64::from(self.basis_points) / 1e4
    }

    fn parse(text: &str, max: f64) -> Option<Self> {
        let percent: f64 = text.strip_suffix('%').unwrap_or(text).trim().parse().ok()?;
        (0.0..=max).contains(&percent).then(|| Self { basis_points: (percent * 100.0).round() as u32 })
    }
}

impl Canary {
    /// Returns a hash of the canary's settings and its `stable` service. The cluster stores the hash with the
    /// canary's progress, so a change of this function would restart all canaries.
    #[must_use]
    pub fn fingerprint(&self, stable: &str) -> String {
        let Self {
            service,
            subset: _,
            steps,
            interval,
            max_error_increase,
            max_latency_increase,
            deadline: _,
        } = self;
        let latency = match max_latency_increase {
            LatencyIncrease::Relative(percentage) => percentage.basis_points.to_string(),
            LatencyIncrease::Absolute(duration) => format!("{}ms", duration.as_millis()),
        };
        let interval = interval.as_millis().to_string();
        let settings = json!([stable, service, steps, interval, max_error_increase.basis_points, latency]);
        crate::sha256::sha256_hex(settings.to_string().as_bytes())
    }

    /// Returns the name of the generated service that replaces `stable` once a release has been promoted, such as
    /// `shop[promoted@shop:version=1]`. The cluster supplies that service with the endpoints and the settings of the
    /// last good release.
    #[must_use]
    pub fn last_good_service(&self, stable: &str) -> String {
        format!(
            "{}{LAST_GOOD_MARK}{}]",
            declared_name(&self.service),
            stable.replace('[', ":").replace(']', "")
        )
    }
}

fn parse_steps(field: &Field<'_>) -> Option<Vec<u32>> {
    let items = field.list("percentages")?;
    let steps = items.iter().map(|item| u32::try_from(item.integer(1, 100)?).ok());
    let mut steps: Vec<u32> = steps.collect::<Option<_>>()?;
    let is_increasing = steps.is_sorted_by(|earlier, later| earlier < later);
    // A step of 100 % is the promotion, because the stable service has no requests to compare with then.
    steps.retain(|percent| *percent < 100);
    if steps.is_empty() || !is_increasing {
        field.problem("the steps must increase, and begin below 100", Some("write [5, 25, 50]".into()));
        return None;
    }
    Some(steps)
}

fn parse_error_increase(field: &Field<'_>) -> Option<Percentage> {
    parse_scalar(field, "a percentage from 0% to 100%", |text| Percentage::parse(text, 100.0))
}

fn parse_latency_increase(field: &Field<'_>) -> Option<LatencyIncrease> {
    parse_scalar(field, "a percentage such as 50% or a duration such as 100ms", |text| {
        let relative = Percentage::parse(text, 100_000.0).map(LatencyIncrease::Relative);
        relative.or_else(|| parse_duration(text).ok().map(LatencyIncrease::Absolute))
    })
}

fn parse_scalar<T>(field: &Field<'_>, expected: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
    let text = field.scalar_as(expected)?;
    let parsed = parse(text);
    if parsed.is_none() {
        field.problem(format!("`{}` is not {expected}", shown(text)), None);
    }
    parsed
}

/// Checks the canary against its route's action, and points it to the generated service of its subset.
pub(super) fn resolve_canary(
    canary: &mut Canary,
    action: &Action,
    route: &Section<'_>,
    declared: &BTreeMap<String, Service>,
    subsets: &mut subset::SubsetCollector,
) {
    let Some(field) = route.get("canary") else { return };
    let Action::Service(stable) = action else {
        let suggestion = "name the stable service in the route's `service`".into();
        return field.problem("`canary` requires `service`", Some(suggestion));
    };
    if let Some(name) = field.child("service") {
        check_service_reference(&name, canary.service.clone(), declared);
    }
    if let Some(subset) = &canary.subset {
        subsets.add(&mut canary.service, subset, field);
    }
    if let Some(deadline) =
        field.child("deadline").filter(|_| canary.deadline.is_some_and(|time| time <= canary.interval))
    {
        deadline.problem(
            "no step could pass, because `deadline` is not longer than `interval`",
            Some("increase it".into()),
        );
    }
    if canary.service == *stable {
        field.problem(
            "the canary is the stable service itself",
            Some("name another service or subset".into()),
        );
    }
}

/// Completes the services of the canaries among `routes`, and generates the services for their last good releases.
pub(super) fn add_canary_services<'a>(
    top: &Section<'_>,
    routes: impl Iterator<Item = (&'a Action, Option<&'a Canary>)> + Clone,
    services: &mut BTreeMap<String, Service>,
) {
    let mut canaries = routes
        .clone()
        .filter_map(|route| match route {
            (Action::Service(stable), Some(canary)) => Some((stable, canary)),
            _ => None,
        })
        .peekable();
    if canaries.peek().is_none() {
        return;
    }
    let routed: HashSet<&String> = routes.flat_map(|(action, _)| action.services()).collect();
    let part_of =
        |service: &str| Some(owning_part_name(&top.get("services")?.child_exact(declared_name(service))?));
    for (stable, canary) in canaries.clone() {
        // A client without a cookie would switch sides. One team's canary must not add cookies to another team's routes.
        let Some(sticky) = services.get(stable).and_then(|stable| stable.sticky.clone()) else { continue };
        let may_inherit = !routed.contains(&canary.service) || part_of(stable) == part_of(&canary.service);
        if let Some(service) = services.get_mut(&canary.service).filter(|_| may_inherit) {
            service.sticky.get_or_insert(sticky);
        }
    }
    for (stable, canary) in canaries {
        let settings = services.get(&canary.service).cloned().unwrap_or_default();
        services.entry(canary.last_good_service(stable)).or_insert_with(|| last_good_settings(settings));
    }
}

/// Returns the settings of a canary's service without those that select its endpoints.
#[doc(hidden)]
#[must_use]
pub fn last_good_settings(canary: Service) -> Service {
    Service { subset: Some(Subset::empty()), endpoints: Vec::new(), discover: None, ..canary }
}
