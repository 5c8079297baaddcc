//! The gateway document that an import makes, as text: sections in order, and notes beside what they are about.
//!
//! Invariant: whatever a file contained, the text is valid YAML, and no comment ends before its line does.

use std::{collections::BTreeSet, fmt::Write};

pub(super) use serde_json::{Value as Json, json};

use super::values::is_in;
use gogate_config::{Problem, check};

/// Columns up to which a value stands on one line.
const WIDTH: usize = 110;
/// Characters of the original that a comment repeats.
const SHOWN_MAX: usize = 160;
/// Keys that come first; the others follow by name.
const FIRST: &str = "name listeners address match host one_level path path_prefix path_regex service split redirect respond \
                     to status regex cert_file domains endpoints rate per burst";
/// Headers that gogate manages itself.
pub(super) const MANAGED: &str = "connection content-length expect keep-alive te transfer-encoding upgrade";

/// A line of the original that somebody has to translate by hand.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Note {
    /// `line 3`, with the file in front if there are several.
    pub(super) place: String,
    pub(super) text: String,
}

/// Names and values; what is null, or an empty list, counts as missing.
pub(super) type Section = Vec<(String, Json)>;

/// A name for it, and its value.
pub(super) type Policy = (String, Json);

#[derive(Debug, Default)]
pub(super) struct Document {
    /// What to know before anything else.
    pub(super) first: BTreeSet<&'static str>,
    pub(super) by_hand: Vec<Note>,
    pub(super) listeners: Section,
    pub(super) certificates: Section,
    pub(super) services: Section,
    /// Each with the reason, if it is closed.
    pub(super) routes: Vec<(Option<Note>, Json)>,
    pub(super) policies: Section,
    pub(super) budgets: Section,
    pub(super) trusted_proxies: Vec<String>,
    /// Why clients may not have the addresses that they had: routes that ask for them are closed.
    pub(super) other_clients: Option<Note>,
    pub(super) body_bytes: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct Edit {
    pub(super) remove: Vec<String>,
    set: Vec<(String, String)>,
    add: Vec<(String, String)>,
}

/// The name of the entry with this value, which is added if there is none. Not for what counts requests: two equal limits
/// are two, see [`added`].
pub(super) fn named(section: &mut Section, hint: &str, value: Json) -> String {
    let known = section.iter().find(|(_, known)| *known == value).map(|(name, _)| name.clone());
    known.unwrap_or_else(|| added(section, hint, value))
}

pub(super) fn added(section: &mut Section, hint: &str, value: Json) -> String {
    let name = unique(hint, section.iter().map(|(known, _)| known.as_str()));
    section.push((name.clone(), value));
    name
}

/// A free and valid name: the hint, or with a number behind it.
pub(super) fn unique<'a>(hint: &str, taken: impl Iterator<Item = &'a str>) -> String {
    let words = hint.split(|c: char| !(c.is_ascii_alphanumeric() || "_.".contains(c)));
    let words = words.map(|word| word.trim_matches(['.', '_'])).filter(|word| !word.is_empty());
    let base = words.take(12).collect::<Vec<_>>().join("-");
    let base = if base.is_empty() { "default" } else { &base[..base.len().min(100)] };
    let taken: Vec<&str> = taken.filter(|name| name.starts_with(base)).collect();
    let numbered = (taken.len() + 1..).map(|number| format!("{base}-{number}"));
    let mut names = std::iter::once(base.to_owned()).chain(numbered);
    names.find(|name| !taken.contains(&name.as_str())).unwrap_or_default()
}

/// The first thing that `gogate check` says against sections of a document.
pub(super) fn problem(mut sections: Json) -> Option<Problem> {
    sections["listeners"] = json!({ "web": { "address": "0.0.0.0:80" } });
    check::document(&inline(&sections)).err()?.into_iter().next()
}

impl Edit {
    /// Of equal names, the last counts.
    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.set.retain(|(known, _)| !known.eq_ignore_ascii_case(name));
        self.set.push((name.to_owned(), value.to_owned()));
    }

    /// False: a policy adds a header once.
    pub(super) fn add(&mut self, name: &str, value: &str) -> bool {
        let is_new = !self.add.iter().any(|(known, _)| known.eq_ignore_ascii_case(name));
        self.add.extend(is_new.then(|| (name.to_owned(), value.to_owned())));
        is_new
    }

    /// `request_headers` or `response_headers`, with a name for the policy; none: nothing changes.
    pub(super) fn policy(mut self, key: &str) -> Option<Policy> {
        self.remove.sort_by_key(|name| name.to_ascii_lowercase());
        self.remove.dedup_by(|one, other| one.eq_ignore_ascii_case(other));
        self.remove.retain(|name| !is_in(MANAGED, name));
        let mut edit = json!({ "remove": self.remove });
        for (key, headers) in [("set", self.set), ("add", self.add)] {
            for (name, value) in headers.into_iter().filter(|(name, _)| !is_in(MANAGED, name)) {
                edit[key][name] = value.into();
            }
        }
        (!fields(&edit).is_empty()).then(|| (key.replace('_', "-"), json!({ key: edit })))
    }
}

/// What is not missing, in order.
pub(super) fn fields(value: &Json) -> Vec<(&String, &Json)> {
    let mut all: Vec<_> = value.as_object().into_iter().flatten().collect();
    all.retain(|(_, value)| !value.is_null() && !value.as_array().is_some_and(Vec::is_empty));
    all.sort_by_key(|(key, _)| FIRST.split(' ').position(|first| first == *key).unwrap_or(usize::MAX));
    all
}

