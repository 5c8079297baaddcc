//! A gateway document without its secrets, for callers that are not administrators.
//!
//! Job: [`redact`] replaces what is secret by [`MARK`] and leaves the rest of the text as it was written, comments too;
//! [`keep::keep_secrets`] puts the secrets back into a text that was made of such a copy; [`refuse_marks`] has the
//! marks refused that are left. Invariants: the tables of keys say what is secret, and what they do not have is; the
//! time grows with the length of the text and with nothing else. Neighbours: `check` calls the last, the admin API the
//! others.

mod beginnings;
pub mod keep;

use std::{borrow::Cow, collections::BTreeMap};

use saphyr_parser::{Event, Parser, ScalarStyle};

use self::beginnings::Beginnings;
use super::{
    document::Document,
    key::{Inside, Key, Secrecy},
    problem::{Place, Report},
    table::Table,
    yaml::{self, Node, Value},
};

/// Stands where a secret was.
pub const MARK: &str = "***";

/// What a comment with an old secret has in it, most probably.
const SUSPICIOUS: [&str; 7] = ["secret:", "\"secret\"", "sha256", "private key", "$2a$", "$2b$", "$argon2"];

/// What a header field or a query parameter is called that proves something.
const CREDENTIALS: [&str; 8] =
    ["auth", "token", "secret", "passw", "apikey", "api-key", "cookie", "credential"];

/// What the tables say of a place in the document.
#[derive(Clone, Copy)]
struct Known {
    secrecy: Secrecy,
    inside: Option<Inside>,
}

/// What must not be shown of a document.
#[derive(Default)]
struct Secrets {
    /// What is shown instead. An alias has the place of what it stands for.
    shown: BTreeMap<Place, Cow<'static, str>>,
    beginnings: Beginnings,
}

/// A single value as it is written in a text.
struct Written<'a> {
    place: Place,
    /// The byte at which it begins.
    start: usize,
    /// With its anchor, and the space after it.
    raw: &'a str,
    /// Written as lines of their own, after a `|` or `>`.
    is_block: bool,
}

/// The text of a valid document with every secret replaced by [`MARK`]; as it is if it has none.
#[must_use]
pub fn redact(text: &str) -> Cow<'_, str> {
    match yaml::joined(text) {
        Cow::Borrowed(text) => redact_joined(text),
        Cow::Owned(text) => Cow::Owned(redact_joined(&text).into_owned()),
    }
}

fn redact_joined(text: &str) -> Cow<'_, str> {
    let Ok(Some(root)) = yaml::parse(text) else { return Cow::Borrowed("") };
    let secrets = Secrets::of(&root);
    let redacted = secrets.replaced(text);
    if secrets.shown.is_empty() && redacted == text {
        return Cow::Borrowed(text);
    }
    if yaml::parse(&redacted).is_ok_and(|root| root.is_some_and(|root| all_gone(&root))) {
        return Cow::Owned(redacted);
    }
    Cow::Borrowed("# this document cannot be shown without its secrets\n")
}

/// Whether nothing but marks stands where secrets belong.
fn all_gone(root: &Node) -> bool {
    let mut gone = true;
    walk(root, &mut Vec::new(), Known::document(), &mut |node, shown, _| gone &= is_mark(node, &shown));
    gone
}

/// Reports every [`MARK`] that stands where a secret belongs.
pub(super) fn refuse_marks(root: &Node, report: &Report) {
    walk(root, &mut Vec::new(), Known::document(), &mut |node, shown, path| {
        if is_mark(node, &shown) {
            let path = path.join(".").replace(".[", "[");
            let suggestion = "write what belongs here, which `gogate config get --secrets` has; a mark keeps it only where the current version shows the same one";
            report.add(node.place, &path, format!("`{MARK}` is no secret"), Some(suggestion.into()));
        }
    });
}

/// Whether `node` is what would be shown of it.
fn is_mark(node: &Node, shown: &str) -> bool {
    matches!(&node.value, Value::Scalar { text, .. } if text.trim_end() == shown)
}

// === impl Known ===

impl Known {
    /// What no table has is secret.
    const NOTHING: Self = Self { secrecy: Secrecy::Secret, inside: None };

