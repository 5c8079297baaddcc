//! `match` of a route: which requests it selects.

use super::{
    super::{
        address::{self, HostPattern},
        field::{Field, Section},
        kind::{
            BOOLEAN, FnParser, IntegerRange, ValueParser, deferred, fn_parser, integer_range, list,
            nested_section, ok_or_report, path_schema, string_map_schema, text_schema, union_schema,
        },
        path_regex,
        problem::{Refusal, shown},
        table::{Map, Table, open, secret_fields, section},
        value_regex::ValueRegex,
    },
    values::is_http_token,
};

/// Declares a section with the keys that `match` and the items of `match.not` have in common.
macro_rules! conditions_section {
    ({ $($head:tt)+ } host_schema: $host_schema:expr; $($more:tt)*) => {
        section! {
            $($head)+ {
                /// The host to match: `api.example.com`, or `*.example.com` for all its subdomains.
                host: HostPattern as Option<String> = open(fn_parser(parse_host_pattern, $host_schema)).or_empty(),
                /// Limits the `*` in `host` to one label, so that it matches `a.example.com` but not
                /// `a.b.example.com`.
                one_level: bool = open(BOOLEAN).or("false"),
                /// A regular expression for the whole host, without the port. It ignores case.
                host_regex: Option<ValueRegex> as Option<String> = open(fn_parser(|field| parse_value_regex(field, true), text_schema)),
                /// Matches exactly this path.
                path: Option<String> = open(UNVALIDATED_PATH),
                /// Matches this path and everything below it.
                path_prefix: Option<String> = open(UNVALIDATED_PATH),
                /// A regular expression for the whole path.
                path_regex: Option<String> = open(fn_parser(parse_path_regex, text_schema)),
                /// The methods to match, in upper case; by default any.
                methods: Vec<String> = open(list("methods", fn_parser(parse_method, text_schema)).unique()).or_empty(),
                /// Header fields and their values, or `"*"` for any value.
                headers: Vec<(String, Wanted)> as Map<String> = secret_fields(fn_parser(|field| parse_conditions(field, parse_header_name, parse_header_value), string_map_schema)).or_empty(),
                /// Query parameters and their values, or `"*"` for any value.
                query: Vec<(String, Wanted)> as Map<String> = secret_fields(fn_parser(|field| parse_conditions(field, parse_parameter_name, parse_parameter_value), string_map_schema)).or_empty(),
                /// Header fields, each with a regular expression for its whole value.
                headers_regex: Vec<(String, Wanted)> as Map<String> = secret_fields(fn_parser(|field| parse_conditions(field, parse_header_name, parse_wanted_regex), string_map_schema)).or_empty(),
                /// Query parameters, each with a regular expression for its whole decoded value.
                query_regex: Vec<(String, Wanted)> as Map<String> = secret_fields(fn_parser(|field| parse_conditions(field, parse_parameter_name, parse_wanted_regex), string_map_schema)).or_empty(),
                /// Cookies and their values, or `"*"` for any value.
                cookies: Vec<(String, Wanted)> as Map<String> = secret_fields(fn_parser(|field| parse_conditions(field, parse_cookie_name, parse_header_value), string_map_schema)).or_empty(),
                $($more)*
            }
        }
    };
}

conditions_section! {
    {
        /// The conditions in an item of `match.not`.
        struct ConditionKeys => ExclusionSpec
    }
    host_schema: text_schema;
}

conditions_section! {
    {
        /// The settings under `match`, as written in the gateway document.
        pub(crate) struct MatchKeys: Default => MatchSpec
    }
    host_schema: || union_schema(text_schema(), serde_json::json!({ "type": "array", "items": text_schema(), "minItems": 1 }));
    /// Excludes the requests that meet all conditions of one of these items.
    not: () as Vec<ExclusionSpec> = open(deferred(list("sets of conditions", nested_section::<ConditionKeys>()))).or_empty(),
    /// Among matching routes, the highest priority wins, however specific the others are.
    priority: u32 = open(PRIORITY).or("0"),
    /// Raises the route among the routes of its host. Without this key, an exact path has the rank 10000, a prefix has its length, and
    /// a regular expression has 0.
    path_rank: u32 = open(PATH_RANK).or("0"),
}

const PRIORITY: IntegerRange = integer_range(0, 2_000_000_000);
const PATH_RANK: IntegerRange = integer_range(0, 1_000_000);
/// Maximum number of items in `match.not`.
const EXCLUSIONS_MAX: usize = 64;

/// Reads a path without validating it, because validation depends on the route's `allow_encoded_slash`.
const UNVALIDATED_PATH: FnParser<String> =
    fn_parser(|field| field.scalar_as("a path such as /v1").map(str::to_owned), path_schema);

