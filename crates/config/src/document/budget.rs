//! The `budgets` section, which defines rate limits and concurrency limits.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use http::HeaderName;
use serde_json::{Value, json};

use super::{
    super::{
        field::{Field, Section, format_duration},
        key::Key,
        kind::{BOOLEAN, DAY, NAME, duration_range, fn_parser, integer_range, keywords},
        problem::shown,
        table::{Table, open, section},
    },
    ownership::OWNER_NAME_PARSER,
    values::{parse_header_name, report_undeclared_name},
};
use crate::collect::CollectBTree;

section! {
    /// The settings of a rate or concurrency limit, as written under `budgets` in the gateway document.
    pub(crate) struct BudgetKeys: Default => BudgetSpec {
        /// The number of requests allowed in each `per` period.
        rate: Option<u64> = open(integer_range(1, 1_000_000_000)),
        /// Maximum number of concurrent requests, instead of a rate.
        in_flight: Option<u64> = open(integer_range(1, 10_000_000)),
        /// The time in which `rate` requests are allowed.
        per: Duration = open(duration_range(Duration::from_millis(1), DAY)).or("1s"),
        /// Maximum burst of requests after an idle period; by default equal to `rate`.
        burst: Option<u64> = open(integer_range(1, 1_000_000_000)),
        /// The attribute by which requests are grouped; each group has its own limit.
        key: BudgetKey as Option<String> = open(fn_parser(parse_budget_key, budget_key_schema)).or("global"),
        /// Whether the limit applies to the whole cluster or to each node.
        scope: BudgetScope as Option<String> = open(keywords(&[("cluster", BudgetScope::Cluster), ("node", BudgetScope::Node)])).or("cluster"),
        /// How a node behaves while it is partitioned from the cluster.
        on_partition: OnPartition as Option<String> = open(keywords(&PARTITION_BEHAVIOR_NAMES)).or("floor"),
        /// If `false`, requests over the limit are counted but not rejected.
        enforce: bool = open(BOOLEAN).or("true"),
        /// The name of the team's part of the document that owns this limit; `default` if omitted.
        part: () as Option<String> = open(OWNER_NAME_PARSER).or_empty(),
    }
}

section! {
    /// A reference to a rate or concurrency limit that is declared under `budgets`.
    pub(crate) struct BudgetRef => BudgetRefSpec {
        /// The name of a rate or concurrency limit under `budgets`.
        budget: String = open(NAME).required("add budget: with the name of one under `budgets`"),
    }
}

/// The keys of a budget that `rate_limit` accepts in place of `budget`.
pub(crate) const RATE_KEYS: [&str; 7] = ["rate", "per", "burst", "key", "scope", "on_partition", "enforce"];

/// The value of `rate_limit`. Its table also has the keys of the short form, which has been expanded when the value is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RateLimitKeys {
    pub budget: String,
}

impl Table for RateLimitKeys {
    fn keys() -> &'static [Key] {
        static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
            let own = BudgetKeys::keys().iter().filter(|key| RATE_KEYS.contains(&key.name));
            let adapt = |key: &Key| {
                let default = if key.name == "on_partition" { Some("share") } else { key.default };
                Key { is_required: false, default, ..key.clone() }
            };
            BudgetRef::keys().iter().chain(own).map(adapt).collect()
        });
        &KEYS
    }

    fn read(section: &Section<'_>) -> Option<Self> {
        if section.get("budget").is_none() {
            let suggestion = "add rate: 100, or budget: with the name of one under `budgets`";
            section.field.problem("`rate` or `budget` is missing", Some(suggestion.into()));
            return None;
        }
        BudgetRef::read(section).map(|BudgetRef { budget }| Self { budget })
    }
}

/// Maximum configurable rate limit. Higher rates would be imprecise, because the interval between requests is
/// rounded up to whole nanoseconds.
const RATE_PER_SECOND_MAX: u128 = 1_000_000;

/// A rate limit or concurrency limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Budget {
    /// The number of requests allowed in each `per` period.
    pub rate: u64,
    /// The period in which `rate` requests are replenished.
    pub per: Duration,
    /// Maximum burst of requests after an idle period.
    pub burst: u64,
    /// If set, the budget limits concurrent requests instead of a rate.
    pub in_flight: Option<u64>,
    /// The attribute by which requests are grouped.
    pub key: BudgetKey,
    /// Whether the limit applies to the whole cluster or to each node.
    pub scope: BudgetScope,
    /// How a node behaves while it is partitioned from the cluster.
    pub on_partition: OnPartition,
    /// If `false`, requests over the limit are counted but not rejected.
    pub enforce: bool,
}

/// Whether a limit applies to the whole cluster or to each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BudgetScope {
    /// All nodes share one limit.
    Cluster,
    /// Each node enforces the limit independently.
    Node,
}

/// How a node enforces a cluster-wide rate limit when it cannot reach the leader to renew its share of the
/// limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnPartition {
    /// Admits only the node's guaranteed minimum share.
    Floor,
    /// Admits all requests.
    Allow,
    /// Rejects all requests.
    Deny,
    /// Admits the limit divided by the number of nodes.
    Share,
}

pub(super) const PARTITION_BEHAVIOR_NAMES: [(&str, OnPartition); 4] = [
    ("floor", OnPartition::Floor),
    ("allow", OnPartition::Allow),
    ("deny", OnPartition::Deny),
    ("share", OnPartition::Share),
];

/// The attribute by which requests are grouped. Each group has its own limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BudgetKey {
    /// One limit for all requests.
    Global,
    /// One limit per IPv4 client address or IPv6 /64 network.
    ClientAddress,
    /// One limit per value of this header.
    Header(HeaderName),
    /// One limit per value of this JWT claim.
    Claim(String),
    /// One limit per route.
    Route,
    /// One limit per consumer. Only the rates of plans have this key.
    Consumer,
}

