//! Applies environment variables and `--set` flags to the node file's YAML tree.
//!
//! For example, `GOGATE_CLUSTER_PEERS=a:1,b:1` sets `cluster.peers`. Later overrides win. Each value records
//! its source, so that validation errors can name the variable or flag.

use std::collections::BTreeMap;

use http::{Uri, uri::Scheme};

use super::{
    address,
    field::is_null,
    node::{OtlpProtocol, SampleRatio},
    problem::{Place, Problem, nearest, shown},
    yaml::{Node, Style, Value},
};

/// Environment variables that configure the CLI rather than a node, and therefore override no node setting.
const COMMAND_LINE_VARIABLES: &[&str] = &[
    "GOGATE_ADMIN",
    "GOGATE_TOKEN",
    "GOGATE_CA",
    "GOGATE_CERT",
    "GOGATE_KEY",
    "GOGATE_CONTEXT",
    "GOGATE_CONFIG",
];

/// Selects an injected bug in builds with the `bugs` feature. Other builds reject the variable.
const BUG_INJECTION_VARIABLE: &str = "GOGATE_BUG";

/// The variable for the complete traces URL. `OTEL_EXPORTER_OTLP_ENDPOINT` is only a base URL.
const TRACES_ENDPOINT_VARIABLE: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";

/// The variables that turn off TLS for a collector's endpoint without a scheme. The first that is set applies.
const INSECURE_VARIABLES: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_INSECURE", "OTEL_EXPORTER_OTLP_INSECURE"];

/// An internal suffix that marks a trace collector's URL as complete, so that `/v1/traces` is not appended.
const COMPLETE_URL_MARKER: &str = "#";
/// The path appended to a collector's base URL.
const TRACES_PATH: &str = "/v1/traces";

/// The standard OpenTelemetry variables and the keys that they set. Later entries win.
const OPENTELEMETRY_VARIABLES: &[(&str, &str)] = &[
    ("OTEL_EXPORTER_OTLP_ENDPOINT", "telemetry.otlp_endpoint"),
    (TRACES_ENDPOINT_VARIABLE, "telemetry.otlp_endpoint"),
    ("OTEL_EXPORTER_OTLP_PROTOCOL", "telemetry.otlp_protocol"),
    ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "telemetry.otlp_protocol"),
    ("OTEL_EXPORTER_OTLP_CERTIFICATE", "telemetry.ca_file"),
    ("OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", "telemetry.ca_file"),
];

/// The address of the OpenTelemetry collector that receives traces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Collector {
    /// The export URL. A default path is added only if the URL has none.
    pub url: Uri,
    /// Whether the endpoint was given as `host:port`, which implies gRPC. `url` then has the scheme `https`.
    pub is_address: bool,
}

impl Collector {
    /// Returns the export URL. `default_scheme` applies if the endpoint was given without a scheme.
    pub fn into_url(self, default_scheme: Scheme) -> Uri {
        let mut parts = self.url.clone().into_parts();
        if self.is_address {
            parts.scheme = Some(default_scheme);
        }
        Uri::from_parts(parts).unwrap_or(self.url)
    }
}

/// A key of the node file that an environment variable or `--set` flag may override.
pub struct OverridableKey {
    /// The key path, such as `cluster.peers`.
    pub path: String,
    /// Whether the value is a comma-separated list.
    pub is_list: bool,
}

/// Settings from environment variables and flags, in increasing order of precedence.
pub struct Overrides {
    /// The keys that may be overridden, in addition to `bind.<listener>`.
    settings: Vec<OverridableKey>,
    /// The overriding values by key path. They have no position in a file, so each node has line 0, and its
    /// column holds the one-based index of its variable or flag in `sources`.
    values: Vec<(String, Node)>,
    sources: Vec<String>,
    problems: Vec<Problem>,
    /// Warnings about OpenTelemetry variables with unsupported values.
    ignored: Vec<Problem>,
}