/// Pattern characters that cannot occur in a normalized request path.
const FORBIDDEN_PATH_CHARACTERS: [char; 4] = ['{', '}', '^', '\\'];
/// Maximum number of header conditions, and of query conditions, in one match.
const CONDITIONS_MAX: usize = 16;
/// Maximum length of a condition's name or value.
const CONDITION_BYTES_MAX: usize = 4 << 10;

/// The conditions that a request must meet to match a route.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Match {
    /// The host to match.
    pub host: HostPattern,
    /// Whether the `*` in `host` matches only one DNS label instead of subdomains at any depth.
    pub one_level: bool,
    /// The path to match.
    pub path: PathPattern,
    /// Upper-case method names; empty means any.
    pub methods: Vec<String>,
    /// Header conditions by lower-case name, all of which must hold.
    pub headers: Vec<(String, Wanted)>,
    /// Query conditions by decoded parameter name, all of which must hold.
    pub query: Vec<(String, Wanted)>,
    /// An expression that the host must match in addition to `host`.
    pub host_regex: Option<ValueRegex>,
    /// Cookie conditions by name, all of which must hold.
    pub cookies: Vec<(String, Wanted)>,
    /// A request that satisfies one of these does not match.
    pub not: Vec<Match>,
    /// A higher priority takes precedence over every other criterion.
    pub priority: u32,
    /// The least rank of the path among the routes of the host. It is 0 if the route has a priority.
    pub path_rank: u32,
    /// The route's role in internal redirects, if it has one.
    pub redirects: Option<Box<InternalRedirects>>,
}

/// Determines which internal redirects can reach a route, and which can leave it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct InternalRedirects {
    /// Whether only an internal redirect can reach the route.
    pub is_internal: bool,
    /// Whether the route's service may name an internal route in `X-Accel-Redirect`.
    pub follows_accel_redirect: bool,
    /// Whether the gateway follows the route's `redirect` instead of sending it to the client.
    pub follows_own_redirect: bool,
    /// The part of the document that owns the route.
    pub part: String,
}

/// A host pattern, and whether its wildcard matches only one DNS label.
pub type Hosts<'a> = (&'a HostPattern, bool);

/// A condition on a header or query parameter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Wanted {
    /// Matches any value.
    Present,
    /// Matches exactly this value.
    Value(String),
    /// Matches the values that this expression matches.
    Regex(ValueRegex),
}

/// Which path a route serves.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub enum PathPattern {
    /// Matches every path.
    #[default]
    Any,
    /// Matches exactly this path.
    Exact(String),
    /// Matches by whole segments, so `/v1` matches `/v1` and `/v1/x` but not `/v10`.
    Prefix(String),
    /// A regular expression that must match the whole path.
    Regex(String),
}

impl Match {
    /// The rank of an exact path. It is higher than the rank of every prefix.
    pub const EXACT_PATH_RANK: u32 = 10_000;

    /// Ranks routes that have the same host and priority. The highest rank takes precedence.
    #[must_use]
    pub fn effective_path_rank(&self) -> u32 {
        self.path_rank.max(match &self.path {
            PathPattern::Any | PathPattern::Regex(_) => 0,
            PathPattern::Prefix(prefix) => prefix.len().min(Self::EXACT_PATH_RANK as usize - 1) as u32,
            PathPattern::Exact(_) => Self::EXACT_PATH_RANK,
        })
    }

    /// Returns whether only an internal redirect can reach the route.
    #[must_use]
    pub fn is_internal(&self) -> bool {
        self.redirects.as_ref().is_some_and(|own| own.is_internal)
    }

    /// Returns whether the gateway follows the route's `redirect` instead of sending it to the client.
    #[must_use]
    pub fn follows_own_redirect(&self) -> bool {
        self.redirects.as_ref().is_some_and(|own| own.follows_own_redirect)
    }

    /// Returns the host pattern with its `one_level` flag. Routes are grouped by this pair before their paths
    /// are compared.
    #[must_use]
    pub fn hosts(&self) -> Hosts<'_> {
        (&self.host, self.one_level)
    }

    /// Ranks routes that have the same host, path and priority. The highest rank takes precedence.
    #[must_use]
    pub fn specificity(&self) -> [usize; 5] {
        let (has_regex, has_methods) = (self.host_regex.is_some(), !self.methods.is_empty());
        [
            has_regex.into(),
            has_methods.into(),
            self.headers.len(),
            self.query.len(),
            self.cookies.len() + self.not.len(),
        ]
    }

    /// Returns whether there are conditions other than `host` and the path.
    #[must_use]
    pub fn has_conditions(&self) -> bool {
        self.specificity() != [0; 5]
    }

    /// Returns whether every request for a matching `host` matches.
    #[must_use]
    pub fn is_catch_all(&self) -> bool {
        self.path.is_any() && !self.has_conditions()
    }
}

