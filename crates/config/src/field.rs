//! Typed access to a YAML tree, with error messages and suggestions.
//!
//! Parsing continues after a problem, so that an operator sees all problems at once. A key with a null value
//! is treated as absent.

use std::{
    collections::HashMap,
    fmt::{self, Display},
    time::Duration,
};

use super::{
    interruption::checkpoint,
    key::Key,
    problem::{Place, Report, shown, shown_or_borrowed},
    reference_syntax::secret_name,
    yaml::{Node, Style, Value},
};

/// The typical memory for the parsed form of one entry of a mapping or list.
const BYTES_PER_ENTRY: usize = 256;

/// Maps other proxies' key names (without `_` and `-`) to gogate's, for suggestions.
const FOREIGN_KEY_NAMES: &[(&str, &str)] = &[
    ("gzip", "compress"),
    ("compression", "compress"),
    ("encode", "compress"),
    ("ipallowlist", "ip_allow"),
    ("ipwhitelist", "ip_allow"),
    ("allow", "ip_allow"),
    ("deny", "ip_deny"),
    ("ratelimiting", "rate_limit"),
    ("limitreq", "rate_limit"),
    ("rewrite", "replace_path"),
    ("uristripprefix", "strip_prefix"),
    ("keyauth", "api_key"),
    ("authrequest", "forward_auth"),
    ("extauth", "forward_auth"),
    ("externalauth", "ext_authz"),
    ("opa", "ext_authz"),
    ("wasm", "ext_proc"),
    ("lua", "ext_proc"),
    ("openidconnect", "oidc"),
    ("sso", "oidc"),
    ("satisfy", "any_of"),
    ("headers", "request_headers"),
    ("clientmaxbodysize", "body_limit"),
    ("anyof", "policies"),
    ("middlewares", "policies"),
    ("plugins", "policies"),
    ("filters", "policies"),
    ("routers", "routes"),
    ("entrypoints", "listeners"),
    ("upstreams", "services"),
    ("clusters", "services"),
    ("backends", "services"),
    ("backend", "service"),
    ("upstream", "service"),
    ("proxypass", "service"),
    ("return", "respond"),
    ("servers", "endpoints"),
    ("targets", "endpoints"),
    ("loadbalancer", "balance"),
    ("listen", "address"),
    ("url", "address"),
    ("ssl", "tls"),
];

/// Keys that users guess, each with a key that identifies the section and with the form that the section has instead.
const KEY_ADVICE: &[(&[&str], &str, &str)] = &[
    (&["port"], "address", "the port belongs in `address`, as in \"127.0.0.1:8080\""),
    (&["port", "address", "url", "host"], "endpoints", "write endpoints: [\"127.0.0.1:9000\"]"),
    (&["port", "address", "url", "endpoints", "to"], "respond", "write service: 127.0.0.1:9000"),
    (
        &["host", "hosts", "path", "path_prefix", "methods"],
        "respond",
        "put it inside `match`, as in match: { host: example.com, path_prefix: /api }",
    ),
    (
        &["strip_prefix", "rate_limit", "cors", "compress", "basic_auth", "jwt", "cache", "ip_allow"],
        "respond",
        "put it in the list `policies`, as in policies: [{ strip_prefix: /api }]",
    ),
];

/// Up to this many keys, a scan finds duplicates faster than a hash table.
const SCANNED_KEYS_MAX: usize = 16;

/// A YAML node with the context needed to report problems in it.
#[derive(Clone)]
pub struct Field<'a> {
    pub node: &'a Node,
    /// The key path, such as `services.api`.
    pub path: String,
    /// Collects the problems found.
    pub report: &'a Report,
}

/// A YAML mapping whose keys have been checked against the allowed keys of a configuration section.
pub struct Section<'a> {
    /// The mapping that contains the section's keys.
    pub field: Field<'a>,
    entries: Vec<(&'a str, Place, Field<'a>)>,
    /// The number of problems reported before this section was parsed.
    problems: usize,
}

impl<'a> Field<'a> {
    /// Reports an error in this value.
    pub fn problem(&self, problem: impl Into<String>, suggestion: Option<String>) {
        self.report.add(self.node.place, &self.path, problem, suggestion);
    }

    /// Reports a validation error that older releases did not check for. If the cluster has already stored
    /// the document, it is only a warning.
    pub fn problem_unless_stored(&self, problem: impl Into<String>, suggestion: Option<String>) {
        self.report.add_mistake(self.node.place, &self.path, problem, suggestion);
    }

