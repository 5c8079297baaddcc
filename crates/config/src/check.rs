//! Parses and validates a gateway document.
//!
//! The result is a valid [`Document`], or all problems with their source positions. No input may cause a
//! panic or take unbounded time.

use serde_json::Value;

use super::{
    document::{self, Document},
    field::{self, Field},
    problem::{FileKey, Problem, Report},
    redact,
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
    document_and_warnings(text).map(|(document, _)| document)
}

/// Like [`document()`], but also returns warnings about valid but risky settings.
///
/// # Errors
/// Returns all problems, in source order.
pub fn document_and_warnings(text: &str) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    parse_and_validate(text, Report::default())
}

/// Validates a document that a cluster has already stored. Settings that only an older release accepted
/// produce warnings instead of errors.
///
/// # Errors
/// Returns all problems, in source order.
pub fn stored_document(text: &str) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    parse_and_validate(text, Report::of_stored())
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
    let root = yaml::parse(text).map_err(|problem| vec![problem])?;
    let Some(root) = root.filter(|root| !field::is_null(root)) else {
        return Err(vec![Problem::general(EMPTY_DOCUMENT_MESSAGE, example_suggestion())]);
    };
    read_tree(&root, report)
}

/// Validates a parsed YAML tree, which may combine several source files.
pub(super) fn validate_yaml_tree(root: &yaml::Node) -> Result<Document, Vec<Problem>> {
    read_tree(root, Report::default()).map(|(document, _)| document)
}

fn example_suggestion() -> Option<String> {
    Some(format!("a minimal one:\n{}", EXAMPLE.trim_end()))
}

fn read_tree(root: &yaml::Node, report: Report) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    let field = Field { node: root, path: String::new(), report: &report };
    // Reject `{}`, because tools such as Helm render a missing value that way, and applying an empty document
    // would delete every route.
    if matches!(&root.value, yaml::Value::Map(pairs) if pairs.is_empty()) {
        field.problem_unless_stored(EMPTY_DOCUMENT_MESSAGE, example_suggestion());
    }
    let document = read_document_sections(&field).unwrap_or_default();
    redact::reject_redaction_placeholders(root, &report);
    if report.is_empty() { Ok((document, report.into_warnings())) } else { Err(report.into_problems()) }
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