impl PathPattern {
    /// Returns whether the pattern is absent or the prefix `/`.
    pub(super) fn is_any(&self) -> bool {
        matches!(self, Self::Any) || matches!(self, Self::Prefix(path) if path == "/")
    }
}

impl Wanted {
    /// Returns whether `value` meets the condition.
    #[must_use]
    pub fn accepts(&self, value: &[u8]) -> bool {
        match self {
            Self::Present => true,
            Self::Value(wanted) => wanted.as_bytes() == value,
            Self::Regex(regex) => regex.is_match(value),
        }
    }
}

// === parsing and validation ===

pub(crate) fn parse_route_match(field: &Field<'_>, allow_encoded_slash: bool) -> Option<Match> {
    let section = field.section(MatchKeys::keys())?;
    let not =
        section.get("not").and_then(|field| parse_exclusions(field, allow_encoded_slash)).unwrap_or_default();
    let priority: u32 = section.get("priority").and_then(|field| PRIORITY.read(field)).unwrap_or(0);
    let path_rank: u32 = section.get("path_rank").and_then(|field| PATH_RANK.read(field)).unwrap_or(0);
    if priority > 0 && path_rank > 0 {
        let suggestion = "keep `priority` to outrank other hosts too, or `path_rank` to outrank only the routes of this host";
        field.problem("`priority` and `path_rank` cannot both be set", Some(suggestion.into()));
    }
    Some(Match { not, priority, path_rank, ..parse_condition_keys(&section, allow_encoded_slash)? })
}

fn parse_exclusions(field: &Field<'_>, allow_encoded_slash: bool) -> Option<Vec<Match>> {
    let items = field.list("sets of conditions")?;
    if items.len() > EXCLUSIONS_MAX {
        field.problem(format!("{} items are more than {EXCLUSIONS_MAX}", items.len()), None);
        return None;
    }
    let parse = |item: &Field<'_>| {
        let section = item.section(ConditionKeys::keys())?;
        let excluded = parse_condition_keys(&section, allow_encoded_slash)?;
        if section.has_no_problems() && excluded.host == HostPattern::Any && excluded.is_catch_all() {
            item.problem(
                "this item excludes every request",
                Some("add a condition, or remove the item".into()),
            );
        }
        Some(excluded)
    };
    Some(items.iter().filter_map(parse).collect())
}

fn parse_condition_keys(section: &Section<'_>, allow_encoded_slash: bool) -> Option<Match> {
    let keys = ConditionKeys::read(section)?;
    let written: Vec<&str> =
        ["path", "path_prefix", "path_regex"].into_iter().filter(|key| section.get(key).is_some()).collect();
    if let [first, second, ..] = written[..] {
        let suggestion = Some("keep one of them".into());
        section.field.problem(format!("`{first}` and `{second}` cannot both be set"), suggestion);
    }
    let normal = |key, text: &String| {
        let field = section.get(key)?;
        if let Some((problem, suggestion)) = diagnose_path_pattern_syntax(text) {
            if text.contains(FORBIDDEN_PATH_CHARACTERS) {
                field.problem(problem, Some(suggestion));
                return None;
            }
            field.problem_unless_stored(problem, Some(suggestion));
            return Some(());
        }
        ok_or_report(field, address::validate_route_path(text, allow_encoded_slash))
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
        headers: keys.headers.into_iter().chain(keys.headers_regex).collect(),
        query: keys.query.into_iter().chain(keys.query_regex).collect(),
        host_regex: keys.host_regex,
        cookies: keys.cookies,
        ..Match::default()
    })
}

fn parse_host_pattern(field: &Field<'_>) -> Option<HostPattern> {
    ok_or_report(
        field,
        address::parse_host_pattern(field.text_as("a host such as api.example.com or *.example.com")?),
    )
}

