//! Expands the short forms of one route or policy.

use std::collections::HashMap;

use crate::{
    document::budget::RATE_KEYS,
    field::is_null,
    generated_name::SEPARATOR,
    given::child,
    problem::{Place, Report, shown},
    yaml::{Node, Style, Value},
};

const HOSTS_MAX: usize = 100;
/// Maximum length of a setting within the generated name of a budget.
const SETTING_CHARS_MAX: usize = 40;

/// An entry of the document without short forms.
pub(crate) struct LongEntry {
    pub(crate) section: &'static str,
    pub(crate) name: String,
    pub(crate) node: Node,
    /// The key path of the short form within the written entry, such as `.policies[1]`.
    pub(super) origin: String,
}

/// Collects the entries that one written entry generates.
struct Generator<'a> {
    entries: Vec<LongEntry>,
    /// Receives the mistakes, with key paths that begin within the written entry.
    report: &'a Report,
}

/// Makes repeated names unique by appending a number.
#[derive(Default)]
struct NumberedNames(HashMap<String, usize>);

impl NumberedNames {
    fn take(&mut self, name: String) -> String {
        match self.0.entry(name.clone()).and_modify(|count| *count += 1).or_insert(1) {
            1 => name,
            count => format!("{name}{SEPARATOR}{count}"),
        }
    }
}

/// Returns whether an entry of `section` has a short form.
pub(crate) fn has_short_forms(section: &str, entry: &Node) -> bool {
    let is_mapping = |node: &Node| matches!(node.value, Value::Map(_));
    match section {
        "routes" => {
            child(entry, "service").is_some_and(is_address)
                || child(entry, "policies").and_then(items).is_some_and(|all| all.iter().any(is_mapping))
                || hosts_of(entry).is_some()
        }
        "policies" => child(entry, "rate_limit").is_some_and(has_rate),
        _ => false,
    }
}

/// Returns the long form of an entry, followed by the entries that it generates. Returns `None` if the entry has no short form.
pub(crate) fn expand_entry(
    section: &'static str,
    name: &str,
    entry: &Node,
    report: &Report,
) -> Option<Vec<LongEntry>> {
    if !has_short_forms(section, entry) {
        return None;
    }
    let (mut generator, mut node) = (Generator { entries: Vec::new(), report }, entry.clone());
    if section == "routes" {
        generator.extract_service(name, &mut node);
        generator.extract_policies(name, &mut node);
        generator.copy_for_hosts(name, &mut node);
    } else {
        // The limits of plans have names with one colon, such as `quota:gold`, so a budget needs two.
        generator.extract_rate(format!("{name}{SEPARATOR}own{SEPARATOR}rate"), &mut node, "");
    }
    generator.entries.insert(0, LongEntry { section, name: name.to_owned(), node, origin: String::new() });
    Some(generator.entries)
}