fn inline(value: &Json) -> String {
    match value {
        Json::String(text) => scalar(text),
        Json::Array(items) => format!("[{}]", items.iter().map(inline).collect::<Vec<_>>().join(", ")),
        Json::Object(_) => {
            let field = |(key, value): &(&String, &Json)| format!("{}: {}", scalar(key), inline(value));
            let fields = fields(value).iter().map(field).collect::<Vec<_>>().join(", ");
            if fields.is_empty() { "{}".to_owned() } else { format!("{{ {fields} }}") }
        }
        other => other.to_string(),
    }
}

/// After `KEY:` or `-`, which ended in column `column`; what does not fit is indented by `indent`.
fn write(value: &Json, text: &mut String, column: usize, indent: usize) {
    let inline = inline(value);
    match value {
        _ if column + inline.len() < WIDTH || inline.len() < 3 => text.extend([" ", &inline]),
        Json::Array(items) => {
            for item in items {
                let _ = write!(text, "\n{:indent$}-", "");
                write(item, text, indent + 1, indent + 2);
            }
        }
        Json::Object(_) => {
            for (place, (key, value)) in fields(value).into_iter().enumerate() {
                let key = scalar(key);
                // The first one stands behind the `-` of an item.
                let _ = match place == 0 && text.ends_with('-') {
                    true => write!(text, " {key}:"),
                    false => write!(text, "\n{:indent$}{key}:", ""),
                };
                write(value, text, indent + key.len() + 1, indent + 2);
            }
        }
        _ => text.extend([" ", &inline]),
    }
}

/// A text without quotes where YAML takes it for the same text, and as JSON writes it elsewhere.
fn scalar(text: &str) -> String {
    /// In YAML 1.1, too, which Helm reads.
    const NO_TEXTS: [&str; 9] = ["true", "false", "null", "on", "off", "yes", "no", "y", "n"];
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_./".contains(&b))
        && !["0x", "0o"].iter().any(|base| text.starts_with(base))
        && text.parse::<f64>().is_err()
        && !NO_TEXTS.iter().any(|other| other.eq_ignore_ascii_case(text));
    if is_plain { text.to_owned() } else { Json::from(text).to_string() }
}

/// YAML allows few control characters, and none that ends a comment's line early.
fn one_line(text: &str) -> String {
    let is_breaking = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}');
    text.chars().map(|c| if is_breaking(c) { ' ' } else { c }).collect()
}

impl Note {
    pub(super) fn new(place: &str, original: &str, hint: &str) -> Self {
        let end = original.char_indices().nth(SHOWN_MAX).map(|(end, _)| end);
        let shown = end.map_or_else(|| original.to_owned(), |end| format!("{}…", &original[..end]));
        let text = if hint.is_empty() { shown } else { format!("{shown} ({hint})") };
        Self { place: place.to_owned(), text }
    }

    fn write(&self, text: &mut String, indent: usize) {
        let (place, what) = (one_line(&self.place), one_line(&self.text));
        let _ = writeln!(text, "{:indent$}# by hand: {place}: not translated: {what}", "");
    }
}

impl Document {
    /// Trusts the proxies in these networks; none: gogate cannot know clients as the original does.
    pub(super) fn trust(&mut self, networks: Option<Vec<String>>, note: Note) {
        self.other_clients = networks.is_none().then_some(note);
        self.by_hand.extend(self.other_clients.clone());
        self.trusted_proxies = networks.unwrap_or_default();
    }

    pub(super) fn by_hand(&mut self, note: Note) {
        if !self.by_hand.contains(&note) {
            self.by_hand.push(note);
        }
    }

    pub(super) fn text(&self, names: &str) -> String {
        let mut text = format!("# A gateway document, made of {} by `gogate import`.\n", one_line(names));
        text.extend(self.first.iter().flat_map(|line| ["# ", line, "\n"]));
        if self.routes.iter().any(|(note, _)| note.is_some()) {
            text.push_str("# Routes with a comment `by hand` respond with 503 until you translate it.\n");
        }
        self.by_hand.iter().for_each(|note| note.write(&mut text, 0));
        section(&mut text, "listeners", &self.listeners);
        section(&mut text, "certificates", &self.certificates);
        section(&mut text, "services", &self.services);
        text.extend((!self.routes.is_empty()).then_some("\nroutes:\n"));
        for (note, route) in &self.routes {
            note.iter().for_each(|note| note.write(&mut text, 2));
            text.push_str("  -");
            write(route, &mut text, 3, 4);
            text.push('\n');
        }
        section(&mut text, "policies", &self.policies);
        section(&mut text, "budgets", &self.budgets);
        if !self.trusted_proxies.is_empty() {
            let _ = writeln!(text, "\ntrusted_proxies: {}", inline(&json!(self.trusted_proxies)));
        }
        if let Some(bytes) = &self.body_bytes {
            let _ = writeln!(text, "\nlimits: {{ body_bytes: {bytes} }}");
        }
        text
    }
}

fn section(text: &mut String, name: &str, entries: &Section) {
    if !entries.is_empty() {
        let _ = writeln!(text, "\n{name}:");
    }
    for (key, value) in entries {
        let key = scalar(key);
        let _ = write!(text, "  {key}:");
        write(value, text, key.len() + 3, 4);
        text.push('\n');
    }
}