impl Overrides {
    pub fn new(settings: Vec<OverridableKey>) -> Self {
        Self { settings, values: Vec::new(), sources: Vec::new(), problems: Vec::new(), ignored: Vec::new() }
    }

    /// Records an environment variable. Variables that do not belong to gogate are ignored.
    pub fn add_environment_variable(&mut self, name: &str, value: &str, file: Option<&Node>) {
        let Some(rest) = name.strip_prefix("GOGATE_") else { return };
        // Treat an empty variable as unset, because Compose files and shells often produce them.
        if value.is_empty()
            || COMMAND_LINE_VARIABLES.contains(&name)
            || is_container_link_variable(rest, value)
        {
            return;
        }
        if cfg!(feature = "bugs") && name == BUG_INJECTION_VARIABLE {
            return;
        }
        if let Some(setting) =
            self.settings.iter().find(|setting| variable_name_for_key(&setting.path) == name)
        {
            let path = setting.path.clone();
            return self.add_override(&path, value, name.to_owned());
        }
        if let Some(variable) = rest.strip_prefix("GATEWAY_VARS_") {
            return self.add_override(&format!("gateway.vars.{variable}"), value, name.to_owned());
        }
        if let Some(parameter) = rest.strip_prefix("ADMIN_OIDC_LOGIN_PARAMETERS_") {
            let path = format!("admin.oidc.login_parameters.{}", parameter.to_ascii_lowercase());
            return self.add_override(&path, value, name.to_owned());
        }
        if let Some(listener) = rest.strip_prefix("BIND_").filter(|listener| !listener.is_empty()) {
            return self.add_override(
                &format!("bind.{}", resolve_bind_listener_name(listener, file)),
                value,
                name.to_owned(),
            );
        }
        let variables: Vec<String> =
            self.settings.iter().map(|setting| variable_name_for_key(&setting.path)).collect();
        let known = variables.iter().map(String::as_str).chain(COMMAND_LINE_VARIABLES.iter().copied());
        let suggestion = match nearest(name, known) {
            Some(near) => format!("did you mean {near}?"),
            None => {
                "unset it; variables are GOGATE_ and a key's path in capitals, as GOGATE_NODE_NAME".into()
            }
        };
        self.report_invalid_override(name.to_owned(), "unknown variable".into(), suggestion);
    }

    /// Records the standard OpenTelemetry variables. Call this before adding gogate's own variables, which
    /// take precedence. Unsupported values are not errors, because they may be meant for other programs.
    pub fn add_opentelemetry_variables(&mut self, environment: &BTreeMap<String, String>) {
        let get = |name: &str| environment.get(name).map_or("", String::as_str);
        if get("OTEL_SDK_DISABLED").eq_ignore_ascii_case("true") || get("OTEL_TRACES_EXPORTER") == "none" {
            return;
        }
        for (name, path) in OPENTELEMETRY_VARIABLES {
            if get(name).is_empty() {
                continue;
            }
            let is_whole = *name == TRACES_ENDPOINT_VARIABLE && get(name).contains("://");
            let value = &format!("{}{}", get(name), if is_whole { COMPLETE_URL_MARKER } else { "" });
            let is_protocol = || OtlpProtocol::WORDS.iter().any(|(word, _)| *word == value);
            let problem = match *path {
                "telemetry.otlp_endpoint" => {
                    parse_collector_endpoint(value).err().map(|(problem, _)| problem)
                }
                "telemetry.otlp_protocol" if !is_protocol() => Some(unsupported_value_message(value)),
                _ => None,
            };
            self.add_override_or_warn(path, value, name, problem);
        }
        let (sampler, argument) = ("OTEL_TRACES_SAMPLER", "OTEL_TRACES_SAMPLER_ARG");
        let (ratio, source) = match get(sampler) {
            "" => return,
            "always_on" | "parentbased_always_on" => ("1", sampler),
            "always_off" | "parentbased_always_off" => ("0", sampler),
            "traceidratio" | "parentbased_traceidratio" if get(argument).is_empty() => ("1", sampler),
            "traceidratio" | "parentbased_traceidratio" => (get(argument), argument),
            other => (other, sampler),
        };
        let is_ratio = ratio.parse().ok().and_then(SampleRatio::new).is_some();
        let problem = (!is_ratio).then(|| unsupported_value_message(ratio));
        self.add_override_or_warn("telemetry.sample_ratio", ratio, source, problem);
    }

