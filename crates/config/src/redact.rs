//! Redacts secrets from a gateway document, for callers that are not administrators.
//!
//! [`redact`] replaces secrets with [`MARK`] and preserves formatting and comments. [`keep::keep_secrets`]
//! restores them in an edited copy, and [`reject_redaction_placeholders`] rejects any remaining placeholders.
//!
//! The `section!` tables define which values are secret, and unknown keys count as secret. Redaction takes
//! time linear in the length of the text.

pub(crate) mod compared;
mod counterparts;
pub mod keep;
mod prefix_index;
pub mod stand_ins;

use std::{borrow::Cow, collections::BTreeMap};

use saphyr_parser::{Event, Parser, ScalarStyle};

use self::prefix_index::PrefixIndex;
use super::{
    document::Document,
    generated_name::is_generated,
    key::{Key, NestedKeys, Secrecy},
    problem::{Place, Report},
    reference_syntax::secret_name,
    table::Table,
    yaml::{self, Node, Value},
};

/// The placeholder for a redacted secret.
pub const MARK: &str = "***";

/// Substrings that mark a YAML comment as possibly containing a secret, such as a commented-out key.
const SECRET_INDICATORS: [&str; 7] =
    ["secret:", "\"secret\"", "sha256", "private key", "$2a$", "$2b$", "$argon2"];

/// Substrings of header and query parameter names that indicate a credential.
const CREDENTIAL_NAME_FRAGMENTS: [&str; 8] =
    ["auth", "token", "secret", "passw", "apikey", "api-key", "cookie", "credential"];

/// The redaction rule for a node of the document and its children.
#[derive(Clone, Copy)]
struct RedactionRule {
    secrecy: Secrecy,
    inside: Option<NestedKeys>,
}

/// One step of a key path.
enum PathStep<'a> {
    Key(&'a str),
    Index(usize),
}

/// The secrets found in a document.
#[derive(Default)]
struct DocumentSecrets {
    /// The redacted text of each secret, by source position. A YAML alias has the position of its anchor.
    shown: BTreeMap<Place, Cow<'static, str>>,
    prefix_index: PrefixIndex,
    /// Words that cause a comment to be redacted, even if it quotes none of the secrets.
    indicators: &'static [&'static str],
}

/// The source text and position of a YAML scalar.
pub(crate) struct SourceScalar<'a> {
    pub(crate) place: Place,
    /// The byte offset of the scalar.
    pub(crate) start: usize,
    /// The source text, including any anchor and trailing whitespace.
    raw: &'a str,
    /// Whether this is a block scalar, introduced by `|` or `>`.
    pub(crate) is_block: bool,
}

/// Returns a valid document's text with every secret replaced by [`MARK`].
#[must_use]
pub fn redact(text: &str) -> Cow<'_, str> {
    match yaml::joined(text) {
        Cow::Borrowed(text) => redact_preprocessed_text(text),
        Cow::Owned(text) => Cow::Owned(redact_preprocessed_text(&text).into_owned()),
    }
}

/// Redacts only the comments that quote a secret. Comments that are carried over to a new version need this, because
/// they would become readable if that version replaces the secret.
pub(crate) fn without_secrets_in_comments(text: &str) -> Cow<'_, str> {
    let root = text.contains('#').then(|| yaml::parse(text).ok()).flatten().flatten();
    redact_secrets_in_comments(text, root.as_ref())
}

/// Like [`without_secrets_in_comments`], for a text that has already been parsed into `root`.
pub(crate) fn redact_secrets_in_comments<'a>(text: &'a str, root: Option<&Node>) -> Cow<'a, str> {
    let text = yaml::joined(text);
    let Some(root) = root.filter(|_| text.contains('#')) else { return text };
    let prefix_index = DocumentSecrets::find_in(root).prefix_index;
    // Only the parser can tell a comment from a `#` in a value. Skip that slow step if neither quotes a secret.
    let mut candidates = text.lines().filter_map(|line| Some(&line[line.find('#')?..]));
    if !candidates
        .any(|rest| prefix_index.matches_any_prefix(rest) || prefix_index.matches_short_secret(rest))
    {
        return text;
    }
    DocumentSecrets { prefix_index, ..DocumentSecrets::default() }.redact_text(&text).into()
}

