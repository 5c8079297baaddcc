//! Weighted splits, which distribute the requests of a route or the connections of a listener.

use std::{collections::BTreeMap, fmt};

use super::{
    super::{
        field::{Field, Section},
        kind::{List, NAME, NestedSection, integer_range, list, nested_section},
        table::{Table, open, section},
    },
    service::{Service, check_service_reference},
    subset::{SUBSET, Subset, SubsetSpec},
};

section! {
    /// One item of a route's traffic split, as written in the gateway document.
    pub(crate) struct ShareKeys => ShareSpec {
        /// The name of the service.
        service: Option<String> = open(NAME),
        /// Responds with this error status instead of forwarding to a service.
        status: Option<u16> = open(integer_range(400, 599)),
        /// Uses only the registered instances that match this subset.
        subset: Option<Subset> as Option<SubsetSpec> = open(SUBSET),
        /// The service's share of the requests, relative to the other weights.
        weight: u32 = open(integer_range(0, WEIGHT_MAX)).required(WEIGHT_HINT),
        /// Names of policies with `request_headers` or `response_headers` that apply only to this share.
        policies: Vec<String> = open(list("names of policies", NAME).unique()).or_empty(),
    }
}

section! {
    /// A service and its share of a listener's connections.
    pub struct StreamShare => StreamShareSpec {
        /// The name of the service. If it is omitted, the connections of this share are closed.
        service: Option<String> = open(NAME),
        /// The service's share of the connections, relative to the other weights.
        weight: u32 = open(integer_range(0, WEIGHT_MAX)).required(WEIGHT_HINT),
    }
}

const WEIGHT_MAX: u64 = 1_000_000;
const WEIGHT_HINT: &str = "add weight: with a whole number, the same for equal shares";
const SPLIT_SERVICES_MAX: usize = 64;
/// Maximum length of a split's round-robin cycle, which is the sum of the weights divided by their greatest
/// common divisor.
const SPLIT_CYCLE_LENGTH_MAX: u64 = 10_000;

/// One share of a route's requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    /// The destination of the requests.
    pub target: ShareTarget,
    /// The filter on the service's registered instances.
    pub subset: Option<Subset>,
    /// The size of the share, relative to the other weights.
    pub weight: u32,
    /// The names of the policies that edit headers for this share.
    pub policies: Vec<String>,
}

/// The destination of one share of a route's requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShareTarget {
    /// The requests are forwarded to the named service.
    Service(String),
    /// The gateway responds with this error status.
    Status(u16),
}

impl fmt::Display for ShareTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(service) => f.write_str(service),
            Self::Status(status) => write!(f, "(status {status})"),
        }
    }
}

impl Share {
    /// Returns the name of the service, or `None` if the share has a fixed status.
    #[must_use]
    pub fn service(&self) -> Option<&String> {
        match &self.target {
            ShareTarget::Service(service) => Some(service),
            ShareTarget::Status(_) => None,
        }
    }
}

pub(super) const fn split_list<S: Table>() -> List<NestedSection<S, S>> {
    list("services with weights", nested_section()).not_empty(
        "the list is empty",
        "write [{ service: NAME, weight: 95 }, { service: OTHER, weight: 5 }]",
    )
}

/// Parses the `split` of a route.
pub(super) fn parse_traffic_split(
    field: &Field<'_>,
    declared: &BTreeMap<String, Service>,
) -> Option<Vec<Share>> {
    parse_split(field, |keys: ShareKeys, section| {
        let target = match (section.get("service"), section.get("status")) {
            (Some(field), None) => {
                ShareTarget::Service(check_service_reference(field, keys.service?, declared)?)
            }
            (_, Some(_)) => {
                for key in
                    ["service", "subset", "policies"].into_iter().filter(|key| section.get(key).is_some())
                {
                    let problem = format!("`{key}` and `status` cannot both be set");
                    section.field.problem(problem, Some("keep one of them".into()));
                }
                ShareTarget::Status(keys.status?)
            }
            (None, None) => {
                let suggestion = "add service: with the name of one under `services`";
                section.field.problem("`service` is missing", Some(suggestion.into()));
                return None;
            }
        };
        Some((
            keys.weight,
            Share { target, subset: keys.subset, weight: keys.weight, policies: keys.policies },
        ))
    })
}

/// Parses the `split` of a listener or of one of its server names. Returns an empty list if the key is absent or invalid.
pub(super) fn parse_stream_split(
    section: &Section<'_>,
    declared: &BTreeMap<String, Service>,
) -> Vec<StreamShare> {
    let Some(field) = section.get("split") else { return Vec::new() };
    if section.get("service").is_some() {
        section.field.problem("`service` and `split` cannot both be set", Some("keep one of them".into()));
    }
    let shares = parse_split(field, |share: StreamShare, section| {
        if let Some(field) = section.get("service") {
            check_service_reference(field, share.service.clone()?, declared)?;
        }
        Some((share.weight, share))
    });
    shares.unwrap_or_default()
}

/// Parses a weighted list. `validate` returns the weight and the value of each item.
fn parse_split<S: Table, T>(
    field: &Field<'_>,
    validate: impl Fn(S, &Section<'_>) -> Option<(u32, T)>,
) -> Option<Vec<T>> {
    let before = field.report.len();
    let items = split_list::<S>().items(field)?;
    if items.len() > SPLIT_SERVICES_MAX {
        field.problem(format!("{} services are more than {SPLIT_SERVICES_MAX}", items.len()), None);
        return None;
    }
    let sections = items.iter().filter_map(|item| item.section(S::keys()));
    let (weights, shares): (Vec<u32>, Vec<T>) =
        sections.filter_map(|section| validate(S::read(&section)?, &section)).unzip();
    if field.report.len() == before {
        check_weights(field, &weights);
    }
    (field.report.len() == before).then_some(shares)
}

fn check_weights(field: &Field<'_>, weights: &[u32]) {
    let divisor = weights.iter().fold(0, |divisor, weight| greatest_common_divisor(divisor, *weight));
    let sum: u64 = weights.iter().map(|weight| u64::from(*weight)).sum();
    if divisor == 0 {
        let problem = "every weight is 0, so no request could be sent";
        field.problem(problem, Some("give one of them a weight".into()));
    } else if sum / u64::from(divisor) > SPLIT_CYCLE_LENGTH_MAX {
        field.problem(
            format!(
                "these weights repeat only after {} requests, more than {SPLIT_CYCLE_LENGTH_MAX}",
                sum / u64::from(divisor)
            ),
            Some("use weights with smaller numbers, such as percents".into()),
        );
    }
}

fn greatest_common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}