impl BudgetKey {
    /// Returns whether the key identifies the client by a header or claim.
    #[must_use]
    pub fn is_identity(&self) -> bool {
        matches!(self, Self::Header(_) | Self::Claim(_))
    }
}

impl Budget {
    /// Creates a rate limit of `rate` requests per second with default settings.
    #[must_use]
    pub fn new(rate: u64, key: BudgetKey) -> Self {
        BudgetKeys { rate: Some(rate), key, ..BudgetKeys::default() }.into()
    }

    /// Returns whether the rate is too low to divide among nodes. One node then owns the budget, and the
    /// others query it for each request.
    #[must_use]
    pub fn is_small(&self) -> bool {
        const REQUESTS_PER_LEASE_MIN: u128 = 64;
        let in_a_lease = u128::from(self.rate) * 3_000 / self.per.as_millis().max(1);
        let is_one = matches!(self.key, BudgetKey::Global | BudgetKey::Route) && self.in_flight.is_none();
        is_one && self.scope == BudgetScope::Cluster && in_a_lease < REQUESTS_PER_LEASE_MIN
    }
}

impl From<BudgetKeys> for Budget {
    fn from(keys: BudgetKeys) -> Self {
        let BudgetKeys { rate, in_flight, per, burst, key, scope, on_partition, enforce, part: () } = keys;
        let rate = rate.unwrap_or(1);
        let burst = in_flight.or(burst).unwrap_or(rate);
        Self { rate, per, burst, in_flight, key, scope, on_partition, enforce }
    }
}

// === parsing and validation ===

/// Parses the rate and concurrency limits under `budgets`. An invalid entry gets a placeholder, so that
/// references to it cause no further errors.
pub(crate) fn parse_budgets(top: &Section<'_>) -> BTreeMap<String, Budget> {
    let named = top.get("budgets").and_then(Field::named_entries).unwrap_or_default();
    let budget = |field: &Field<'_>| budget(field).unwrap_or_else(|| Budget::new(1, BudgetKey::Global));
    named.into_iter().map(|(name, field)| (name.to_owned(), budget(&field))).collect_btree()
}

fn budget(field: &Field<'_>) -> Option<Budget> {
    let section = field.section(BudgetKeys::keys())?;
    let mut budget = Budget::from(BudgetKeys::read(&section)?);
    if section.get("in_flight").is_some() {
        budget.in_flight.get_or_insert(1);
        for field in ["rate", "per", "burst", "key"].into_iter().filter_map(|key| section.get(key)) {
            let problem = "concurrent requests have no rate, and are counted together";
            field.problem(problem, Some("remove it".into()));
        }
    } else if section.get("rate").is_none() {
        field.problem("`rate` is missing", Some("add rate: 100".into()));
    }
    check_rate(field, &budget);
    if let Some(field) = section.get("on_partition").filter(|_| budget.scope == BudgetScope::Node) {
        let problem = "`on_partition` has no effect with `scope: node`";
        field.problem(problem, Some("remove it, or write scope: cluster".into()));
    }
    Some(budget)
}

pub(super) fn check_rate(field: &Field<'_>, budget: &Budget) {
    if u128::from(budget.rate) * 1_000_000_000 > RATE_PER_SECOND_MAX * budget.per.as_nanos() {
        let problem =
            format!("{} in {} is more than a million a second", budget.rate, format_duration(budget.per));
        field.problem(problem, Some("so many need no limit: leave it out".into()));
    }
}

fn parse_budget_key(field: &Field<'_>) -> Option<BudgetKey> {
    let text = field.scalar_as("global, client_ip, header:NAME, claim:NAME or route")?;
    match text.split_once(':') {
        None if text == "global" => return Some(BudgetKey::Global),
        None if text == "client_ip" => return Some(BudgetKey::ClientAddress),
        None if text == "route" => return Some(BudgetKey::Route),
        Some(("header", name)) => return parse_header_name(field, name).map(BudgetKey::Header),
        Some(("claim", name)) if !name.is_empty() => return Some(BudgetKey::Claim(name.to_owned())),
        _ => {}
    }
    let suggestion =
        match field.report.nearest(text, ["global", "client_ip", "route", "header:NAME", "claim:NAME"]) {
            Some(near) => format!("did you mean `{near}`?"),
            None => "write global, client_ip, header:NAME, claim:NAME or route".into(),
        };
    field.problem(format!("`{}` is not a key of a budget", shown(text)), Some(suggestion));
    None
}

fn budget_key_schema() -> Value {
    json!({ "type": "string", "pattern": "^(global|client_ip|route|header:.+|claim:.+)$" })
}

/// Checks that `name` is declared under `budgets`. It must be a concurrency limit if `in_flight` is set, and
/// a rate limit otherwise.
pub(super) fn check_budget_reference(
    field: &Field<'_>,
    name: String,
    declared: &BTreeMap<String, Budget>,
    in_flight: bool,
) -> String {
    match declared.get(&name) {
        None => report_undeclared_name(field, "budget", &name, declared, "declare it under `budgets`"),
        Some(budget) if budget.in_flight.is_some() != in_flight => {
            let (has, suggestion) = match in_flight {
                true => ("a rate", "name one with in_flight, or write rate_limit"),
                false => ("`in_flight`", "write max_in_flight: { budget: … } in a policy"),
            };
            field.problem(format!("budget `{}` has {has}", shown(&name)), Some(suggestion.into()));
        }
        Some(_) => {}
    }
    name
}
