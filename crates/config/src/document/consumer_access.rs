//! The settings with which `api_key` and `jwt` policies accept the consumers that the cluster stores.

use std::collections::{BTreeMap, HashSet};

use http::HeaderName;

use super::{
    super::field::{Field, Section},
    plan::Plan,
    values::report_undeclared_name,
};

/// The consumers that a policy accepts, and the headers that describe a consumer to the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerAccess {
    /// The accepted plans. An empty list accepts all plans.
    pub plans: Vec<String>,
    /// The header with the consumer's name.
    pub forward_name: HeaderName,
    /// The header with the consumer's plan.
    pub forward_plan: HeaderName,
    /// Maps the names of metadata to the headers that pass their values.
    pub forward_metadata: Vec<(String, HeaderName)>,
}

impl ConsumerAccess {
    pub(super) fn headers(&self) -> impl Iterator<Item = &HeaderName> {
        [&self.forward_name, &self.forward_plan]
            .into_iter()
            .chain(self.forward_metadata.iter().map(|(_, header)| header))
    }

    /// Reports a header that has two purposes. `others` are the remaining headers that the policy reads or sets.
    pub(super) fn check_headers<'a>(
        &'a self,
        section: &Section<'_>,
        others: impl Iterator<Item = &'a HeaderName>,
    ) {
        let mut seen: HashSet<&HeaderName> = others.collect();
        if let Some(header) = self.headers().find(|header| !seen.insert(*header)) {
            let suggestion = "give each forwarded value a header of its own";
            section.field.problem(format!("the header `{header}` is used twice"), Some(suggestion.into()));
        }
    }
}

/// Reports each of `keys` that is set although the policy accepts no consumers. `switch` is the setting that is missing.
pub(super) fn reject_consumer_keys(section: &Section<'_>, keys: &[&str], switch: &str) {
    for key in keys {
        if let Some(field) = section.get(key) {
            field.problem(
                format!("`{key}` requires `{switch}`"),
                Some(format!("add `{switch}`, or remove `{key}`")),
            );
        }
    }
}

/// Checks that the plans which the policy `name` accepts under its key `kind` are declared.
pub(super) fn check_plan_references(
    top: &Section<'_>,
    (name, kind): (&str, &str),
    access: &ConsumerAccess,
    plans: &BTreeMap<String, Plan>,
) {
    for plan in access.plans.iter().filter(|plan| !plans.contains_key(*plan)) {
        let list: Option<Field<'_>> =
            top.get("policies").and_then(|all| all.child_exact(name)?.child(kind)?.child("plans"));
        report_undeclared_name(
            list.as_ref().unwrap_or(&top.field),
            "plan",
            plan,
            plans,
            "declare it under `plans`",
        );
    }
}