    /// Reports that this value is valid but risky.
    pub fn warning(&self, problem: impl Into<String>, suggestion: Option<String>) {
        self.report.warn(self.node.place, &self.path, problem, suggestion);
    }

    /// Returns whether the value is YAML null.
    #[must_use]
    pub fn is_null(&self) -> bool {
        is_null(self.node)
    }

    /// Returns whether the value is an unresolved `${secret:NAME}`. Its format cannot be checked until a node
    /// resolves the reference, so parsers accept it as a stand-in.
    #[must_use]
    pub fn is_secret_reference(&self) -> bool {
        !self.is_stored_secret() && self.scalar().and_then(secret_name).is_some()
    }

    /// Returns whether a value of the gateway document comes from a stored secret.
    #[must_use]
    pub fn is_stored_secret(&self) -> bool {
        matches!(self.node.value, Value::Scalar { style: Style::Given, .. })
    }

    /// Reads a mapping with the given keys, and reports unknown keys.
    pub fn section(&self, keys: &'static [Key]) -> Option<Section<'a>> {
        let problems = self.report.len();
        let names = || keys.iter().map(|key| key.name).collect::<Vec<_>>();
        let Value::Map(_) = &self.node.value else {
            // The error must not show a scalar's text, because it may be a misplaced secret or the content of
            // the wrong file.
            let is_value = matches!(self.node.value, Value::Scalar { .. }) && !self.is_null();
            let found = if is_value { "a single value".to_owned() } else { describe_value(self.node) };
            self.problem(
                format!("expected a mapping with the keys {}, found {found}", format_word_list(&names())),
                None,
            );
            return None;
        };
        let pairs = self.pairs("a mapping")?;
        let mut entries = Vec::with_capacity(pairs.len());
        for (name, place, field) in pairs {
            // Accept the key `true` in place of `on`, because Helm and other YAML 1.1 tools convert `on` to a
            // boolean.
            let is_on =
                name == "true" && keys.iter().any(|key| key.name == "on") && self.child_exact("on").is_none();
            let name = if is_on { "on" } else { name };
            if keys.iter().any(|key| key.name == name) {
                if !field.is_null() {
                    entries.push((name, place, field));
                }
                continue;
            }
            let same = |(other, own): &(&str, &'static str)| {
                (other.eq_ignore_ascii_case(&name.replace(['_', '-'], ""))
                    && keys.iter().any(|key| key.name == *own))
                .then_some(*own)
            };
            let same = FOREIGN_KEY_NAMES.iter().find_map(same);
            // `port` is one letter away from `part`, but never a misspelling of it.
            let similar = keys.iter().map(|key| key.name).filter(|key| !(name == "port" && *key == "part"));
            let suggestion = match same.or_else(|| self.report.nearest(name, similar)) {
                Some(key) => format!("did you mean `{key}`?"),
                None => advice_for_key(name, keys).map_or_else(
                    || format!("the keys here are {}", format_word_list(&names())),
                    str::to_owned,
                ),
            };
            self.report.add(place, &field.path, format!("unknown key `{}`", shown(name)), Some(suggestion));
        }
        Some(Section { field: self.clone(), entries, problems })
    }

    /// Looks up a key case-insensitively, without reporting problems.
    pub fn child(&self, key: &str) -> Option<Field<'a>> {
        self.find(|text| text.eq_ignore_ascii_case(key))
    }

