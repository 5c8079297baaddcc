//! Parses and validates a gateway document.
//!
//! The result is a valid [`Document`], or all problems with their source positions. No input may cause a
//! panic or take unbounded time.

use serde_json::Value;

use super::{
    document::{self, Document},
    field::{self, Field},
    model_policies, php_source,
    problem::{FileKey, Problem, Report},
    redact,
    references::resolve::{Resolver, SecretLookup},
    release_links,
    table::Table,
    yaml,
};

/// A minimal working gateway document, which the error for an empty document shows as an example.
pub const EXAMPLE: &str = "\
listeners:
  web: { address: \"127.0.0.1:8080\" }
services:
  api:
    endpoints: [{ address: \"127.0.0.1:9000\" }]
routes:
  - name: api
    match: { path_prefix: / }
    service: api
";

const EMPTY_DOCUMENT_MESSAGE: &str = "the document is empty";

/// Reads and checks a gateway document, YAML or JSON.
///
/// # Errors
/// Every problem, in the order of the text.
pub fn document(text: &str) -> Result<Document, Vec<Problem>> {
    parse_and_validate(text, Report::default()).map(|(document, _)| document)
}

/// Like [`document()`], but also returns warnings about valid but risky settings.
///
/// # Errors
/// Returns all problems, in source order.
pub fn document_and_warnings(text: &str) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    let (document, mut warnings) = parse_and_validate(text, Report::default())?;
    warnings.extend(php_source::find_exposed_sources(&document));
    warnings.extend(release_links::find_unresolved_links(&document));
    warnings.extend(model_policies::find_ineffective_policies(&document));
    warnings.extend(model_policies::find_default_timeouts(&document));
    Ok((document, warnings))
}

/// Validates a document that a cluster has already stored. Settings that only an older release accepted
/// produce warnings instead of errors.
///
/// # Errors
/// Returns all problems, in source order.
pub fn stored_document(text: &str) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    parse_and_validate(text, Report::of_stored())
}

/// Like [`stored_document`], but also fills in the stored secrets. A secret that is missing or unusable does not
/// fail the document, so the caller must check [`document::SecretReferences::unresolved`] before running it.
///
/// # Errors
/// Returns the problems that do not depend on the value of a secret.
pub fn resolved_document(
    text: &str,
    lookup: SecretLookup<'_>,
) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    resolve_tree(&parse_root(text)?, lookup, None)
}

/// Like [`resolved_document`], for a parsed tree. See [`read_excerpt`] for `settings`.
pub(crate) fn resolve_tree(
    root: &yaml::Node,
    lookup: SecretLookup<'_>,
    settings: Option<&Document>,
) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    let mut resolver = Resolver::new(lookup);
    loop {
        match read_excerpt(root, Report::of_stored(), &mut resolver, settings) {
            Err(problems) if resolver.reject_values(&problems) => {}
            result => return result,
        }
    }
}

/// Validates one part without the rest of its document, and returns the warnings. A name that the part does not
/// declare is only a warning.
///
/// # Errors
/// Returns all problems, in source order.
pub fn lone_part(text: &str) -> Result<Vec<Problem>, Vec<Problem>> {
    let mut report = Report::default();
    report.is_lone_part = true;
    parse_and_validate(text, report).map(|(_, warnings)| warnings)
}

/// Returns the warnings about a part's own settings, without those about the names that other parts declare.
#[must_use]
pub fn own_warnings(text: &str) -> Vec<Problem> {
    let report = Report::default();
    if let Ok(root) = parse_root(text) {
        read_document_sections(&Field { node: &root, path: String::new(), report: &report });
        redact::stand_ins::warn_of_foreign_placeholders(&root, &report);
    }
    // A redacted secret would be reported as too short.
    let redacted: Vec<_> = redact::stand_ins::unrestorable_marks(text, "");
    let is_about_mark = |warning: &Problem| redacted.iter().any(|mark| mark.path == warning.path);
    report.into_warnings().into_iter().filter(|warning| !is_about_mark(warning)).collect()
}