fn redact_preprocessed_text(text: &str) -> Cow<'_, str> {
    let Ok(Some(root)) = yaml::parse(text) else { return Cow::Borrowed("") };
    let secrets = DocumentSecrets::find_in(&root);
    // The scanner below needs about as much memory as the syntax tree.
    drop(root);
    if secrets.shown.is_empty() && !text.contains('#') {
        return Cow::Borrowed(text);
    }
    let redacted = secrets.redact_text(text);
    if secrets.shown.is_empty() && redacted == text {
        return Cow::Borrowed(text);
    }
    if yaml::parse(&redacted).is_ok_and(|root| root.is_some_and(|root| is_fully_redacted(&root))) {
        return Cow::Owned(redacted);
    }
    Cow::Borrowed("# this document cannot be shown without its secrets\n")
}

/// Returns whether every secret has been replaced by a placeholder.
fn is_fully_redacted(root: &Node) -> bool {
    let mut gone = true;
    visit_secrets(root, &mut Vec::new(), RedactionRule::for_document_root(), &mut |node, shown, _| {
        gone &= is_redaction_placeholder(node, &shown);
    });
    gone
}

/// Reports every secret whose value is the [`MARK`] placeholder.
pub(super) fn reject_redaction_placeholders(root: &Node, report: &Report) {
    visit_secrets(root, &mut Vec::new(), RedactionRule::for_document_root(), &mut |node, shown, path| {
        if is_redaction_placeholder(node, &shown) {
            let is_inside_route = match path {
                [PathStep::Key("policies"), PathStep::Key(name), ..] => is_generated(name),
                _ => matches!(path, [PathStep::Key("routes"), _, PathStep::Key("policies"), ..]),
            };
            let suggestion = if is_inside_route {
                "only a node can restore this secret, as in `config apply --dry-run`, and only if it is clear which one is meant: change or remove only one route with secrets at a time, rename it in an edit of its own and copy no policy; or write the value, which `gogate config get --secrets` has"
            } else {
                "write what belongs here, which `gogate config get --secrets` has; a mark keeps it only where the current version shows the same one"
            };
            report.add(
                node.place,
                &format_key_path(path),
                format!("`{MARK}` is no secret"),
                Some(suggestion.into()),
            );
        }
    });
}

/// Returns whether `node` already equals its redacted form, `shown`.
fn is_redaction_placeholder(node: &Node, shown: &str) -> bool {
    matches!(&node.value, Value::Scalar { text, .. } if text.trim_end() == shown)
}

impl RedactionRule {
    /// The rule for unknown keys, which are treated as secret.
    const UNKNOWN_KEY: Self = Self { secrecy: Secrecy::Secret, inside: None };

    fn for_document_root() -> Self {
        Self { secrecy: Secrecy::Open, inside: Some(NestedKeys::Section(Document::keys())) }
    }

    /// Returns the rule for the child key `name`.
    fn child(self, name: &str) -> Self {
        let of = |key: &Key| Self { secrecy: key.secrecy, inside: key.inside };
        match self.inside {
            _ if self.secrecy == Secrecy::Secret => self,
            Some(NestedKeys::Section(keys)) => {
                keys.iter().find(|key| key.name == name).map_or(Self::UNKNOWN_KEY, of)
            }
            Some(NestedKeys::Named(keys)) => Self { inside: Some(NestedKeys::Section(keys)), ..self },
            None if self.secrecy == Secrecy::Fields => Self {
                secrecy: if is_credential_name(name) { Secrecy::Secret } else { Secrecy::Open },
                inside: None,
            },
            None => self,
        }
    }
}

/// Returns whether a header or parameter name suggests a credential.
fn is_credential_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "-");
    name.ends_with("key") || CREDENTIAL_NAME_FRAGMENTS.iter().any(|word| name.contains(word))
}

