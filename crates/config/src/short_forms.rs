//! Expands the short forms of the gateway document into named entries, before permissions and validation see them.
//!
//! | Short form | Generated entry | Its name |
//! |---|---|---|
//! | an address as a route's `service` | a service | `ROUTE:service` |
//! | a policy inside a route's `policies` | a policy | `ROUTE:KEY`, after the policy's first key |
//! | a rate inside a policy's `rate_limit` | a budget | `ROUTE:rate:KEY:PER`, or `POLICY:own:rate` for a named policy |
//! | a list as a route's `match.host` | a route for each host after the first | `ROUTE:HOST` |
//!
//! Users' names cannot contain a colon, so a generated name collides with none of them, and no other entry can refer to it. The cluster
//! stores the text as it was written.

mod entry;
mod origins;

use std::{borrow::Cow, collections::HashSet};

pub(crate) use self::entry::{LongEntry, expand_entry, has_short_forms};
use self::origins::Origins;
use crate::{
    field::is_null,
    given::{child, empty_mapping},
    kind::scalar_node,
    problem::{Problem, Report},
    yaml::{self, Node, Value},
};

/// Maximum size of all routes that lists of hosts add to a document, in the units of [`yaml::tree_size`].
const COPIED_SIZE_MAX: usize = 500_000;

/// A document without short forms.
pub(crate) struct Expansion<'a> {
    pub(crate) root: Cow<'a, Node>,
    /// The section and the name of each generated entry.
    names: HashSet<(&'static str, String)>,
    origins: Origins,
    /// The mistakes in the short forms themselves.
    problems: Vec<Problem>,
    copied_size: usize,
}

impl<'a> Expansion<'a> {
    pub(crate) fn new(root: &'a Node) -> Self {
        let mut expansion = Self {
            root: Cow::Borrowed(root),
            names: HashSet::new(),
            origins: Origins::default(),
            problems: Vec::new(),
            copied_size: 0,
        };
        let mut added = Vec::new();
        let routes = expansion.expand_routes(root, &mut added);
        let policies = expansion.expand_policies(root, &mut added);
        for (section, value) in [("routes", routes), ("policies", policies)] {
            if let Some(value) = value
                && let Some(node) = section_of(expansion.root.to_mut(), section)
            {
                node.value = value;
            }
        }
        for LongEntry { section, name, node, .. } in added {
            if let Some(Node { value: Value::Map(pairs), .. }) = section_of(expansion.root.to_mut(), section)
            {
                pairs.push((Node { place: node.place, ..scalar_node(&name) }, node));
            }
        }
        expansion
    }

    /// Prepares a report for the validation of `root`.
    pub(crate) fn prepare(&self, mut report: Report) -> Report {
        report.generated_names.clone_from(&self.names);
        self.problems.iter().for_each(|problem| report.add_problem(problem.clone()));
        report
    }

    /// Translates the key paths in problems of `root` to those of the written document.
    pub(crate) fn locate(&self, problems: Vec<Problem>) -> Vec<Problem> {
        if self.names.is_empty() {
            return problems;
        }
        // The copies of a route repeat its problems.
        let mut seen = HashSet::new();
        let located = problems.into_iter().map(|own| Problem { path: self.written_path(&own.path), ..own });
        located
            .filter(|own| seen.insert((own.line, own.column, own.path.clone(), own.problem.clone())))
            .collect()
    }

    pub(crate) fn written_path(&self, path: &str) -> String {
        self.origins.written_path(path)
    }

    /// Returns the new list of routes, or `None` if no route has a short form.
    fn expand_routes(&mut self, root: &Node, added: &mut Vec<LongEntry>) -> Option<Value> {
        let Value::List(written) = &child(root, "routes")?.value else { return None };
        written.iter().find(|route| has_short_forms("routes", route))?;
        let (mut routes, mut names) = (Vec::with_capacity(written.len()), HashSet::new());
        for (index, route) in written.iter().enumerate() {
            let (path, position) = (format!("routes[{index}]"), routes.len());
            // Validation reports a missing or repeated name, which must not cause errors in the generated entries too.
            let name = child(route, "name").and_then(Node::scalar_text).filter(|name| names.insert(*name));
            let mistakes = Report::default();
            let Some(entries) = expand_entry("routes", name.unwrap_or(&path), route, &mistakes) else {
                self.origins.add_route(path);
                routes.push(route.clone());
                continue;
            };
            self.record_mistakes(mistakes, &format!("routes[{position}]"));
            for entry in entries {
                if entry.section != "routes" {
                    self.record_entry(&entry, &path);
                    added.push(entry);
                } else if routes.len() == position || self.admit_copy(&entry, position) {
                    self.origins.add_route(path.clone());
                    routes.push(entry.node);
                }
            }
        }
        Some(Value::List(routes))
    }

    /// Returns the new mapping of policies, or `None` if no named policy has a short form.
    fn expand_policies(&mut self, root: &Node, added: &mut Vec<LongEntry>) -> Option<Value> {
        let Value::Map(written) = &child(root, "policies")?.value else { return None };
        written.iter().find(|(_, policy)| has_short_forms("policies", policy))?;
        let mut policies = written.clone();
        for (key, policy) in &mut policies {
            let (name, mistakes) = (key.scalar_text().unwrap_or_default(), Report::default());
            let path = crate::field::join_key_path("policies", name);
            for entry in expand_entry("policies", name, policy, &mistakes).unwrap_or_default() {
                if entry.section == "policies" {
                    *policy = entry.node;
                } else {
                    self.record_entry(&entry, &path);
                    added.push(entry);
                }
            }
            self.record_mistakes(mistakes, &path);
        }
        Some(Value::Map(policies))
    }

    fn record_entry(&mut self, entry: &LongEntry, written_entry: &str) {
        self.names.insert((entry.section, entry.name.clone()));
        self.origins.add_entry(entry, written_entry);
    }

    fn record_mistakes(&mut self, mistakes: Report, entry_path: &str) {
        let problems = mistakes.into_problems().into_iter();
        self.problems
            .extend(problems.map(|own| Problem { path: format!("{entry_path}{}", own.path), ..own }));
    }

    /// Returns whether the document has space for the route of a further host.
    fn admit_copy(&mut self, copy: &LongEntry, position: usize) -> bool {
        let had_space = self.copied_size <= COPIED_SIZE_MAX;
        self.copied_size += yaml::tree_size(&copy.node);
        if self.copied_size <= COPIED_SIZE_MAX {
            self.names.insert((copy.section, copy.name.clone()));
        } else if had_space {
            let problem =
                "the lists of hosts make the document too large, because each host is a route of its own";
            let suggestion = Some("use a wildcard or `host_regex`".into());
            let path = format!("routes[{position}].match.host");
            self.problems.push(Problem::at(copy.node.place, &path, problem, suggestion));
        }
        self.copied_size <= COPIED_SIZE_MAX
    }
}

/// Returns a top-level section, which is created if the document lacks it.
fn section_of<'a>(root: &'a mut Node, section: &str) -> Option<&'a mut Node> {
    let Value::Map(pairs) = &mut root.value else { return None };
    if pairs.iter().all(|(key, _)| key.scalar_text() != Some(section)) {
        pairs.push((scalar_node(section), empty_mapping(root.place)));
    }
    let (_, node) = pairs.iter_mut().find(|(key, _)| key.scalar_text() == Some(section))?;
    if is_null(node) {
        node.value = Value::Map(Vec::new());
    }
    Some(node)
}

#[cfg(test)]
#[path = "tests/short_forms.rs"]
mod tests;