    /// Looks up a key case-sensitively, as user-defined names require.
    pub fn child_exact(&self, name: &str) -> Option<Field<'a>> {
        self.find(|text| text == name)
    }

    fn find(&self, is_wanted: impl Fn(&str) -> bool) -> Option<Field<'a>> {
        let Value::Map(pairs) = &self.node.value else { return None };
        let is_key = |node: &Node| matches!(&node.value, Value::Scalar { text, .. } if is_wanted(text));
        let (name, node) = pairs.iter().find(|(node, _)| is_key(node))?;
        let Value::Scalar { text, .. } = &name.value else { return None };
        Some(Field { node, path: join_key_path(&self.path, text), report: self.report })
    }

    /// Reads a mapping whose keys are user-defined names, and validates the names.
    pub fn named_entries(&self) -> Option<Vec<(&'a str, Field<'a>)>> {
        let pairs = self.pairs("a mapping from names")?;
        let mut named = Vec::with_capacity(pairs.len());
        for (name, place, field) in pairs {
            match check_name(name) {
                Ok(()) => named.push((name, field)),
                Err(_) if self.report.generated_names.contains(&(self.section_name(), name.to_owned())) => {
                    named.push((name, field));
                }
                Err(rule) => {
                    let problem = format!("`{}` cannot be a name", shown(name));
                    self.report.add(place, &self.path, problem, Some(rule.into()));
                }
            }
        }
        Some(named)
    }

    /// Returns the top-level section that this field is, if a short form can add entries to that section.
    fn section_name(&self) -> &'static str {
        ["services", "policies", "budgets"].into_iter().find(|name| *name == self.path).unwrap_or_default()
    }

    /// Reads a mapping with arbitrary string keys.
    pub fn string_keyed_entries(&self, expected: impl Display) -> Option<Vec<(&'a str, Field<'a>)>> {
        let pairs = self.pairs(expected)?;
        Some(pairs.into_iter().map(|(name, _, field)| (name, field)).collect())
    }

    /// The pairs of a mapping; keys that occur twice, merge keys and keys that are not text are reported.
    pub fn pairs(&self, expected: impl Display) -> Option<Vec<(&'a str, Place, Field<'a>)>> {
        let Value::Map(pairs) = &self.node.value else {
            self.report_unexpected_value(expected);
            return None;
        };
        checkpoint(pairs.len() * BYTES_PER_ENTRY);
        let mut first: HashMap<&str, Place> = HashMap::new();
        let mut read: Vec<(&str, Place, Field<'_>)> = Vec::with_capacity(pairs.len());
        for (key, value) in pairs {
            let Value::Scalar { text, style } = &key.value else {
                let problem = format!("a key must be text, found {}", describe_value(key));
                self.report.add(key.place, &self.path, problem, None);
                continue;
            };
            if text == "<<" && *style == Style::Plain {
                self.report.add(
                    key.place,
                    &self.path,
                    "merge keys are not supported",
                    Some("write the keys out".into()),
                );
                continue;
            }
            let path = join_key_path(&self.path, text);
            let earlier = match pairs.len() {
                ..=SCANNED_KEYS_MAX => {
                    read.iter().find(|(name, ..)| *name == text.as_str()).map(|(_, place, _)| *place)
                }
                _ => first.insert(text, key.place),
            };
            if let Some(earlier) = earlier {
                let problem = format!(
                    "`{}` is here on line {} and on line {}",
                    shown(text),
                    earlier.line,
                    key.place.line
                );
                self.report.add(key.place, &path, problem, Some("keep one of them".into()));
                continue;
            }
            read.push((text.as_str(), key.place, Field { node: value, path, report: self.report }));
        }
        Some(read)
    }

    /// Reads the items of a YAML list. `of` describes the items in error messages.
    pub fn list(&self, of: &str) -> Option<Vec<Field<'a>>> {
        let Value::List(items) = &self.node.value else {
            let suggestion = match &self.node.value {
                Value::Scalar { text, .. } => Some(format!("write [{}]", shown(text))),
                Value::List(_) | Value::Map(_) => None,
            };
            self.problem(format!("expected a list of {of}, found {}", describe_value(self.node)), suggestion);
            return None;
        };
        checkpoint(items.len() * BYTES_PER_ENTRY);
        let field =
            |(index, node)| Field { node, path: format!("{}[{index}]", self.path), report: self.report };
        Some(items.iter().enumerate().map(field).collect())
    }

    /// Reads a non-blank string. `expected` describes the value in error messages.
    pub fn text_as(&self, expected: impl Display) -> Option<&'a str> {
        if let Value::Scalar { text, style } = &self.node.value {
            if text.trim().is_empty() {
                self.problem(format!("expected {expected}, found nothing"), None);
                return None;
            }
            if *style != Style::Plain || classify_plain_scalar(text) == ScalarType::Text {
                return Some(text);
            }
            let suggestion = (!self.is_null()).then(|| format!("put it in quotes: \"{}\"", shown(text)));
            self.problem(format!("expected {expected}, found {}", describe_value(self.node)), suggestion);
            return None;
        }
        self.report_unexpected_value(expected);
        None
    }

    /// Reads a non-blank scalar for further parsing. Numbers and booleans are accepted, because the caller's
    /// parser gives a better suggestion than adding quotes.
    pub fn scalar_as(&self, expected: impl Display) -> Option<&'a str> {
        match &self.node.value {
            Value::Scalar { text, .. } if !self.is_null() && !text.trim().is_empty() => Some(text),
            _ => self.text_as(expected),
        }
    }

    /// Reads a string that may be empty.
    pub fn possibly_empty_text(&self, expected: impl Display) -> Option<&'a str> {
        match &self.node.value {
            Value::Scalar { text, style } if text.is_empty() && *style != Style::Plain => Some(text),
            _ => self.text_as(expected),
        }
    }

    /// Reads and validates the name of a node, listener, service or route.
    pub fn name(&self) -> Option<&'a str> {
        let name = self.text_as("a name")?;
        match check_name(name) {
            Ok(()) => Some(name),
            // Only the expansion of a short form gives this style to a name in the gateway document.
            Err(_)
                if matches!(self.node.value, Value::Scalar { style: Style::Given, .. })
                    && !self.report.generated_names.is_empty() =>
            {
                Some(name)
            }
            Err(rule) => {
                let is_address = self.path.ends_with(".service") && name.contains(':');
                let rule = if is_address {
                    "only a route's own `service` can be an address; declare a service with these `endpoints`"
                } else {
                    rule
                };
                self.problem(format!("`{}` cannot be a name", shown(name)), Some(rule.into()));
                None
            }
        }
    }

    /// Reads an integer, and reports a problem unless it is between `from` and `to`.
    pub fn integer(&self, from: u64, to: u64) -> Option<u64> {
        let expected = || format!("a whole number from {from} to {to}");
        let Value::Scalar { text, style } = &self.node.value else {
            self.report_unexpected_value(expected());
            return None;
        };
        let number = text.parse::<u64>().ok().filter(|n| (from..=to).contains(n));
        if *style == Style::Quoted && number.is_some() {
            let problem = format!("expected {}, found {}", expected(), describe_value(self.node));
            self.problem(problem, Some("remove the quotes".into()));
            return None;
        }
        if number.is_none() {
            self.report_unexpected_value(expected());
        }
        number
    }

    /// Reads a boolean, which must not be quoted.
    pub fn boolean(&self) -> Option<bool> {
        if let Value::Scalar { text, style: Style::Plain | Style::Given } = &self.node.value {
            match text.to_ascii_lowercase().as_str() {
                "true" => return Some(true),
                "false" => return Some(false),
                _ => {}
            }
        }
        self.report_unexpected_value("true or false");
        None
    }

    /// Reads one of `words` and returns its value. For an unknown word, suggests the result of `hint` or else
    /// the closest match.
    pub fn keyword<T: Clone>(
        &self,
        words: &'static [(&'static str, T)],
        hint: impl Fn(&str) -> Option<&'static str>,
    ) -> Option<T> {
        let names: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        let text = self.scalar_as(format_alternatives(&names))?;
        if let Some((_, value)) = words.iter().find(|(word, _)| *word == text) {
            return Some(value.clone());
        }
        let nearest = || self.report.nearest(text, names.iter().copied());
        let suggestion =
            hint(text).map(str::to_owned).or_else(|| Some(format!("did you mean `{}`?", nearest()?)));
        self.problem(
            format!("expected {}, found `{}`", format_alternatives(&names), shown(text)),
            suggestion,
        );
        None
    }

    /// Returns the text of a scalar, or `None` for a list or mapping.
    pub fn scalar(&self) -> Option<&'a str> {
        self.node.scalar_text()
    }

    /// Reads a duration, and reports a problem unless it is between `from` and `to`.
    pub fn duration(&self, from: Duration, to: Duration) -> Option<Duration> {
        let Value::Scalar { text, .. } = &self.node.value else {
            self.report_unexpected_value("a duration such as 250ms, 5s, 1m or 24h");
            return None;
        };
        let duration = match parse_duration(text) {
            Ok(duration) => duration,
            Err(suggestion) => {
                let problem = "expected a duration such as 250ms, 5s, 1m or 24h, found ";
                self.problem(format!("{problem}{}", describe_value(self.node)), suggestion);
                return None;
            }
        };
        if duration < from || duration > to {
            let problem =
                format!("`{}` is not from {} to {}", shown(text), format_duration(from), format_duration(to));
            self.problem(problem, None);
            return None;
        }
        Some(duration)
    }

    /// Reads a size in bytes, and reports a problem unless it is between `from` and `to`.
    pub fn size(&self, from: u64, to: u64) -> Option<u64> {
        let expected = "a size such as 512, 32KiB or 10MB";
        let Value::Scalar { text, .. } = &self.node.value else {
            self.report_unexpected_value(expected);
            return None;
        };
        let Some(size) = parse_size(text) else {
            let problem = format!("expected {expected}, found {}", describe_value(self.node));
            self.problem(problem, Some("units are B, kB, MB, GB and KiB, MiB, GiB".into()));
            return None;
        };
        if !(from..=to).contains(&size) {
            self.problem(format!("`{}` is not from {from} to {to} bytes", shown(text)), None);
            return None;
        }
        Some(size)
    }

    fn report_unexpected_value(&self, expected: impl Display) {
        self.problem(format!("expected {expected}, found {}", describe_value(self.node)), None);
    }
}