/// Returns the redacted form of `text`, or `None` if it needs no redaction.
fn redacted_form(text: &str, secrecy: Secrecy) -> Option<Cow<'static, str>> {
    // `*` is the wildcard of match conditions and is never a secret. Neither is the name of a stored secret.
    if matches!(text, "" | "*") || secret_name(text).is_some() {
        return None;
    }
    match secrecy {
        _ if text.contains("PRIVATE KEY-----") => Some(MARK.into()),
        Secrecy::Secret | Secrecy::Fields => Some(MARK.into()),
        Secrecy::Query => {
            let (path, query) = text.split_once('?')?;
            (!query.is_empty()).then(|| format!("{path}?{MARK}").into())
        }
        Secrecy::Open => None,
    }
}

fn format_key_path(path: &[PathStep<'_>]) -> String {
    let steps = path.iter().enumerate().map(|(position, step)| match step {
        PathStep::Key(key) if position == 0 => (*key).to_owned(),
        PathStep::Key(key) => format!(".{key}"),
        PathStep::Index(index) => format!("[{index}]"),
    });
    steps.collect()
}

/// Calls `visit` with each secret, its replacement and its key path. Recursion is bounded by the parser's
/// depth limit.
fn visit_secrets<'a>(
    node: &'a Node,
    path: &mut Vec<PathStep<'a>>,
    known: RedactionRule,
    visit: &mut impl FnMut(&Node, Cow<'static, str>, &[PathStep<'_>]),
) {
    match &node.value {
        Value::Scalar { text, .. } => {
            if let Some(shown) = redacted_form(text, known.secrecy) {
                visit(node, shown, path);
            }
        }
        Value::List(items) => {
            for (place, item) in items.iter().enumerate() {
                path.push(PathStep::Index(place));
                visit_secrets(item, path, known, visit);
                path.pop();
            }
        }
        Value::Map(pairs) => {
            for (key, value) in pairs {
                let Value::Scalar { text, .. } = &key.value else { continue };
                path.push(PathStep::Key(text));
                visit_secrets(value, path, known.child(text), visit);
                path.pop();
            }
        }
    }
}

impl DocumentSecrets {
    fn find_in(root: &Node) -> Self {
        let mut secrets = Self { indicators: &SECRET_INDICATORS, ..Self::default() };
        visit_secrets(root, &mut Vec::new(), RedactionRule::for_document_root(), &mut |node, shown, _| {
            secrets.add(node, shown);
        });
        secrets
    }

    fn add(&mut self, node: &Node, shown: Cow<'static, str>) {
        let Value::Scalar { text, .. } = &node.value else { return };
        let query = text.split_once('?').filter(|_| shown != MARK);
        let hidden = query.map_or(text.as_str(), |(_, query)| query);
        // YAML aliases can use one value under several keys. If those keys redact it differently, hide the
        // whole value.
        let is_same = self.shown.get(&node.place).is_none_or(|known| *known == shown);
        self.shown.insert(node.place, if is_same { shown } else { MARK.into() });
        // Index fragments of the secret too, so that YAML comments that quote one are redacted: each line,
        // the token in `Bearer TOKEN`, and each value of `a=b&c=d`.
        let values = hidden.split('&').filter_map(|pair| Some(pair.split_once('=')?.1));
        let parts = hidden.lines().map(str::trim).chain(hidden.split_whitespace().next_back()).chain(values);
        parts.for_each(|part| self.prefix_index.add(part));
        self.prefix_index.add_short(hidden.split_whitespace().next_back().unwrap_or_default());
    }

    /// Returns `text` with the secrets redacted from values and comments.
    fn redact_text(&self, text: &str) -> String {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let mut out = String::with_capacity(text.len());
        let mut done = 0;
        for written in source_scalars(text) {
            self.redact_comments(&text[done..written.start], &mut out);
            done = written.start + written.raw.len();
            match self.shown.get(&written.place) {
                // Write the placeholder without quotes in a YAML block scalar, whose `|` or `>` header is
                // already in the output.
                Some(shown) if written.is_block => {
                    let shown = if shown.ends_with(MARK) { MARK } else { shown.as_ref() };
                    out.push_str(&written.with_trailing_whitespace(shown));
                }
                Some(shown) => out.push_str(&written.quoted_replacement(shown)),
                None => {
                    let (value, comment) = written.split_comment();
                    out.push_str(value);
                    self.redact_comments(comment, &mut out);
                }
            }
        }
        self.redact_comments(&text[done..], &mut out);
        out
    }