impl Generator<'_> {
    /// Adds an entry, and returns the value that refers to it.
    fn add(&mut self, section: &'static str, name: String, node: Node, origin: String) -> Node {
        let reference = generated_scalar(&name, node.place);
        self.entries.push(LongEntry { section, name, node, origin });
        reference
    }

    fn extract_service(&mut self, route_name: &str, route: &mut Node) {
        let subset = set_child(route, "subset").map(|subset| subset.place);
        let Some(service) = child_mut(route, "service").filter(|service| is_address(service)) else { return };
        if let Some(place) = subset {
            let suggestion = Some("name a service under `services`, or remove `subset`".into());
            self.report.add(
                place,
                ".subset",
                "an address has no registered instances to select from",
                suggestion,
            );
        }
        let endpoints = Node { place: service.place, value: Value::List(vec![service.clone()]) };
        let node = mapping_with("endpoints", endpoints);
        *service = self.add("services", format!("{route_name}{SEPARATOR}service"), node, ".service".into());
    }

    fn extract_policies(&mut self, route_name: &str, route: &mut Node) {
        let Some(Node { value: Value::List(policies), .. }) = child_mut(route, "policies") else { return };
        let (mut names, mut budgets) = (NumberedNames::default(), budget_names(route_name, policies));
        for (index, policy) in policies.iter_mut().enumerate() {
            let Value::Map(pairs) = &policy.value else { continue };
            let origin = format!(".policies[{index}]");
            let key = shown(pairs.first().and_then(|(key, _)| key.scalar_text()).unwrap_or("policy"));
            let name = names.take(format!("{route_name}{SEPARATOR}{key}"));
            let problem = "a policy inside a route belongs to that route alone";
            self.reject_keys(
                policy,
                &["part", "shared"],
                &origin,
                problem,
                "declare the policy under `policies`",
            );
            let mut node = policy.clone();
            if let Some(budget) = budgets.remove(&index) {
                self.extract_rate(budget, &mut node, &origin);
            }
            *policy = self.add("policies", name, node, origin);
        }
    }

    fn extract_rate(&mut self, name: String, policy: &mut Node, origin: &str) {
        let Some(limit) = child_mut(policy, "rate_limit").filter(|limit| has_rate(limit)) else { return };
        let (origin, mut budget) = (format!("{origin}.rate_limit"), limit.clone());
        let problem =
            "`rate_limit` has either its own `rate`, or a `budget` that is declared under `budgets`";
        self.reject_keys(limit, &["budget", "in_flight", "part"], &origin, problem, "remove this key");
        let is_local = child(limit, "scope").and_then(Node::scalar_text) == Some("node");
        let lacks_choice = !is_local && set_child(limit, "on_partition").is_none();
        if let Value::Map(pairs) = &mut budget.value {
            let replaced =
                ["budget", "in_flight", "part"].into_iter().chain(lacks_choice.then_some("on_partition"));
            pairs.retain(|(key, _)| replaced.clone().all(|other| key.scalar_text() != Some(other)));
            let [key, value] = ["on_partition", "share"].map(|text| generated_scalar(text, limit.place));
            pairs.extend(lacks_choice.then_some((key, value)));
        }
        *limit = mapping_with("budget", self.add("budgets", name, budget, origin));
    }

    /// Leaves the first host to `route`, and adds a copy of the route for each further host.
    fn copy_for_hosts(&mut self, route_name: &str, route: &mut Node) {
        let mut hosts = self.checked_hosts(route).unwrap_or_default().into_iter();
        let Some(first) = hosts.next() else { return };
        set_host(route, first);
        for host in hosts {
            let (name, mut copy) = (format!("{route_name}{SEPARATOR}{}", shown_host(&host)), route.clone());
            if let Some(own) = child_mut(&mut copy, "name") {
                *own = generated_scalar(&name, host.place);
            }
            set_host(&mut copy, host);
            self.add("routes", name, copy, String::new());
        }
    }

    /// Returns the different hosts of a route's list, and reports the mistakes that validation cannot find in a single host.
    fn checked_hosts(&self, route: &Node) -> Option<Vec<Node>> {
        let (written, mut hosts) = (hosts_of(route)?, Vec::<Node>::new());
        let report = |node: &Node, problem: &str, suggestion: &str| {
            self.report.add(node.place, ".match.host", problem, Some(suggestion.into()));
        };
        if let Some(excess) = written.get(HOSTS_MAX) {
            report(
                excess,
                &format!("a route may list at most {HOSTS_MAX} hosts"),
                "use a wildcard or `host_regex`",
            );
        }
        for host in written.iter().take(HOSTS_MAX) {
            // A null would be read as a route for every host.
            if is_null(host) {
                report(host, "expected a host, found nothing", "remove the empty item");
            } else if hosts.iter().any(|other| shown_host(other) == shown_host(host)) {
                report(host, &format!("`{}` is in the list already", shown_host(host)), "remove it");
            } else {
                hosts.push(host.clone());
            }
        }
        if let Some(canary) = set_child(route, "canary").filter(|_| hosts.len() > 1) {
            let problem =
                "a canary needs a route with one host, because each host of a list is a route of its own";
            self.report.add(
                canary.place,
                ".canary",
                problem,
                Some("use `host_regex` for several hosts".into()),
            );
        }
        Some(hosts)
    }

    fn reject_keys(&self, node: &Node, keys: &[&str], origin: &str, problem: &str, suggestion: &str) {
        for (key, value) in keys.iter().filter_map(|key| Some((key, set_child(node, key)?))) {
            self.report.add(value.place, &format!("{origin}.{key}"), problem, Some(suggestion.into()));
        }
    }
}

