//! `match` of a route: which requests it selects.

use super::{
    super::{
        address::{self, HostPattern},
        field::Field,
        kind::{BOOLEAN, By, accept, by, list, path_schema, text_schema, texts_schema},
        path_regex,
        problem::{Refusal, shown},
        table::{Map, Table, open, secret_fields, section},
    },
    values::is_token,
};

section! {
    /// The keys of `match`.
    pub(crate) struct MatchKeys: Default => MatchSpec {
        /// `api.example.com`, or `*.example.com` for every name below it.
        host: HostPattern as Option<String> = open(by(host, text_schema)).or_empty(),
        /// The `*` of `host` stands for one label: `a.example.com`, but not `a.b.example.com`.
        one_level: bool = open(BOOLEAN).or("false"),
        /// Exactly this path.
        path: Option<String> = open(PATH),
        /// This path and everything below it.
        path_prefix: Option<String> = open(PATH),
        /// A regular expression for the whole path.
        path_regex: Option<String> = open(by(regex, text_schema)),
        /// Methods in capitals; by default any.
        methods: Vec<String> = open(list("methods", by(method, text_schema)).unique()).or_empty(),
        /// Header fields and their values, or `"*"` for any value.
        headers: Vec<(String, Wanted)> as Map<String> = secret_fields(by(|field| conditions(field, header_name, header_value), texts_schema)).or_empty(),
        /// Query parameters and their values, or `"*"` for any value.
        query: Vec<(String, Wanted)> as Map<String> = secret_fields(by(|field| conditions(field, parameter_name, parameter_value), texts_schema)).or_empty(),
    }
}

/// Whether it is in normal form depends on the route.
const PATH: By<String> = by(|field| field.scalar_as("a path such as /v1").map(str::to_owned), path_schema);

/// Characters of patterns that no request's path has.
const NEVER_IN_PATHS: [char; 4] = ['{', '}', '^', '\\'];
/// Fields, or parameters, of one match.
const CONDITIONS_MAX: usize = 16;
/// Bytes of a name or value to match.
const CONDITION_BYTES_MAX: usize = 4 << 10;

/// What a request must look like.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Match {
    /// Which host.
    pub host: HostPattern,
    /// The wildcard of `host` stands for one label.
    pub one_level: bool,
    /// Which path.
    pub path: PathPattern,
    /// Upper-case method names; empty means any.
    pub methods: Vec<String>,
    /// Lower-case names of fields and what they must hold; all of them.
    pub headers: Vec<(String, Wanted)>,
    /// Decoded names of parameters and what they must hold; all of them.
    pub query: Vec<(String, Wanted)>,
}

/// `host` and `one_level` of a [`Match`].
pub type Hosts<'a> = (&'a HostPattern, bool);

/// What a field or parameter must hold.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Wanted {
    /// Anything: it is enough that it is there.
    Present,
    /// Exactly this.
    Value(String),
}

/// Which path a route serves.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub enum PathPattern {
    /// Any.
    #[default]
    Any,
    /// This one.
    Exact(String),
    /// This one and all below it: `/v1` matches `/v1` and `/v1/x`, not `/v10`.
    Prefix(String),
    /// What this regular expression matches from its beginning to its end.
    Regex(String),
}

impl Match {
    /// Equal for routes that are selected among by their paths.
    #[must_use]
    pub fn hosts(&self) -> Hosts<'_> {
        (&self.host, self.one_level)
    }
}

// === reading ===

pub(super) fn matches(field: &Field<'_>, allow_encoded_slash: bool) -> Option<Match> {
    let section = field.section(MatchKeys::keys())?;
    let keys = MatchKeys::read(&section)?;
    let written: Vec<&str> =
        ["path", "path_prefix", "path_regex"].into_iter().filter(|key| section.get(key).is_some()).collect();
    if let [first, second, ..] = written[..] {
        let suggestion = Some("keep one of them".into());
        section.field.problem(format!("`{first}` and `{second}` cannot both be set"), suggestion);
    }
    let normal = |key, text: &String| {
        let field = section.get(key)?;
        if let Some((problem, suggestion)) = pattern(text) {
            if text.contains(NEVER_IN_PATHS) {
                field.problem(problem, Some(suggestion));
                return None;
            }
            field.mistake(problem, Some(suggestion));
            return Some(());
        }
        accept(field, address::path(text, allow_encoded_slash))
    };
    let exact = keys.path.filter(|text| normal("path", text).is_some()).map(PathPattern::Exact);
    let prefix = keys.path_prefix.filter(|text| normal("path_prefix", text).is_some());
    if let Some((text, field)) = prefix.as_ref().zip(section.get("path_prefix"))
        && let Some(prefix) = text.strip_suffix('/').filter(|prefix| !prefix.is_empty())
    {
        let prefix = shown(prefix);
        field.problem(
            format!("the prefix `{}` ends with `/`", shown(text)),
            Some(format!("write \"{prefix}\": it matches {prefix} and all below it")),
        );
    }
    let path = exact.or(prefix.map(PathPattern::Prefix)).or(keys.path_regex.map(PathPattern::Regex));
    if let Some(field) = section.get("one_level")
        && keys.one_level
        && !matches!(keys.host, HostPattern::Wildcard(_))
    {
        let suggestion = "write a host such as \"*.example.com\", or remove `one_level`";
        field.problem("`one_level` is for a host with a wildcard", Some(suggestion.into()));
    }
    Some(Match {
        host: keys.host,
        one_level: keys.one_level,
        path: path.unwrap_or_default(),
        methods: keys.methods,
        headers: keys.headers,
        query: keys.query,
    })
}

fn host(field: &Field<'_>) -> Option<HostPattern> {
    accept(field, address::host_pattern(field.text_as("a host such as api.example.com or *.example.com")?))
}