    /// Copies the text between two scalars, and redacts comments that may contain a secret.
    fn redact_comments(&self, text: &str, out: &mut String) {
        for line in text.split_inclusive('\n') {
            let Some(start) = line.find('#') else {
                out.push_str(line);
                continue;
            };
            let (before, comment) = line.split_at(start);
            let lower = comment.to_ascii_lowercase();
            let has_one = self.indicators.iter().any(|word| lower.contains(word))
                || self.prefix_index.matches_any_prefix(comment)
                || self.prefix_index.matches_short_secret(comment);
            out.push_str(before);
            if has_one {
                out.push_str("# ");
                out.push_str(MARK);
                out.push_str(&comment[comment.trim_end().len()..]);
            } else {
                out.push_str(comment);
            }
        }
    }
}

/// Yields the scalars that have a non-empty source span, in source order.
pub(crate) fn source_scalars(text: &str) -> impl Iterator<Item = SourceScalar<'_>> {
    // Convert the parser's character indexes to byte offsets.
    let mut offsets = text.char_indices().map(|(offset, _)| offset).chain([text.len()]).enumerate();
    let mut offset_of = move |index: usize| {
        let found = offsets.find(|(place, _)| *place >= index);
        found.map_or(text.len(), |(_, offset)| offset)
    };
    let mut last_index = None;
    // Stop at the first error, because the parser would repeat it forever.
    Parser::new_from_str(text).map_while(Result::ok).filter_map(move |event| {
        let (Event::Scalar(_, style, ..), span) = event else { return None };
        if span.is_empty() || last_index.is_some_and(|last| span.start.index() <= last) {
            return None;
        }
        last_index = Some(span.end.index());
        let (start, end) = (offset_of(span.start.index()), offset_of(span.end.index()));
        Some(SourceScalar {
            place: Place { line: span.start.line(), column: span.start.col() + 1 },
            start,
            raw: &text[start..end],
            is_block: matches!(style, ScalarStyle::Literal | ScalarStyle::Folded),
        })
    })
}