/// Every address has a colon, which no name has. An unquoted port is no name either, and validation suggests its address.
fn is_address(service: &Node) -> bool {
    let Value::Scalar { text, style } = &service.value else { return false };
    text.contains(':') || (*style == Style::Plain && text.parse::<u16>().is_ok())
}

/// Returns the name of the budget for each index of a route's `policies` that has a rate. A budget is named after what it counts,
/// because a name that depended on the position would reset the count whenever another limit is inserted.
fn budget_names(route_name: &str, policies: &[Node]) -> HashMap<usize, String> {
    let limits =
        policies.iter().enumerate().filter_map(|(index, own)| Some((index, child(own, "rate_limit")?)));
    let mut limits: Vec<_> = limits.filter(|(_, limit)| has_rate(limit)).collect();
    // Two limits that count the same requests differ in these settings, which therefore decide their numbers.
    let is_set = |limit, key, value| child(limit, key).and_then(Node::scalar_text) == Some(value);
    limits.sort_by_key(|(_, limit)| (is_set(*limit, "enforce", "false"), is_set(*limit, "scope", "node")));
    let mut names = NumberedNames::default();
    limits.into_iter().map(|(index, limit)| (index, names.take(budget_name(route_name, limit)))).collect()
}

fn budget_name(route_name: &str, limit: &Node) -> String {
    let [key, period] = [("key", "global"), ("per", "1s")].map(|(setting, default)| {
        let text = set_child(limit, setting).and_then(Node::scalar_text).unwrap_or(default);
        // The name appears in the `RateLimit` header, whereas a claim's name may have any character.
        let safe = |own: char| if own.is_ascii_alphanumeric() || own == '_' { own } else { '-' };
        text.chars().take(SETTING_CHARS_MAX).map(safe).collect::<String>()
    });
    format!("{route_name}{SEPARATOR}rate{SEPARATOR}{key}{SEPARATOR}{period}")
}

fn has_rate(limit: &Node) -> bool {
    RATE_KEYS.iter().any(|key| set_child(limit, key).is_some())
}

/// Returns the items of a route's `match.host`, if that is a list with at least one item.
fn hosts_of(route: &Node) -> Option<&[Node]> {
    items(child(child(route, "match")?, "host")?).filter(|hosts| !hosts.is_empty())
}

fn set_host(route: &mut Node, host: Node) {
    if let Some(own) = child_mut(route, "match").and_then(|conditions| child_mut(conditions, "host")) {
        *own = host;
    }
}

fn shown_host(host: &Node) -> String {
    host.scalar_text().unwrap_or_default().to_ascii_lowercase().replace(char::is_control, "")
}

fn items(node: &Node) -> Option<&[Node]> {
    if let Value::List(items) = &node.value { Some(items) } else { None }
}

/// Returns the value of a key, unless it is null and therefore counts as absent.
fn set_child<'a>(node: &'a Node, key: &str) -> Option<&'a Node> {
    child(node, key).filter(|value| !is_null(value))
}

fn child_mut<'a>(node: &'a mut Node, key: &str) -> Option<&'a mut Node> {
    let Value::Map(pairs) = &mut node.value else { return None };
    pairs.iter_mut().find(|(own, _)| own.scalar_text() == Some(key)).map(|(_, value)| value)
}

/// Creates a value in a style that no text can have, by which validation recognises a generated name.
fn generated_scalar(text: &str, place: Place) -> Node {
    Node { place, value: Value::Scalar { text: text.to_owned(), style: Style::Given } }
}

fn mapping_with(key: &str, value: Node) -> Node {
    Node { place: value.place, value: Value::Map(vec![(generated_scalar(key, value.place), value)]) }
}