    /// Returns the scheme for a collector's endpoint that has none. As the OpenTelemetry specification requires,
    /// only the value `true` turns off TLS.
    pub fn default_collector_scheme(&mut self, environment: &BTreeMap<String, String>) -> Scheme {
        let mut variables = INSECURE_VARIABLES.iter().filter_map(|name| environment.get_key_value(*name));
        match variables.find(|(_, value)| !value.is_empty()) {
            Some((_, value)) if value.eq_ignore_ascii_case("true") => return Scheme::HTTP,
            Some((name, value)) if !value.eq_ignore_ascii_case("false") => {
                let problem = Problem::general(
                    unsupported_value_message(value),
                    Some("write `true` or `false`".into()),
                );
                self.ignored.push(Problem { source: Some(name.clone()), ..problem });
            }
            _ => {}
        }
        Scheme::HTTPS
    }

    fn add_override_or_warn(&mut self, path: &str, value: &str, source: &str, problem: Option<String>) {
        match problem {
            None => self.add_override(path, value, source.to_owned()),
            Some(problem) => self
                .ignored
                .push(Problem { source: Some(source.to_owned()), ..Problem::general(problem, None) }),
        }
    }

    /// Returns whether the value at `path` came from an `OTEL_*` variable.
    pub fn is_from_otel_variable(&self, tree: &Node, path: &str) -> bool {
        let found = path.split('.').try_fold(tree, |node, key| child(node, key));
        let source = found.filter(|node| node.place.line == 0).and_then(|node| {
            let index = node.place.column.checked_sub(1)?;
            self.sources.get(index)
        });
        source.is_some_and(|source| source.starts_with("OTEL_"))
    }

    /// Records the `key=value` argument of a `--set` flag.
    pub fn add_set_flag(&mut self, assignment: &str) {
        let source = format!("--set {}", shown(assignment));
        let Some((path, value)) = assignment.split_once('=') else {
            return self.report_invalid_override(
                source,
                "expected key=value".into(),
                "as --set node.name=n1".into(),
            );
        };
        let is_bind = path.strip_prefix("bind.").is_some_and(|listener| !listener.is_empty());
        if is_bind
            || path.starts_with("gateway.vars.")
            || path.starts_with("admin.oidc.login_parameters.")
            || self.settings.iter().any(|known| known.path == path)
        {
            return self.add_override(path, value, source);
        }
        let suggestion = match nearest(path, self.settings.iter().map(|known| known.path.as_str())) {
            Some(near) => format!("did you mean `{near}`?"),
            None => "a key is a path as in the node file: node.name".into(),
        };
        self.report_invalid_override(source, format!("unknown key `{}`", shown(path)), suggestion);
    }

    /// Writes the values from environment variables and flags into the node file's YAML tree.
    pub fn apply_to_tree(&mut self, tree: &mut Node) {
        for (path, node) in std::mem::take(&mut self.values) {
            insert_at_key_path(tree, &path, node);
        }
    }

    /// Returns the errors for invalid variables and flags, and the warnings for ignored `OTEL_*` variables.
    pub fn into_problems(self) -> (Vec<Problem>, Vec<Problem>) {
        (self.problems, self.ignored)
    }