/// Lists the files that a document references, without opening them.
#[must_use]
pub fn files(text: &str) -> Vec<FileKey> {
    let report = Report::default();
    if let Ok(Some(root)) = yaml::parse(text) {
        read_document_sections(&Field { node: &root, path: String::new(), report: &report });
    }
    report.into_files()
}

fn read_document_sections(field: &Field<'_>) -> Option<Document> {
    field.section(Document::keys()).and_then(|top| document::parse_sections(&top))
}

fn parse_and_validate(text: &str, report: Report) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    read_tree(&parse_root(text)?, report, &mut Resolver::offline())
}

pub(super) fn parse_root(text: &str) -> Result<yaml::Node, Vec<Problem>> {
    let root = yaml::parse(text).map_err(|problem| vec![problem])?;
    root.filter(|root| !field::is_null(root))
        .ok_or_else(|| vec![Problem::general(EMPTY_DOCUMENT_MESSAGE, example_suggestion())])
}

/// Validates a parsed YAML tree, which may combine several source files.
pub(super) fn validate_yaml_tree(root: &yaml::Node) -> Result<Document, Vec<Problem>> {
    read_tree(root, Report::default(), &mut Resolver::offline()).map(|(document, _)| document)
}

/// Validates a parsed YAML tree with its stored secrets filled in. Returns `None` if there is any problem, because the
/// messages could quote a secret.
pub(super) fn validate_with_secrets(root: &yaml::Node, lookup: SecretLookup<'_>) -> Option<Document> {
    let (document, _) = read_tree(root, Report::default(), &mut Resolver::new(lookup)).ok()?;
    Some(document).filter(|document| document.secrets.unresolved().next().is_none())
}

fn example_suggestion() -> Option<String> {
    Some(format!("a minimal one:\n{}", EXAMPLE.trim_end()))
}

fn read_tree(
    root: &yaml::Node,
    report: Report,
    resolver: &mut Resolver<'_>,
) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    read_excerpt(root, report, resolver, None)
}

/// Validates a tree. If `settings` is given, the tree has only some entries of a document, and `settings` supplies that
/// document's listeners and plans.
pub(crate) fn read_excerpt(
    root: &yaml::Node,
    report: Report,
    resolver: &mut Resolver<'_>,
    settings: Option<&Document>,
) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    let resolved = resolver.resolve(root, &report);
    let field = Field { node: &resolved, path: String::new(), report: &report };
    // Reject `{}`, because tools such as Helm render a missing value that way, and applying an empty document
    // would delete every route.
    if matches!(&root.value, yaml::Value::Map(pairs) if pairs.is_empty()) {
        field.problem_unless_stored(EMPTY_DOCUMENT_MESSAGE, example_suggestion());
    }
    let document = match settings {
        Some(settings) => {
            field.section(Document::keys()).and_then(|top| document::parse_excerpt(&top, settings))
        }
        None => read_document_sections(&field),
    };
    let document = document.unwrap_or_default();
    redact::reject_redaction_placeholders(root, &report);
    if !report.is_empty() {
        return Err(report.into_problems());
    }
    redact::stand_ins::warn_of_foreign_placeholders(root, &report);
    Ok((Document { secrets: resolver.take_references(), ..document }, report.into_warnings()))
}

/// Returns the JSON Schema (draft 2020-12) of the gateway document, for editors. Rules that involve several
/// keys are checked only by [`document()`].
#[must_use]
pub fn schema() -> Value {
    let mut schema = Document::schema();
    schema["$schema"] = "https://json-schema.org/draft/2020-12/schema".into();
    schema["title"] = "gogate gateway document".into();
    schema
}

#[cfg(test)]
#[path = "tests/check.rs"]
pub(super) mod tests;