impl<'a> Section<'a> {
    /// Creates a section with no keys set.
    #[must_use]
    pub fn empty(field: Field<'a>) -> Self {
        Self { problems: field.report.len(), field, entries: Vec::new() }
    }

    /// The value of a key, if one was written.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Field<'a>> {
        self.entries.iter().find(|(name, ..)| *name == key).map(|(_, _, field)| field)
    }

    /// Returns the source position of a key, or of the section if the key is absent.
    #[must_use]
    pub fn place(&self, key: &str) -> Place {
        let entry = self.entries.iter().find(|(name, ..)| *name == key);
        entry.map_or(self.field.node.place, |(_, place, _)| *place)
    }

    /// Returns whether no key is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns whether no problem has been reported since parsing of this section began.
    #[must_use]
    pub fn has_no_problems(&self) -> bool {
        self.field.report.len() == self.problems
    }

    /// Returns whether a problem has been reported for the value of `key`.
    #[must_use]
    pub fn has_problem_at(&self, key: &str) -> bool {
        self.get(key).is_some_and(|field| self.field.report.is_at(&field.path))
    }
}

// === single values ===

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScalarType {
    Null,
    Boolean,
    Number,
    Text,
}

/// Classifies an unquoted scalar by the YAML 1.2 core schema, in which `yes`, `no`, `on` and `off` are
/// strings.
fn classify_plain_scalar(text: &str) -> ScalarType {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => ScalarType::Null,
        "true" | "True" | "TRUE" | "false" | "False" | "FALSE" => ScalarType::Boolean,
        _ if is_number(text) => ScalarType::Number,
        _ => ScalarType::Text,
    }
}