impl SourceScalar<'_> {
    /// Splits the source text after the closing quote, because the parser includes a comment that follows a quoted
    /// scalar in the scalar's span.
    pub(crate) fn split_comment(&self) -> (&str, &str) {
        let mut chars = self.raw.char_indices().peekable();
        if let Some((_, quote @ ('"' | '\''))) = chars.next().filter(|_| !self.is_block) {
            while let Some((offset, c)) = chars.next() {
                let is_doubled = c == '\'' && chars.peek().is_some_and(|(_, next)| *next == c);
                let is_escape = if quote == '"' { c == '\\' } else { is_doubled };
                if is_escape {
                    chars.next();
                } else if c == quote {
                    return self.raw.split_at(offset + 1);
                }
            }
        }
        (self.raw, "")
    }

    /// Splits the scalar's source text into its YAML anchor (`&name`), which may be empty, and its value.
    fn split_anchor(&self) -> (&str, &str) {
        let raw = self.raw.trim_end();
        let length = raw.find(char::is_whitespace).filter(|_| raw.starts_with('&')).unwrap_or(0);
        raw.split_at(raw.len() - raw[length..].trim_start().len())
    }

    /// Returns source text that replaces this scalar with the quoted `value`.
    fn quoted_replacement(&self, value: &str) -> String {
        let value = serde_json::to_string(value).expect("a string always serializes to JSON");
        self.with_trailing_whitespace(&format!("{}{value}", self.split_anchor().0))
    }

    /// Appends this scalar's trailing whitespace to `text`, to preserve the layout after a block scalar.
    fn with_trailing_whitespace(&self, text: &str) -> String {
        format!("{text}{}", &self.raw[self.raw.trim_end().len()..])
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[track_caller]
    fn assert_redacts_to(text: &str, expected: &str) {
        assert_eq!(redact(text), expected);
    }

    #[test]
    fn a_document_without_secrets_is_unchanged() {
        let text = "# a comment\nroutes: [{ name: a, service: b }]  # key\nbudgets: { b: { key: global } }\n";
        assert!(matches!(redact(text), Cow::Borrowed(same) if same == text));
    }

    #[test]
    fn surrogate_pair_escapes_do_not_shift_redaction() {
        let secret = "hunter2-hunter2";
        let with = |body: &str, secret: &str| {
            format!(
                "{{\"routes\": [{{\"respond\": {{\"body\": \"{body}\"}}}}], \"policies\": {{\"a\": {{\"jwt\": {{\"secret\": \"{secret}\"}}}}}}}}"
            )
        };
        let text = with("\\ud83d\\udea7 \\u2705", secret);
        assert_redacts_to(&text, &with("\u{1f6a7} \\u2705", MARK));
        let kept = keep::keep_secrets(&with("\\ud83d\\udea7!", MARK), &text).into_owned();
        assert_eq!(kept, with("\u{1f6a7}!", secret));
    }

    #[test]
    fn only_secrets_are_redacted() {
        assert_redacts_to(
            "policies:\n  a: { jwt: { algorithms: [HS256], secret: 'hunter2-hunter2' } } # é, not hunter2-hunter2\n  b:\n    basic_auth:\n      users:\n        ann: $2b$05$abc   # hers\n        \"bob\": \"$2b$05$def\"\n",
            "policies:\n  a: { jwt: { algorithms: [HS256], secret: \"***\" } } # ***\n  b:\n    basic_auth:\n      users:\n        ann: \"***\"   # hers\n        \"bob\": \"***\"\n",
        );
        assert_redacts_to(
            r#"{"policies":{"é":{"api_key":{"keys":[{"name":"x","sha256":"00ff"}]}},"h":{"request_headers":{"set":{"Authorization":"Basic x","cache-control":"a"}}}}}"#,
            r#"{"policies":{"é":{"api_key":{"keys":[{"name":"x","sha256":"***"}]}},"h":{"request_headers":{"set":{"Authorization":"***","cache-control":"a"}}}}}"#,
        );
    }

    #[test]
    fn secrets_in_block_scalars_aliases_and_comments_are_redacted() {
        assert_redacts_to(
            "policies:\n  a:\n    jwt:\n      secret: |\n        line one\n        line two\n      issuer: me\n",
            "policies:\n  a:\n    jwt:\n      secret: |\n        ***\n      issuer: me\n",
        );
        let hidden = redact("certificates:\n  c:\n    key: >-\n      aaa\n      bbb\n\n# end\nroutes: []\n");
        assert!(hidden.contains("# end\nroutes: []") && !hidden.contains("bbb"), "{hidden}");
        let hidden = redact("policies:\n  a: { jwt: { issuer: &i hunter22, secret: *i } }\n");
        assert_eq!(hidden, "policies:\n  a: { jwt: { issuer: &i \"***\", secret: *i } }\n");
        assert_redacts_to("# secret: old\nroutes: []\n", "# ***\nroutes: []\n");
        assert_redacts_to(
            "policies:\n  a: { request_headers: { set: { Authorization: Bearer hunter2 } } } # hunter2\n",
            "policies:\n  a: { request_headers: { set: { Authorization: \"***\" } } } # ***\n",
        );
        assert_redacts_to(
            "services: { a: { note: \"-----BEGIN PRIVATE KEY-----\" } }\n",
            "services: { a: { note: \"***\" } }\n",
        );
    }

    #[test]
    fn unknown_keys_are_redacted() {
        assert_redacts_to(
            "services: { a: { new: t0ps3cr3t, timeouts: { newer: [t0ps3cr3t] }, balance: random } }\nnewest: t0ps3cr3t\n",
            "services: { a: { new: \"***\", timeouts: { newer: [\"***\"] }, balance: random } }\nnewest: \"***\"\n",
        );
    }

    #[test]
    fn credential_headers_and_query_strings_are_redacted() {
        assert_redacts_to(
            "policies:\n  a: { request_headers: { set: { X-Api_Key: s1 } }, response_headers: { add: { X-Zone: b, Set-Cookie: c } } }\n",
            "policies:\n  a: { request_headers: { set: { X-Api_Key: \"***\" } }, response_headers: { add: { X-Zone: b, Set-Cookie: \"***\" } } }\n",
        );
        assert_redacts_to(
            "routes:\n- match: { headers: { x-token: abc, accept: text/html, x-key: \"*\" }, query: { v: \"2\", key: k } }\n  respond: { headers: { x-id: me } }\n",
            "routes:\n- match: { headers: { x-token: \"***\", accept: text/html, x-key: \"*\" }, query: { v: \"2\", key: \"***\" } }\n  respond: { headers: { x-id: me } }\n",
        );
        assert_redacts_to(
            "services: { query: { health_check: { path: /up?key=hunter22 } }, set: { balance: random } } # hunter22\n",
            "services: { query: { health_check: { path: \"/up?***\" } }, set: { balance: random } } # ***\n",
        );
        assert_redacts_to(
            "policies:\n  a: { jwt: { jwks_url: 'http://i/k?t=1' } }\n  b: { forward_auth: { path: /ask?, service: s } }\n",
            "policies:\n  a: { jwt: { jwks_url: \"http://i/k?***\" } }\n  b: { forward_auth: { path: /ask?, service: s } }\n",
        );
    }

    /// A quadratic implementation would take a minute. The test measures thread CPU time, so that parallel
    /// tests do not affect it.
    #[test]
    fn redaction_is_not_quadratic_in_secrets_and_comments() {
        let mut text = String::from("policies:\n  a:\n    request_headers:\n      set:\n");
        for number in 0..10_000 {
            text.push_str(&format!("        token{number}: k{number:07}\n"));
        }
        for number in 0..120_000 {
            text.push_str(&format!("#{number:010}\n"));
        }
        let used = || rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).tv_sec;
        let began = used();
        let hidden = redact(&text);
        assert_eq!((hidden.matches(MARK).count(), hidden.lines().count()), (10_000, text.lines().count()));
        assert!(used() - began < 20, "{} s", used() - began);
    }

    #[test]
    fn a_redacted_document_fails_validation() {
        let text = "policies:\n  a: { jwt: { algorithms: [HS256], secret: \"***\" } }\n";
        let problems = crate::check::document(text).unwrap_err();
        let problem = problems.iter().find(|problem| problem.problem.contains("***")).unwrap();
        assert_eq!((problem.path.as_str(), problem.line), ("policies.a.jwt.secret", 2));
    }

    proptest::proptest! {
        #[test]
        fn secrets_are_redacted_in_every_scalar_style(secret in "[a-z0-9 é:#'\"\\\\{}\\[\\],&*!|>%@`-]{6,24}", style in 0..4usize) {
            let secret = format!("q7{}z9", secret.trim());
            let written = match style {
                0 => serde_json::to_string(&secret).unwrap(),
                1 => format!("'{}'", secret.replace('\'', "''")),
                2 => format!("|\n        {secret}"),
                _ => secret.clone(),
            };
            let text = format!(
                "policies:\n  a:\n    jwt:\n      secret: {written}\n      issuer: here # now\nroutes: []\n"
            );
            let hidden = redact(&text);
            proptest::prop_assert!(!hidden.contains(&secret), "{}", hidden);
            if yaml::parse(&text).is_ok() {
                let before = yaml::parse(&text).unwrap().unwrap();
                let after = yaml::parse(&hidden).unwrap();
                proptest::prop_assert!(after.is_some(), "{}", text);
                let routes = |root: &Node| matches!(&root.value, Value::Map(pairs) if pairs.len() == 2);
                proptest::prop_assert_eq!(routes(&before), routes(&after.unwrap()), "{}\n{}", text, hidden);
            }
        }
    }
}