    fn add_override(&mut self, path: &str, value: &str, source: String) {
        self.sources.push(source);
        let place = Place { line: 0, column: self.sources.len() };
        let scalar = |text: &str| {
            let style = if text.is_empty() { Style::Plain } else { Style::Given };
            Node { place, value: Value::Scalar { text: text.to_owned(), style } }
        };
        let is_list = self.settings.iter().any(|known| known.path == path && known.is_list);
        let node = if is_list && !value.is_empty() {
            let items = value.split(',').map(str::trim).filter(|item| !item.is_empty());
            Node { place, value: Value::List(items.map(scalar).collect()) }
        } else {
            scalar(value)
        };
        self.values.push((path.to_owned(), node));
    }

    fn report_invalid_override(&mut self, source: String, problem: String, suggestion: String) {
        self.problems.push(Problem { source: Some(source), ..Problem::general(problem, Some(suggestion)) });
    }

    /// Sets a problem's `source` to the variable or flag that supplied the value.
    pub fn set_problem_source(&self, problem: &mut Problem) {
        if problem.line == 0 && problem.column > 0 {
            problem.source = self.sources.get(problem.column - 1).cloned();
            problem.column = 0;
        }
    }
}

/// Parses an OTLP endpoint, or returns an error message and a suggestion. `/v1/traces` is appended to a URL
/// that has another path, unless the URL ends with [`COMPLETE_URL_MARKER`].
pub fn parse_collector_endpoint(text: &str) -> Result<Collector, (String, String)> {
    let address = if text.contains("://") { None } else { address::reach(text).ok() };
    if let Some(url) = address.and_then(|address| format!("https://{address}").parse().ok()) {
        return Ok(Collector { url, is_address: true });
    }
    let (text, is_whole) = text.strip_suffix(COMPLETE_URL_MARKER).map_or((text, false), |text| (text, true));
    let has_scheme = text.starts_with("http://") || text.starts_with("https://");
    // Reject credentials in the URL, because the URL is logged.
    if text.contains('@') {
        let problem = "a collector's URL may not have a user name or password";
        return Err((problem.into(), "remove it, and set OTEL_EXPORTER_OTLP_HEADERS".into()));
    }
    let parse = |text: &str| text.parse::<Uri>().ok().filter(|uri| has_scheme && uri.host().is_some());
    let url = parse(text).and_then(|url| {
        let path = url.path().trim_end_matches('/');
        let is_base = !is_whole && !path.is_empty() && !path.ends_with(TRACES_PATH);
        if is_base { parse(&format!("{}{TRACES_PATH}", text.trim_end_matches('/'))) } else { Some(url) }
    });
    let url = url.ok_or_else(|| {
        let suggestion = if has_scheme || text.contains("://") {
            "write it as http://127.0.0.1:4317".to_owned()
        } else {
            format!("did you mean `https://{}`?", shown(text))
        };
        (format!("`{}` is not an HTTP URL", shown(text)), suggestion)
    })?;
    Ok(Collector { url, is_address: false })
}

fn unsupported_value_message(value: &str) -> String {
    format!("`{}` is not supported", shown(value))
}

/// Converts a key path such as `cluster.peers` to its variable, `GOGATE_CLUSTER_PEERS`.
fn variable_name_for_key(path: &str) -> String {
    format!("GOGATE_{}", to_upper_snake_case(path))
}

fn to_upper_snake_case(path: &str) -> String {
    path.to_ascii_uppercase().replace(['.', '-'], "_")
}

/// Recovers the listener name from the upper-case suffix of a `GOGATE_BIND_*` variable. Uses the spelling in
/// the node file's `bind` section if the listener is there, and lower case otherwise.
fn resolve_bind_listener_name(name: &str, file: Option<&Node>) -> String {
    let bound = file.and_then(|root| child(root, "bind")).map(|bind| &bind.value);
    if let Some(Value::Map(pairs)) = bound {
        for (key, _) in pairs {
            if let Value::Scalar { text, .. } = &key.value
                && to_upper_snake_case(text) == name
            {
                return text.clone();
            }
        }
    }
    name.to_ascii_lowercase()
}

