//! `budgets`: how much may be requested, and by whom it is counted.

use std::{collections::BTreeMap, time::Duration};

use http::HeaderName;
use serde_json::{Value, json};

use super::{
    super::{
        field::{Field, Section, written},
        kind::{BOOLEAN, DAY, by, time, whole, words},
        problem::shown,
        table::{Table, open, section},
    },
    ownership::PART,
    values::{header_name, undeclared},
};

section! {
    /// The keys of a budget.
    pub(crate) struct BudgetKeys: Default => BudgetSpec {
        /// Requests in `per`.
        rate: Option<u64> = open(whole(1, 1_000_000_000)),
        /// Concurrent requests, in place of a rate.
        in_flight: Option<u64> = open(whole(1, 10_000_000)),
        /// The time in which `rate` requests are allowed.
        per: Duration = open(time(Duration::from_millis(1), DAY)).or("1s"),
        /// Requests at once after a quiet period; by default as many as `rate`.
        burst: Option<u64> = open(whole(1, 1_000_000_000)),
        /// What has a budget of its own.
        key: BudgetKey as Option<String> = open(by(budget_key, budget_key_schema)).or("global"),
        /// Whether all nodes count together.
        scope: BudgetScope as Option<String> = open(words(&[("cluster", BudgetScope::Cluster), ("node", BudgetScope::Node)])).or("cluster"),
        /// What a node does when it is cut off from the cluster.
        on_partition: OnPartition as Option<String> = open(words(&ON_PARTITION)).or("floor"),
        /// `false` only counts what is too much, and lets it pass.
        enforce: bool = open(BOOLEAN).or("true"),
        /// The part of the document that it belongs to; by default `default`.
        part: () as Option<String> = open(PART).or_empty(),
    }
}

/// A budget is spent a million times a second at most: its interval is whole nanoseconds, rounded up.
const RATE_PER_SECOND_MAX: u128 = 1_000_000;

/// How much may be requested, and by whom it is counted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Budget {
    /// Requests in `per`.
    pub rate: u64,
    /// The time in which `rate` requests come back.
    pub per: Duration,
    /// Requests at once, after a quiet period.
    pub burst: u64,
    /// Not a rate but so many concurrent requests.
    pub in_flight: Option<u64>,
    /// What has a budget of its own.
    pub key: BudgetKey,
    /// Who counts together.
    pub scope: BudgetScope,
    /// What a node does that is cut off from the cluster.
    pub on_partition: OnPartition,
    /// False: what is too much is counted, and passes all the same.
    pub enforce: bool,
}

/// Who counts together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BudgetScope {
    /// All nodes.
    Cluster,
    /// Each node for itself.
    Node,
}

/// What a node does with a budget of the cluster when its lease has ended and it gets no other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnPartition {
    /// It admits the little that is its own whatever happens.
    Floor,
    /// It admits everything.
    Allow,
    /// It admits nothing.
    Deny,
}

const ON_PARTITION: [(&str, OnPartition); 3] =
    [("floor", OnPartition::Floor), ("allow", OnPartition::Allow), ("deny", OnPartition::Deny)];

/// What has a budget of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BudgetKey {
    /// All requests together.
    Global,
    /// Each client address; of IPv6, each /64.
    ClientAddress,
    /// Each value of a header field.
    Header(HeaderName),
    /// Each value of a claim of the request's token.
    Claim(String),
    /// Each route.
    Route,
}

// === impl BudgetKey ===

impl BudgetKey {
    /// Whether it is what a request says of who sent it.
    #[must_use]
    pub fn is_identity(&self) -> bool {
        matches!(self, Self::Header(_) | Self::Claim(_))
    }
}

// === impl Budget ===

impl Budget {
    /// So many requests a second, and everything else by default.
    #[must_use]
    pub fn new(rate: u64, key: BudgetKey) -> Self {
        BudgetKeys { rate: Some(rate), key, ..BudgetKeys::default() }.into()
    }

    /// Whether there is too little of it to be divided among nodes: then one of them has it, and the others ask for each
    /// request.
    #[must_use]
    pub fn is_small(&self) -> bool {
        const IN_A_LEASE: u128 = 64;
        let in_a_lease = u128::from(self.rate) * 3_000 / self.per.as_millis().max(1);
        let is_one = matches!(self.key, BudgetKey::Global | BudgetKey::Route) && self.in_flight.is_none();
        is_one && self.scope == BudgetScope::Cluster && in_a_lease < IN_A_LEASE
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

// === reading ===

/// A budget with a problem is kept with some values, so that policies that name it are not reported as well.
pub(crate) fn budgets(top: &Section<'_>) -> BTreeMap<String, Budget> {
    let named = top.get("budgets").and_then(Field::named).unwrap_or_default();
    let budget = |field: &Field<'_>| budget(field).unwrap_or_else(|| Budget::new(1, BudgetKey::Global));
    named.into_iter().map(|(name, field)| (name.to_owned(), budget(&field))).collect()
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
    if u128::from(budget.rate) * 1_000_000_000 > RATE_PER_SECOND_MAX * budget.per.as_nanos() {
        let problem = format!("{} in {} is more than a million a second", budget.rate, written(budget.per));
        field.problem(problem, Some("so many need no limit: leave it out".into()));
    }
    if let Some(field) = section.get("on_partition").filter(|_| budget.scope == BudgetScope::Node) {
        let problem = "a node that counts for itself is never cut off from its budget";
        field.problem(problem, Some("remove it, or write scope: cluster".into()));
    }
    Some(budget)
}

fn budget_key(field: &Field<'_>) -> Option<BudgetKey> {
    let text = field.scalar_as("global, client_ip, header:NAME, claim:NAME or route")?;
    match text.split_once(':') {
        None if text == "global" => return Some(BudgetKey::Global),
        None if text == "client_ip" => return Some(BudgetKey::ClientAddress),
        None if text == "route" => return Some(BudgetKey::Route),
        Some(("header", name)) => return header_name(field, name).map(BudgetKey::Header),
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

/// `name`, which stands in `field`, after it was looked up: it counts concurrent requests if `in_flight`, else a rate.
pub(super) fn declared_budget(
    field: &Field<'_>,
    name: String,
    declared: &BTreeMap<String, Budget>,
    in_flight: bool,
) -> String {
    match declared.get(&name) {
        None => undeclared(field, "budget", &name, declared, "declare it under `budgets`"),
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