fn is_number(text: &str) -> bool {
    let digits = text.trim_start_matches(['+', '-']);
    digits.starts_with(|c: char| c.is_ascii_digit() || c == '.')
        && digits.contains(|c: char| c.is_ascii_digit())
        && (digits.parse::<f64>().is_ok()
            || digits.strip_prefix("0x").is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit()))
            || digits.strip_prefix("0o").is_some_and(|octal| octal.bytes().all(|b| b.is_ascii_digit())))
}

/// Returns whether a node is YAML null.
#[must_use]
pub fn is_null(node: &Node) -> bool {
    matches!(&node.value, Value::Scalar { text, style: Style::Plain } if classify_plain_scalar(text) == ScalarType::Null)
}

/// Returns how a section with these `keys` expresses the unknown key `name`.
fn advice_for_key(name: &str, keys: &[Key]) -> Option<&'static str> {
    let has = |wanted: &str| keys.iter().any(|key| key.name == wanted);
    KEY_ADVICE
        .iter()
        .find(|(names, known, _)| names.contains(&name) && has(known))
        .map(|(.., advice)| *advice)
}

/// Describes a value for an error message.
fn describe_value(node: &Node) -> String {
    match &node.value {
        Value::Scalar { text, style: Style::Plain } => match classify_plain_scalar(text) {
            ScalarType::Null => "nothing".into(),
            ScalarType::Boolean => format!("`{text}`"),
            ScalarType::Number => format!("the number {}", shown(text)),
            ScalarType::Text => format!("`{}`", shown(text)),
        },
        Value::Scalar { text, style: Style::Quoted } => format!("the text \"{}\"", shown(text)),
        Value::Scalar { text, style: Style::Given } => format!("`{}`", shown(text)),
        Value::List(_) => "a list".into(),
        Value::Map(_) => "a mapping".into(),
    }
}