fn regex(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a regular expression such as /users/[0-9]+")?;
    accept(field, path_regex::check(text))?;
    if path_regex::matches_no_path(text) {
        let rest = text.trim_start_matches('^');
        let begins = if rest.starts_with(|c: char| c.is_ascii_alphanumeric()) { "/" } else { ".*" };
        field.mistake(
            "no request matches this expression: it has to match the whole path, which begins with `/`",
            Some(format!("write {begins}{}", shown(rest))),
        );
    } else if text.starts_with('^') && !text.ends_with(['$', '*', '?']) {
        let text = shown(text);
        field.warning(
            "the expression has to match the whole path, so it takes nothing below",
            Some(format!("write {text}(/.*)? for all below, or {text}$ if this is meant")),
        );
    }
    Some(text.to_owned())
}

/// Whether a path is taken character by character, as `path` and `path_prefix` do; what others would is refused.
pub fn is_literal_path(text: &str) -> bool {
    pattern(text).is_none()
}

/// What is wrong with a path that is meant for several, as other programs write it, and how it is written here.
fn pattern(text: &str) -> Option<(String, String)> {
    let is_literal = |text: &str| !text.contains(['*', '{', '}', '^', '\\']) && !text.contains("/:");
    let is_expression =
        [".+", "]+", "[^", ")?"].iter().any(|part| text.contains(part)) || text.ends_with('$');
    if is_literal(text) && !is_expression {
        return None;
    }
    let problem = format!("`{}` is a pattern, and here stands one path, character by character", shown(text));
    let whole = ["/**", "/.*", "/*"].iter().find_map(|end| text.strip_suffix(end));
    if let Some(prefix) = whole.filter(|prefix| is_literal(prefix) && !is_expression) {
        let prefix = if prefix.is_empty() { "/" } else { prefix };
        return Some((problem, format!("write path_prefix: {}", shown(prefix))));
    }
    let expression = if is_expression || text.contains(['^', '\\']) || text.contains(".*") {
        text.trim_start_matches('^').to_owned()
    } else {
        let segment = |segment: &str| match segment {
            "**" => ".*".to_owned(),
            one if one == "*" || one.starts_with([':', '{']) => "[^/]+".to_owned(),
            other => other.replace('.', r"\.").replace('*', "[^/]*"),
        };
        let expression = text.split('/').map(segment).collect::<Vec<_>>().join("/");
        // Where it ends a path, it stands for all that follows.
        expression.strip_suffix("[^/]*").map_or(expression.clone(), |begin| format!("{begin}.*"))
    };
    Some((problem, format!("write path_regex: '{}'", shown(&expression))))
}

/// Fields or parameters by name. In order of their names, so that two ways to write them are one.
fn conditions(
    field: &Field<'_>,
    name: fn(&str) -> Result<String, Refusal>,
    value: fn(&str) -> Result<(), Refusal>,
) -> Option<Vec<(String, Wanted)>> {
    let mut conditions: Vec<(String, Wanted)> = Vec::new();
    let pairs = field.texts("a mapping from names to values")?;
    if pairs.len() > CONDITIONS_MAX {
        field.problem(format!("{} conditions are more than {CONDITIONS_MAX}", pairs.len()), None);
        return None;
    }
    for (key, field) in pairs {
        let Some(name) = accept(&field, name(key)) else { continue };
        let Some(text) = field.text_as("a value, or \"*\" for any") else { continue };
        if accept(&field, value(text)).is_none() {
            continue;
        }
        if conditions.iter().any(|(known, _)| *known == name) {
            field.problem(format!("`{}` is here twice", shown(&name)), Some("keep one of them".into()));
            continue;
        }
        let wanted = if text == "*" { Wanted::Present } else { Wanted::Value(text.to_owned()) };
        conditions.push((name, wanted));
    }
    conditions.sort();
    Some(conditions)
}

fn header_name(name: &str) -> Result<String, Refusal> {
    if is_token(name) && name.len() <= CONDITION_BYTES_MAX {
        return Ok(name.to_ascii_lowercase());
    }
    Err((format!("`{}` is not the name of a header field", shown(name)), None))
}

/// Fields arrive without the spaces around their value.
fn header_value(value: &str) -> Result<(), Refusal> {
    if value.trim() != value {
        let suggestion = format!("write \"{}\"", shown(value.trim()));
        return Err(("no field's value begins or ends with a space".into(), Some(suggestion)));
    }
    if value.len() > CONDITION_BYTES_MAX || !value.bytes().all(|b| b == b' ' || b.is_ascii_graphic()) {
        return Err((
            format!("a field's value here is at most {CONDITION_BYTES_MAX} ASCII characters"),
            None,
        ));
    }
    Ok(())
}

fn parameter_value(value: &str) -> Result<(), Refusal> {
    if value.len() > CONDITION_BYTES_MAX {
        return Err((format!("a parameter's value here is at most {CONDITION_BYTES_MAX} bytes"), None));
    }
    Ok(())
}

fn parameter_name(name: &str) -> Result<String, Refusal> {
    if name.is_empty() || name.len() > CONDITION_BYTES_MAX {
        return Err((format!("`{}` is not the name of a query parameter", shown(name)), None));
    }
    Ok(name.to_owned())
}

fn method(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a method such as GET")?;
    let upper = text.to_ascii_uppercase();
    if !is_token(text) {
        field.problem(format!("`{}` is not a method", shown(text)), None);
    } else if upper != text {
        let problem = format!("`{}` is not in capitals, and methods are case-sensitive", shown(text));
        field.problem(problem, Some(format!("write {}", shown(&upper))));
    } else {
        return Some(upper);
    }
    None
}
