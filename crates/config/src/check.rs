//! Parses and validates a gateway document.
//!
//! The result is a valid [`Document`], or all problems with their source positions. No input may cause a
//! panic or take unbounded time.

use serde_json::Value;

use super::{
    document::{self, Document},
    field::{self, Field},
    forged_identities, ineffective, model_policies, php_source,
    problem::{FileKey, Problem, Report},
    redact,
    references::resolve::{Resolver, SecretLookup},
    release_links, served_credentials,
    short_forms::Expansion,
    table::Table,
    tls_bypasses, yaml,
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
    let root = parse_root(text)?;
    let expansion = Expansion::new(&root);
    let (document, mut warnings) =
        read_expanded(&expansion, Report::default(), &mut Resolver::offline(), None)
            .map_err(|problems| expansion.locate(problems))?;
    warnings.extend(php_source::find_exposed_sources(&document));
    warnings.extend(tls_bypasses::find_routes_without_client_certificates(&document));
    warnings.extend(tls_bypasses::find_partly_protected_host_lists(&document));
    warnings.extend(tls_bypasses::find_protections_of_unused_hosts(&document));
    warnings.extend(tls_bypasses::find_trusted_certificate_header(&document));
    warnings.extend(forged_identities::find_services_with_forgeable_headers(&document));
    warnings.extend(tls_bypasses::find_redirect_to_unused_port(&document));
    warnings.extend(release_links::find_unresolved_links(&document));
    warnings.extend(model_policies::find_ineffective_policies(&document));
    warnings.extend(model_policies::find_default_timeouts(&document));
    warnings.extend(ineffective::find_limits_without_claims(&document));
    warnings.extend(ineffective::find_late_cache_controls(&document));
    warnings.extend(ineffective::find_ttls_with_fixed_credentials(&document));
    let mut warnings = expansion.locate(warnings);
    warnings.extend(served_credentials::find_served_credentials(&document, || files(text)));
    Ok((document, warnings))
}

/// Returns a warning for each policy and budget of `text` that nothing uses. A document without routes is exempt, because the routes
/// come from other parts or from containers then.
#[doc(hidden)]
#[must_use]
pub fn unused_entries(text: &str, document: &Document) -> Vec<Problem> {
    let may_have_any = !document.routes.is_empty() && document.policies.len() + document.budgets.len() > 0;
    let root = may_have_any.then(|| parse_root(text).ok()).flatten();
    root.map(|root| ineffective::find_unused_entries(&root, document)).unwrap_or_default()
}

/// Translates the key paths in problems about a parsed document to those of its `text`, in which a route may list several hosts.
#[doc(hidden)]
#[must_use]
pub fn with_written_paths(text: &str, problems: Vec<Problem>) -> Vec<Problem> {
    match problems.first().and_then(|_| parse_root(text).ok()) {
        Some(root) => Expansion::new(&root).locate(problems),
        None => problems,
    }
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
    let (expansion, mut resolver) = (Expansion::new(root), Resolver::new(lookup));
    loop {
        match read_expanded(&expansion, Report::of_stored(), &mut resolver, settings) {
            Err(problems) if resolver.reject_values(&problems) => {}
            result => return located(&expansion, result),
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
    let Ok(root) = parse_root(text) else { return Vec::new() };
    let expansion = Expansion::new(&root);
    let report = expansion.prepare(Report::default());
    read_document_sections(&Field { node: &expansion.root, path: String::new(), report: &report });
    redact::stand_ins::warn_of_foreign_placeholders(&expansion.root, &report);
    // A redacted secret would be reported as too short.
    let redacted: Vec<_> = redact::stand_ins::unrestorable_marks(text, "");
    let is_about_mark = |warning: &Problem| redacted.iter().any(|mark| mark.path == warning.path);
    expansion.locate(report.into_warnings()).into_iter().filter(|warning| !is_about_mark(warning)).collect()
}

/// Lists the files that a document references, without opening them.
#[must_use]
pub fn files(text: &str) -> Vec<FileKey> {
    let Ok(Some(root)) = yaml::parse(text) else { return Vec::new() };
    let expansion = Expansion::new(&root);
    let report = expansion.prepare(Report::default());
    read_document_sections(&Field { node: &expansion.root, path: String::new(), report: &report });
    let files = report.into_files().into_iter();
    files.map(|key| FileKey { path: expansion.written_path(&key.path), ..key }).collect()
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
    let expansion = Expansion::new(root);
    located(&expansion, read_expanded(&expansion, report, resolver, settings))
}

fn located(
    expansion: &Expansion<'_>,
    result: Result<(Document, Vec<Problem>), Vec<Problem>>,
) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    let (document, warnings) = result.map_err(|problems| expansion.locate(problems))?;
    Ok((document, expansion.locate(warnings)))
}

/// Like [`read_excerpt`], but the key paths in problems are those of the expanded tree.
fn read_expanded(
    expansion: &Expansion<'_>,
    report: Report,
    resolver: &mut Resolver<'_>,
    settings: Option<&Document>,
) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
    let (root, report) = (&*expansion.root, expansion.prepare(report));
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