/// Recognizes variables injected for a service or container named `gogate`. Kubernetes sets names such as
/// `GOGATE_PORT` and `GOGATE_SERVICE_HOST`. Docker links also set `GOGATE_NAME=/this/gogate` and
/// `GOGATE_ENV_*`.
fn is_container_link_variable(rest: &str, value: &str) -> bool {
    if rest.starts_with("BIND_") || rest.starts_with("GATEWAY_VARS_") {
        return false;
    }
    let spaced = format!("_{rest}");
    // Docker links set `*_ENV_*` and `*_NAME` variables. The value of the latter starts with a slash, unlike
    // that of `GOGATE_NODE_NAME` or `GOGATE_CLUSTER_NAME`.
    if spaced.contains("_ENV_") || (spaced.ends_with("_NAME") && value.starts_with('/')) {
        return true;
    }
    let ends = ["SERVICE_HOST", "SERVICE_PORT", "PORT"];
    ends.iter().any(|end| rest == *end || rest.ends_with(&format!("_{end}")))
        || rest.contains("SERVICE_PORT_")
        || spaced.split_once("_PORT_").is_some_and(|(_, tail)| {
            let digits = tail.bytes().take_while(u8::is_ascii_digit).count();
            let tail = &tail[digits..];
            digits > 0 && ["_TCP", "_UDP", "_SCTP"].iter().any(|protocol| tail.starts_with(protocol))
        })
}

pub fn empty_mapping(place: Place) -> Node {
    Node { place, value: Value::Map(Vec::new()) }
}

/// Returns the value of `key` in a YAML mapping.
pub fn child<'a>(node: &'a Node, key: &str) -> Option<&'a Node> {
    let Value::Map(pairs) = &node.value else { return None };
    let is_key = |node: &Node| matches!(&node.value, Value::Scalar { text, .. } if text == key);
    pairs.iter().find(|(node, _)| is_key(node)).map(|(_, value)| value)
}

/// Sets the value at a key path, creating missing sections.
fn insert_at_key_path(tree: &mut Node, path: &str, node: Node) {
    // Replace a null section with a mapping. Any other non-mapping is left for validation to report.
    if is_null(tree) {
        tree.value = Value::Map(Vec::new());
    }
    let Value::Map(pairs) = &mut tree.value else { return };
    // Split only at the first dot, because the listener name in `bind.<listener>` may contain dots.
    let (key, rest) = match path.split_once('.') {
        Some((key, rest)) => (key, Some(rest)),
        None => (path, None),
    };
    let is_key = |node: &Node| matches!(&node.value, Value::Scalar { text, .. } if text == key);
    let index = match pairs.iter().position(|(node, _)| is_key(node)) {
        Some(index) => index,
        None => {
            let value = Value::Scalar { text: key.to_owned(), style: Style::Quoted };
            pairs.push((Node { place: node.place, value }, empty_mapping(node.place)));
            pairs.len() - 1
        }
    };
    match rest {
        Some(rest) if matches!(key, "bind" | "vars" | "login_parameters") => {
            insert_leaf(&mut pairs[index].1, rest, node);
        }
        Some(rest) => insert_at_key_path(&mut pairs[index].1, rest, node),
        None => {
            pairs[index].0.place = node.place;
            pairs[index].1 = node;
        }
    }
}

fn insert_leaf(tree: &mut Node, key: &str, node: Node) {
    if is_null(tree) {
        tree.value = Value::Map(Vec::new());
    }
    let Value::Map(pairs) = &mut tree.value else { return };
    let is_key = |node: &Node| matches!(&node.value, Value::Scalar { text, .. } if text == key);
    pairs.retain(|(node, _)| !is_key(node));
    let value = Value::Scalar { text: key.to_owned(), style: Style::Quoted };
    pairs.push((Node { place: node.place, value }, node));
}