fn parse_path_regex(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a regular expression such as /users/[0-9]+")?;
    ok_or_report(field, path_regex::check(text))?;
    if path_regex::matches_no_path(text) {
        let rest = text.trim_start_matches('^');
        let begins = if rest.starts_with(|c: char| c.is_ascii_alphanumeric()) { "/" } else { ".*" };
        field.problem_unless_stored(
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

/// Returns whether `text` is free of glob, parameter and regex syntax, which `path` and `path_prefix` reject.
pub fn is_literal_path(text: &str) -> bool {
    diagnose_path_pattern_syntax(text).is_none()
}

/// Detects the path pattern syntax of other programs. Returns an error message and the equivalent gogate
/// setting.
fn diagnose_path_pattern_syntax(text: &str) -> Option<(String, String)> {
    let is_literal = |text: &str| !text.contains(['*', '{', '}', '^', '\\']) && !text.contains("/:");
    let is_expression =
        [".+", "]+", "[^", ")?"].iter().any(|part| text.contains(part)) || text.ends_with('$');
    if is_literal(text) && !is_expression {
        return None;
    }
    let problem = format!("`{}` is a pattern, but this key requires a literal path", shown(text));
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
        // A trailing `*` matches the rest of the path, including slashes.
        expression.strip_suffix("[^/]*").map_or(expression.clone(), |begin| format!("{begin}.*"))
    };
    Some((problem, format!("write path_regex: '{}'", shown(&expression))))
}

/// Parses header or query conditions, sorted by name so that equivalent matches compare equal.
fn parse_conditions(
    field: &Field<'_>,
    name: fn(&str) -> Result<String, Refusal>,
    value: fn(&Field<'_>) -> Option<Wanted>,
) -> Option<Vec<(String, Wanted)>> {
    let mut conditions: Vec<(String, Wanted)> = Vec::new();
    let pairs = field.string_keyed_entries("a mapping from names to values")?;
    if pairs.len() > CONDITIONS_MAX {
        field.problem(format!("{} conditions are more than {CONDITIONS_MAX}", pairs.len()), None);
        return None;
    }
    for (key, field) in pairs {
        let Some(name) = ok_or_report(&field, name(key)) else { continue };
        let Some(wanted) = value(&field) else { continue };
        if conditions.iter().any(|(known, _)| *known == name) {
            field.problem(format!("`{}` is here twice", shown(&name)), Some("keep one of them".into()));
            continue;
        }
        conditions.push((name, wanted));
    }
    conditions.sort();
    Some(conditions)
}

fn parse_wanted_value(field: &Field<'_>, validate: fn(&str) -> Result<(), Refusal>) -> Option<Wanted> {
    let text = field.text_as("a value, or \"*\" for any")?;
    ok_or_report(field, validate(text))?;
    Some(if text == "*" { Wanted::Present } else { Wanted::Value(text.to_owned()) })
}

fn parse_header_value(field: &Field<'_>) -> Option<Wanted> {
    parse_wanted_value(field, validate_header_value)
}

fn parse_parameter_value(field: &Field<'_>) -> Option<Wanted> {
    parse_wanted_value(field, validate_parameter_value)
}

fn parse_wanted_regex(field: &Field<'_>) -> Option<Wanted> {
    if field.is_secret_reference() {
        return ok_or_report(field, ValueRegex::new(&regex::escape(field.scalar()?), false))
            .map(Wanted::Regex);
    }
    parse_value_regex(field, false).map(Wanted::Regex)
}

fn parse_value_regex(field: &Field<'_>, ignore_case: bool) -> Option<ValueRegex> {
    ok_or_report(field, ValueRegex::new(field.text_as("a regular expression")?, ignore_case))
}

fn parse_cookie_name(name: &str) -> Result<String, Refusal> {
    if is_http_token(name) && name.len() <= CONDITION_BYTES_MAX {
        return Ok(name.to_owned());
    }
    Err((format!("`{}` is not the name of a cookie", shown(name)), None))
}

fn parse_header_name(name: &str) -> Result<String, Refusal> {
    if is_http_token(name) && name.len() <= CONDITION_BYTES_MAX {
        return Ok(name.to_ascii_lowercase());
    }
    Err((format!("`{}` is not the name of a header field", shown(name)), None))
}

/// Validates a header value to match. Surrounding spaces could never match, because HTTP parsing strips them.
fn validate_header_value(value: &str) -> Result<(), Refusal> {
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

fn validate_parameter_value(value: &str) -> Result<(), Refusal> {
    if value.len() > CONDITION_BYTES_MAX {
        return Err((format!("a parameter's value here is at most {CONDITION_BYTES_MAX} bytes"), None));
    }
    Ok(())
}

fn parse_parameter_name(name: &str) -> Result<String, Refusal> {
    if name.is_empty() || name.len() > CONDITION_BYTES_MAX {
        return Err((format!("`{}` is not the name of a query parameter", shown(name)), None));
    }
    Ok(name.to_owned())
}

fn parse_method(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a method such as GET")?;
    let upper = text.to_ascii_uppercase();
    if !is_http_token(text) {
        field.problem(format!("`{}` is not a method", shown(text)), None);
    } else if upper != text {
        let problem = format!("`{}` is not in capitals, and methods are case-sensitive", shown(text));
        field.problem(problem, Some(format!("write {}", shown(&upper))));
    } else {
        return Some(upper);
    }
    None
}