/// Validates the name of a node, listener, service or route.
///
/// # Errors
/// Returns the naming rule if `name` violates it.
pub fn check_name(name: &str) -> Result<(), &'static str> {
    let good = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    let starts = name.as_bytes().first().is_some_and(u8::is_ascii_alphanumeric);
    if starts && name.len() <= 128 && name.bytes().all(good) {
        Ok(())
    } else {
        Err("names have 1 to 128 letters, digits, `-`, `_` or `.` and begin with a letter or digit")
    }
}

/// Parses a duration such as `250ms`, `24h`, `1m30s` or `1.5s`. Fractions of a millisecond are rounded up,
/// because 0 can mean "never".
///
/// # Errors
/// Fails on invalid input, with a suggested correction if there is one.
pub fn parse_duration(text: &str) -> Result<Duration, Option<String>> {
    /// Nine decimal places allow nanosecond precision.
    const DECIMALS_MAX: usize = 9;
    let (mut rest, mut total_ms) = (text.trim(), 0_u64);
    loop {
        let length = rest.bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b'.').count();
        let (number, after) = rest.split_at(length);
        let (whole, decimals) = number.split_once('.').unwrap_or((number, "0"));
        if decimals.len() > DECIMALS_MAX {
            return Err(None);
        }
        let (Ok(whole), Ok(fraction)) = (whole.parse::<u64>(), decimals.parse::<u64>()) else {
            return Err(None);
        };
        let (unit, after) = after.split_at(after.find(|c: char| c.is_ascii_digit()).unwrap_or(after.len()));
        let ms_per_unit: u64 = match unit.trim_start() {
            "ms" => 1,
            "s" => 1_000,
            "m" => 60_000,
            "h" => 3_600_000,
            "" => return Err(Some(format!("add a unit: {number}s or {number}ms"))),
            "d" if fraction == 0 => return Err(Some(format!("write {}h", whole.saturating_mul(24)))),
            _ => return Err(Some("units are ms, s, m and h".into())),
        };
        let fraction_ms = (fraction * ms_per_unit).div_ceil(decimals.bytes().fold(1, |scale, _| scale * 10));
        let ms = whole.checked_mul(ms_per_unit).and_then(|ms| ms.checked_add(fraction_ms));
        total_ms = ms.and_then(|ms| ms.checked_add(total_ms)).ok_or(None)?;
        if after.is_empty() {
            return Ok(Duration::from_millis(total_ms));
        }
        rest = after;
    }
}

/// Parses a size such as `512`, `32KiB` or `10MB` into bytes.
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let number: u64 = text[..digits].parse().ok()?;
    let bytes_per_unit = match text[digits..].trim_start() {
        "" | "B" => 1,
        "kB" | "KB" => 1_000,
        "MB" => 1_000_000,
        "GB" => 1_000_000_000,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => return None,
    };
    number.checked_mul(bytes_per_unit)
}

/// Formats a duration in the largest unit that represents it exactly.
#[must_use]
pub fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    let units = [("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
    match units.iter().find(|(_, unit_ms)| ms > 0 && ms.is_multiple_of(*unit_ms)) {
        Some((unit, unit_ms)) => format!("{}{unit}", ms / unit_ms),
        None => format!("{ms}ms"),
    }
}

/// Formats words as "`a`, `b` and `c`". Formatting is lazy, because the text is needed only for errors.
#[must_use]
pub fn format_word_list<'a>(words: &'a [&'a str]) -> impl Display + 'a {
    WordList { words, conjunction: "and" }
}

fn format_alternatives<'a>(words: &'a [&'a str]) -> impl Display + 'a {
    WordList { words, conjunction: "or" }
}

struct WordList<'a> {
    words: &'a [&'a str],
    conjunction: &'static str,
}

impl Display for WordList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, word) in self.words.iter().enumerate() {
            if place > 0 && place + 1 == self.words.len() {
                write!(f, " {} ", self.conjunction)?;
            } else if place > 0 {
                f.write_str(", ")?;
            }
            write!(f, "`{word}`")?;
        }
        Ok(())
    }
}

pub(crate) fn join_key_path(path: &str, key: &str) -> String {
    let key = shown_or_borrowed(key);
    if path.is_empty() { key.into_owned() } else { [path, ".", &key].concat() }
}
