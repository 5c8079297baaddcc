//! The gateway document: text → [`Document`], or every problem with its place and a suggestion.
//!
//! Invariants: a [`Document`] leaves here only if nothing is wrong with it; no input panics or takes unbounded time;
//! reading does not stop at the first problem. Neighbours: `document` has the sections; the admin API, `gogate check` and
//! the node's own file come here.

use serde_json::Value;

use super::{
    document::{self, Document},
    field::{self, Field},
    problem::{FileKey, Problem, Report},
    redact,
    table::Table,
    yaml,
};

/// The smallest document that serves something; shown where a document is empty.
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

const EMPTY: &str = "the document is empty";

/// Reads and checks a gateway document, YAML or JSON.
///
/// # Errors
/// Every problem, in the order of the text.
pub fn document(text: &str) -> Result<Document, Vec<Problem>> {
    document_and_warnings(text).map(|(document, _)| document)
}

/// The same, with what is valid and dangerous.
///
/// # Errors
/// Every problem, in the order of the text.
pub fn document_and_warnings(text: &str) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    read(text, Report::default())
}

/// The same for what a cluster has stored: what an older release accepted, and this one refuses, is a warning.
///
/// # Errors
/// Every problem, in the order of the text.
pub fn stored_document(text: &str) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    read(text, Report::of_stored())
}

/// The files that a document names; none is opened.
#[must_use]
pub fn files(text: &str) -> Vec<FileKey> {
    let report = Report::default();
    if let Ok(Some(root)) = yaml::parse(text) {
        read_keys(&Field { node: &root, path: String::new(), report: &report });
    }
    report.into_files()
}

fn read_keys(field: &Field<'_>) -> Option<Document> {
    field.section(Document::keys()).and_then(|top| document::read(&top))
}

fn read(text: &str, report: Report) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    let root = yaml::parse(text).map_err(|problem| vec![problem])?;
    let Some(root) = root.filter(|root| !field::is_null(root)) else {
        return Err(vec![Problem::general(EMPTY, example())]);
    };
    read_tree(&root, report)
}

/// The same of a tree, whose values may come from several texts.
pub(super) fn tree(root: &yaml::Node) -> Result<Document, Vec<Problem>> {
    read_tree(root, Report::default()).map(|(document, _)| document)
}

fn example() -> Option<String> {
    Some(format!("a minimal one:\n{}", EXAMPLE.trim_end()))
}

fn read_tree(root: &yaml::Node, report: Report) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    let field = Field { node: root, path: String::new(), report: &report };
    // Templates make it of a value that is missing, and it would take every route away.
    if matches!(&root.value, yaml::Value::Map(pairs) if pairs.is_empty()) {
        field.mistake(EMPTY, example());
    }
    let document = read_keys(&field).unwrap_or_default();
    redact::refuse_marks(root, &report);
    if report.is_empty() { Ok((document, report.into_warnings())) } else { Err(report.into_problems()) }
}

/// A JSON Schema (draft 2020-12) of the gateway document, by which editors complete and check it. What depends on two
/// keys or on another section is for [`document`].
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
