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
    service::{Service, check_service_reference},
    subset::{self, SUBSET, Subset},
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
    }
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
        let Self { service, subset: _, steps, interval, max_error_increase, max_latency_increase } = self;
        let latency = match max_latency_increase {
            LatencyIncrease::Relative(percentage) => percentage.basis_points.to_string(),
            LatencyIncrease::Absolute(duration) => format!("{}ms", duration.as_millis()),
        };
        let interval = interval.as_millis().to_string();
        let settings = json!([stable, service, steps, interval, max_error_increase.basis_points, latency]);
        crate::sha256::sha256_hex(settings.to_string().as_bytes())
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
    if canary.service == *stable {
        field.problem(
            "the canary is the stable service itself",
            Some("name another service or subset".into()),
        );
    }
}

/// Copies `sticky` from each stable service to its canary, because a client without a cookie would switch
/// sides. A service that a route also uses directly is left as it is.
pub(super) fn inherit_sticky_sessions<'a>(
    routes: impl Iterator<Item = (&'a Action, Option<&'a Canary>)> + Clone,
    services: &mut BTreeMap<String, Service>,
) {
    let routed: HashSet<&String> = routes.clone().flat_map(|(action, _)| action.services()).collect();
    for route in routes {
        let (Action::Service(stable), Some(canary)) = route else { continue };
        let sticky = services.get(stable).and_then(|stable| stable.sticky.clone());
        if let Some(service) = services.get_mut(&canary.service).filter(|_| !routed.contains(&canary.service))
        {
            service.sticky = service.sticky.take().or(sticky);
        }
    }
}
