//! Handles text that stands in the place of a secret.

use super::{
    DocumentSecrets, MARK, RedactionRule, format_key_path, keep::keep_secrets, reject_redaction_placeholders,
    visit_secrets,
};
use crate::{
    problem::{Problem, Report},
    yaml::{self, Node},
};

/// The beginning of the names in the references that [`with_stand_ins`] writes. No stored secret has such a name.
pub const STAND_IN_PREFIX: &str = "_redacted";

/// The delimiters of placeholders in shells, Compose, Caddy, Helm, Kubernetes and Kong.
const FOREIGN_PLACEHOLDERS: [(&str, &str); 7] = [
    ("${", "}"),
    ("{$", "}"),
    ("{env.", "}"),
    ("{file.", "}"),
    ("{{", "}}"),
    ("$(", ")"),
    ("{vault://", "}"),
];

/// Replaces every inline secret and every `***` with a reference to a secret of its own. Validating the result
/// reveals nothing about the values, not even whether two of them are equal.
#[must_use]
pub fn with_stand_ins(text: &str) -> String {
    let text = yaml::joined(text);
    let Ok(Some(root)) = yaml::parse(&text) else { return text.into_owned() };
    let mut secrets = DocumentSecrets::find_in(&root);
    for (number, shown) in secrets.shown.values_mut().enumerate() {
        *shown = match shown.strip_suffix(MARK) {
            Some(path) if !path.is_empty() => format!("{path}redacted").into(),
            _ => format!("${{secret:{STAND_IN_PREFIX}{number}}}").into(),
        };
    }
    secrets.redact_text(&text)
}

/// Returns a problem for each `***` in `text` that has no counterpart in `current`. The values of the secrets in
/// `current` do not affect the result.
#[must_use]
pub fn unrestorable_marks(text: &str, current: &str) -> Vec<Problem> {
    let dummies = with_stand_ins(current).replace(&format!("${{secret:{STAND_IN_PREFIX}"), STAND_IN_PREFIX);
    let report = Report::default();
    if let Ok(Some(root)) = yaml::parse(&keep_secrets(text, &dummies)) {
        reject_redaction_placeholders(&root, &report);
    }
    report.into_problems()
}

/// Warns about secrets such as `${JWT_SECRET}`, whose author expects another value than that text.
pub(crate) fn warn_of_foreign_placeholders(root: &Node, report: &Report) {
    visit_secrets(root, &mut Vec::new(), RedactionRule::for_document_root(), &mut |node, _, path| {
        if node.scalar_text().is_some_and(is_foreign_placeholder) {
            let problem = "this looks like a placeholder, but gogate uses the text itself as the secret";
            let suggestion = "store the value with `gogate secret set NAME`, and write \"${secret:NAME}\"";
            report.warn(node.place, &format_key_path(path), problem, Some(suggestion.into()));
        }
    });
}

fn is_foreign_placeholder(text: &str) -> bool {
    let is_delimited =
        |(open, close): &(&str, &str)| text.split_once(open).is_some_and(|(_, rest)| rest.contains(close));
    let word = text.split_whitespace().next_back().unwrap_or_default();
    let is_variable = [("$", ""), ("%", "%"), ("<", ">"), ("__", "__"), ("env:", ""), ("$ENV://", "")]
        .iter()
        .any(|(open, close)| {
            let name = word.strip_prefix(open).and_then(|rest| rest.strip_suffix(close)).unwrap_or_default();
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
        });
    is_variable || FOREIGN_PLACEHOLDERS.iter().any(is_delimited)
}