    fn document() -> Self {
        Self { secrecy: Secrecy::Open, inside: Some(Inside::Section(Document::keys())) }
    }

    /// The value of `name` in a mapping at this place.
    fn child(self, name: &str) -> Self {
        let of = |key: &Key| Self { secrecy: key.secrecy, inside: key.inside };
        match self.inside {
            _ if self.secrecy == Secrecy::Secret => self,
            Some(Inside::Section(keys)) => keys.iter().find(|key| key.name == name).map_or(Self::NOTHING, of),
            Some(Inside::Named(keys)) => Self { inside: Some(Inside::Section(keys)), ..self },
            None if self.secrecy == Secrecy::Fields => Self {
                secrecy: if is_credential(name) { Secrecy::Secret } else { Secrecy::Open },
                inside: None,
            },
            None => self,
        }
    }
}

/// Whether a field of this name proves who sends it.
fn is_credential(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "-");
    name.ends_with("key") || CREDENTIALS.iter().any(|word| name.contains(word))
}

/// What is shown of `text`; none: all of it.
fn masked(text: &str, secrecy: Secrecy) -> Option<Cow<'static, str>> {
    // `*` is any value where one is matched, and no secret anywhere.
    if matches!(text, "" | "*") {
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

/// Visits every value that is not shown as it is, with what is shown instead. The recursion is bounded as the tree is.
fn walk(
    node: &Node,
    path: &mut Vec<String>,
    known: Known,
    visit: &mut impl FnMut(&Node, Cow<'static, str>, &[String]),
) {
    match &node.value {
        Value::Scalar { text, .. } => {
            if let Some(shown) = masked(text, known.secrecy) {
                visit(node, shown, path);
            }
        }
        Value::List(items) => {
            for (place, item) in items.iter().enumerate() {
                path.push(format!("[{place}]"));
                walk(item, path, known, visit);
                path.pop();
            }
        }
        Value::Map(pairs) => {
            for (key, value) in pairs {
                let Value::Scalar { text, .. } = &key.value else { continue };
                path.push(text.clone());
                walk(value, path, known.child(text), visit);
                path.pop();
            }
        }
    }
}

// === impl Secrets ===

impl Secrets {
    fn of(root: &Node) -> Self {
        let mut secrets = Self::default();
        walk(root, &mut Vec::new(), Known::document(), &mut |node, shown, _| secrets.add(node, shown));
        secrets
    }

    fn add(&mut self, node: &Node, shown: Cow<'static, str>) {
        let Value::Scalar { text, .. } = &node.value else { return };
        let query = text.split_once('?').filter(|_| shown != MARK);
        let hidden = query.map_or(text.as_str(), |(_, query)| query);
        // What is hidden at one place is not shown at another that has it by an alias.
        let is_same = self.shown.get(&node.place).is_none_or(|known| *known == shown);
        self.shown.insert(node.place, if is_same { shown } else { MARK.into() });
        // A block of lines is indented in the text.
        // What follows a scheme, as in `Bearer TOKEN`, is a secret by itself, and so is each value of `a=b&c=d`.
        let values = hidden.split('&').filter_map(|pair| Some(pair.split_once('=')?.1));
        let parts = hidden.lines().map(str::trim).chain(hidden.split_whitespace().next_back()).chain(values);
        parts.for_each(|part| self.beginnings.add(part));
    }

    /// `text` with marks for the values at the places, and in comments.
    fn replaced(&self, text: &str) -> String {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let mut out = String::with_capacity(text.len());
        let mut done = 0;
        for written in scalars(text) {
            self.gap(&text[done..written.start], &mut out);
            done = written.start + written.raw.len();
            match self.shown.get(&written.place) {
                // What says that it is one stands before it.
                Some(_) if written.is_block => out.push_str(&written.with_space(MARK)),
                Some(shown) => out.push_str(&written.quoted(shown)),
                None => out.push_str(written.raw),
            }
        }
        self.gap(&text[done..], &mut out);
        out
    }

    /// What stands between two values: a comment may have an old secret.
    fn gap(&self, text: &str, out: &mut String) {
        for line in text.split_inclusive('\n') {
            let Some(start) = line.find('#') else {
                out.push_str(line);
                continue;
            };
            let (before, comment) = line.split_at(start);
            let lower = comment.to_ascii_lowercase();
            let has_one =
                SUSPICIOUS.iter().any(|word| lower.contains(word)) || self.beginnings.any_in(comment);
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

// === impl Written ===

/// The single values of `text` that take room in it, in their order.
fn scalars(text: &str) -> impl Iterator<Item = Written<'_>> {
    // The parser counts characters.
    let mut offsets = text.char_indices().map(|(offset, _)| offset).chain([text.len()]).enumerate();
    let mut offset_of = move |index: usize| {
        let found = offsets.find(|(place, _)| *place >= index);
        found.map_or(text.len(), |(_, offset)| offset)
    };
    let mut last_index = None;
    // After an error, the parser repeats it without end.
    Parser::new_from_str(text).map_while(Result::ok).filter_map(move |event| {
        let (Event::Scalar(_, style, ..), span) = event else { return None };
        if span.is_empty() || last_index.is_some_and(|last| span.start.index() <= last) {
            return None;
        }
        last_index = Some(span.end.index());
        let (start, end) = (offset_of(span.start.index()), offset_of(span.end.index()));
        Some(Written {
            place: Place { line: span.start.line(), column: span.start.col() + 1 },
            start,
            raw: &text[start..end],
            is_block: matches!(style, ScalarStyle::Literal | ScalarStyle::Folded),
        })
    })
}

impl Written<'_> {
    /// The anchor, which an alias elsewhere needs, and the rest.
    fn parts(&self) -> (&str, &str) {
        let raw = self.raw.trim_end();
        let length = raw.find(char::is_whitespace).filter(|_| raw.starts_with('&')).unwrap_or(0);
        raw.split_at(raw.len() - raw[length..].trim_start().len())
    }

    /// `value` in its place, in quotes.
    fn quoted(&self, value: &str) -> String {
        let value = serde_json::to_string(value).expect("a text is JSON");
        self.with_space(&format!("{}{value}", self.parts().0))
    }

    /// `text`, and the space after the value: a block has its line end, and the space before what follows it.
    fn with_space(&self, text: &str) -> String {
        format!("{text}{}", &self.raw[self.raw.trim_end().len()..])
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[track_caller]
    fn check(text: &str, expected: &str) {
        assert_eq!(redact(text), expected);
    }

    #[test]
    fn a_text_without_secrets_stays_as_it_is() {
        let text = "# a comment\nroutes: [{ name: a, service: b }]  # key\nbudgets: { b: { key: global } }\n";
        assert!(matches!(redact(text), Cow::Borrowed(same) if same == text));
    }

    #[test]
    fn characters_that_json_writes_as_two_escapes_hide_and_show_nothing_else() {
        let secret = "hunter2-hunter2";
        let with = |body: &str, secret: &str| {
            format!(
                "{{\"routes\": [{{\"respond\": {{\"body\": \"{body}\"}}}}], \"policies\": {{\"a\": {{\"jwt\": {{\"secret\": \"{secret}\"}}}}}}}}"
            )
        };
        let text = with("\\ud83d\\udea7 \\u2705", secret);
        check(&text, &with("\u{1f6a7} \\u2705", MARK));
        let kept = keep::keep_secrets(&with("\\ud83d\\udea7!", MARK), &text).into_owned();
        assert_eq!(kept, with("\u{1f6a7}!", secret));
    }

    #[test]
    fn secrets_are_marked_and_all_else_stays() {
        check(
            "policies:\n  a: { jwt: { algorithms: [HS256], secret: 'hunter2-hunter2' } } # é, not hunter2-hunter2\n  b:\n    basic_auth:\n      users:\n        ann: $2b$05$abc   # hers\n        \"bob\": \"$2b$05$def\"\n",
            "policies:\n  a: { jwt: { algorithms: [HS256], secret: \"***\" } } # ***\n  b:\n    basic_auth:\n      users:\n        ann: \"***\"   # hers\n        \"bob\": \"***\"\n",
        );
        check(
            r#"{"policies":{"é":{"api_key":{"keys":[{"name":"x","sha256":"00ff"}]}},"h":{"request_headers":{"set":{"Authorization":"Basic x","cache-control":"a"}}}}}"#,
            r#"{"policies":{"é":{"api_key":{"keys":[{"name":"x","sha256":"***"}]}},"h":{"request_headers":{"set":{"Authorization":"***","cache-control":"a"}}}}}"#,
        );
    }

    #[test]
    fn a_block_an_alias_and_a_commented_secret_are_secrets_too() {
        check(
            "policies:\n  a:\n    jwt:\n      secret: |\n        line one\n        line two\n      issuer: me\n",
            "policies:\n  a:\n    jwt:\n      secret: |\n        ***\n      issuer: me\n",
        );
        let hidden = redact("certificates:\n  c:\n    key: >-\n      aaa\n      bbb\n\n# end\nroutes: []\n");
        assert!(hidden.contains("# end\nroutes: []") && !hidden.contains("bbb"), "{hidden}");
        let hidden = redact("policies:\n  a: { jwt: { issuer: &i hunter22, secret: *i } }\n");
        assert_eq!(hidden, "policies:\n  a: { jwt: { issuer: &i \"***\", secret: *i } }\n");
        check("# secret: old\nroutes: []\n", "# ***\nroutes: []\n");
        check(
            "policies:\n  a: { request_headers: { set: { Authorization: Bearer hunter2 } } } # hunter2\n",
            "policies:\n  a: { request_headers: { set: { Authorization: \"***\" } } } # ***\n",
        );
        check(
            "services: { a: { note: \"-----BEGIN PRIVATE KEY-----\" } }\n",
            "services: { a: { note: \"***\" } }\n",
        );
    }

    #[test]
    fn what_no_table_has_is_hidden() {
        check(
            "services: { a: { new: t0ps3cr3t, timeouts: { newer: [t0ps3cr3t] }, balance: random } }\nnewest: t0ps3cr3t\n",
            "services: { a: { new: \"***\", timeouts: { newer: [\"***\"] }, balance: random } }\nnewest: \"***\"\n",
        );
    }

    #[test]
    fn what_is_injected_or_matched_is_hidden_where_its_name_says_that_it_proves_something() {
        check(
            "policies:\n  a: { request_headers: { set: { X-Api_Key: s1 } }, response_headers: { add: { X-Zone: b, Set-Cookie: c } } }\n",
            "policies:\n  a: { request_headers: { set: { X-Api_Key: \"***\" } }, response_headers: { add: { X-Zone: b, Set-Cookie: \"***\" } } }\n",
        );
        check(
            "routes:\n- match: { headers: { x-token: abc, accept: text/html, x-key: \"*\" }, query: { v: \"2\", key: k } }\n  respond: { headers: { x-id: me } }\n",
            "routes:\n- match: { headers: { x-token: \"***\", accept: text/html, x-key: \"*\" }, query: { v: \"2\", key: \"***\" } }\n  respond: { headers: { x-id: me } }\n",
        );
        check(
            "services: { query: { health_check: { path: /up?key=hunter22 } }, set: { balance: random } } # hunter22\n",
            "services: { query: { health_check: { path: \"/up?***\" } }, set: { balance: random } } # ***\n",
        );
        check(
            "policies:\n  a: { jwt: { jwks_url: 'http://i/k?t=1' } }\n  b: { forward_auth: { path: /ask?, service: s } }\n",
            "policies:\n  a: { jwt: { jwks_url: \"http://i/k?***\" } }\n  b: { forward_auth: { path: /ask?, service: s } }\n",
        );
    }

    /// Comparing each comment with each secret takes a minute. Other tests do not count: it is the time of this thread.
    #[test]
    fn the_work_does_not_grow_with_secrets_times_comments() {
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
    fn a_redacted_copy_is_no_document() {
        let text = "policies:\n  a: { jwt: { algorithms: [HS256], secret: \"***\" } }\n";
        let problems = crate::check::document(text).unwrap_err();
        let problem = problems.iter().find(|problem| problem.problem.contains("***")).unwrap();
        assert_eq!((problem.path.as_str(), problem.line), ("policies.a.jwt.secret", 2));
    }

    proptest::proptest! {
        #[test]
        fn no_secret_is_left_however_it_is_written(secret in "[a-z0-9 é:#'\"\\\\{}\\[\\],&*!|>%@`-]{6,24}", style in 0..4usize) {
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
