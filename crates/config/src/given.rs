//! What variables and flags set, put into the node file's tree.
//!
//! Job: `GOGATE_CLUSTER_PEERS=a:1,b:1` and `--set cluster.peers=a:1,b:1` become values of the tree at
//! `cluster.peers`, whose place says where they came from. Invariant: a later one wins. Neighbour: `node_file`
//! says which keys there are, walks the tree and checks them with everything else.

use std::collections::BTreeMap;

use http::Uri;

use super::{
    address,
    field::is_null,
    node::{OtlpProtocol, SampleRatio},
    problem::{Place, Problem, nearest, shown},
    yaml::{Node, Style, Value},
};

/// Variables that the command line reads itself.
const COMMAND_LINE_VARIABLES: &[&str] =
    &["GOGATE_ADMIN", "GOGATE_TOKEN", "GOGATE_CA", "GOGATE_CERT", "GOGATE_KEY", "GOGATE_CONFIG"];

/// What `gogate-cluster` reads in a build that can have a bug put in; any other build refuses it.
const BUG_VARIABLE: &str = "GOGATE_BUG";

/// A URL that is used as it stands; the one for all signals is a base.
const TRACES_ENDPOINT: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";

/// Stands behind such a URL from there to [`collector`].
const WHOLE: &str = "#";
/// What stands behind a collector's base.
const TRACES_PATH: &str = "/v1/traces";

/// What every program with OpenTelemetry reads, and the key that it sets. Later ones win.
const OPENTELEMETRY_VARIABLES: &[(&str, &str)] = &[
    ("OTEL_EXPORTER_OTLP_ENDPOINT", "telemetry.otlp_endpoint"),
    (TRACES_ENDPOINT, "telemetry.otlp_endpoint"),
    ("OTEL_EXPORTER_OTLP_PROTOCOL", "telemetry.otlp_protocol"),
    ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "telemetry.otlp_protocol"),
    ("OTEL_EXPORTER_OTLP_CERTIFICATE", "telemetry.ca_file"),
    ("OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", "telemetry.ca_file"),
];

/// Where traces are sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Collector {
    /// Nothing is put behind its path, unless it has none.
    pub url: Uri,
    /// It was written as `host:port`, which only gRPC has.
    pub is_address: bool,
}

/// A key that variables and flags may set.
pub struct Setting {
    /// `cluster.peers`
    pub path: String,
    /// Whether it holds a list, which variables and flags divide by commas.
    pub is_list: bool,
}

/// What variables and flags set, in the order in which later ones win.
pub struct Given {
    /// The keys that they may set, beside `bind.<listener>`.
    settings: Vec<Setting>,
    /// A value's place is line 0 and, as its column, which of `sources` it has, from 1.
    values: Vec<(String, Node)>,
    sources: Vec<String>,
    problems: Vec<Problem>,
    /// Standard variables that gogate cannot use.
    ignored: Vec<Problem>,
}

// === impl Given ===

impl Given {
    /// Nothing yet; `settings` are the keys that there are.
    pub fn new(settings: Vec<Setting>) -> Self {
        Self { settings, values: Vec::new(), sources: Vec::new(), problems: Vec::new(), ignored: Vec::new() }
    }

    /// Takes a variable of the environment; those that are not gogate's are left alone.
    pub fn variable(&mut self, name: &str, value: &str, file: Option<&Node>) {
        let Some(rest) = name.strip_prefix("GOGATE_") else { return };
        // An empty variable is as good as none: compose files and shells leave such behind.
        if value.is_empty() || COMMAND_LINE_VARIABLES.contains(&name) || is_service_link(rest, value) {
            return;
        }
        if cfg!(feature = "bugs") && name == BUG_VARIABLE {
            return;
        }
        if let Some(setting) = self.settings.iter().find(|setting| variable_of(&setting.path) == name) {
            let path = setting.path.clone();
            return self.put(&path, value, name.to_owned());
        }
        if let Some(listener) = rest.strip_prefix("BIND_").filter(|listener| !listener.is_empty()) {
            return self.put(&format!("bind.{}", bound_listener(listener, file)), value, name.to_owned());
        }
        let variables: Vec<String> = self.settings.iter().map(|setting| variable_of(&setting.path)).collect();
        let known = variables.iter().map(String::as_str).chain(COMMAND_LINE_VARIABLES.iter().copied());
        let suggestion = match nearest(name, known) {
            Some(near) => format!("did you mean {near}?"),
            None => {
                "unset it; variables are GOGATE_ and a key's path in capitals, as GOGATE_NODE_NAME".into()
            }
        };
        self.refuse(name.to_owned(), "unknown variable".into(), suggestion);
    }

    /// Takes the standard variables of OpenTelemetry. gogate's own, which say more, are to follow. They are set for all
    /// programs of a machine: one that gogate cannot use is no error.
    pub fn opentelemetry(&mut self, environment: &BTreeMap<String, String>) {
        let get = |name: &str| environment.get(name).map_or("", String::as_str);
        if get("OTEL_SDK_DISABLED").eq_ignore_ascii_case("true") || get("OTEL_TRACES_EXPORTER") == "none" {
            return;
        }
        for (name, path) in OPENTELEMETRY_VARIABLES {
            if get(name).is_empty() {
                continue;
            }
            let is_whole = *name == TRACES_ENDPOINT && get(name).contains("://");
            let value = &format!("{}{}", get(name), if is_whole { WHOLE } else { "" });
            let is_protocol = || OtlpProtocol::WORDS.iter().any(|(word, _)| *word == value);
            let problem = match *path {
                "telemetry.otlp_endpoint" => collector(value).err().map(|(problem, _)| problem),
                "telemetry.otlp_protocol" if !is_protocol() => Some(not_supported(value)),
                _ => None,
            };
            self.put_or_ignore(path, value, name, problem);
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
        let problem = (!is_ratio).then(|| not_supported(ratio));
        self.put_or_ignore("telemetry.sample_ratio", ratio, source, problem);
    }

    fn put_or_ignore(&mut self, path: &str, value: &str, source: &str, problem: Option<String>) {
        match problem {
            None => self.put(path, value, source.to_owned()),
            Some(problem) => self
                .ignored
                .push(Problem { source: Some(source.to_owned()), ..Problem::general(problem, None) }),
        }
    }

    /// Whether a standard variable says what is at `path` of the filled tree, and nobody who meant gogate.
    pub fn is_standard(&self, tree: &Node, path: &str) -> bool {
        let found = path.split('.').try_fold(tree, |node, key| child(node, key));
        let source = found.filter(|node| node.place.line == 0).and_then(|node| {
            let index = node.place.column.checked_sub(1)?;
            self.sources.get(index)
        });
        source.is_some_and(|source| source.starts_with("OTEL_"))
    }

    /// Takes `key=value` of a `--set` flag.
    pub fn flag(&mut self, assignment: &str) {
        let source = format!("--set {}", shown(assignment));
        let Some((path, value)) = assignment.split_once('=') else {
            return self.refuse(source, "expected key=value".into(), "as --set node.name=n1".into());
        };
        let is_bind = path.strip_prefix("bind.").is_some_and(|listener| !listener.is_empty());
        if is_bind || self.settings.iter().any(|known| known.path == path) {
            return self.put(path, value, source);
        }
        let suggestion = match nearest(path, self.settings.iter().map(|known| known.path.as_str())) {
            Some(near) => format!("did you mean `{near}`?"),
            None => "a key is a path as in the node file: node.name".into(),
        };
        self.refuse(source, format!("unknown key `{}`", shown(path)), suggestion);
    }

    /// Puts all values into a tree.
    pub fn fill(&mut self, tree: &mut Node) {
        for (path, node) in std::mem::take(&mut self.values) {
            insert(tree, &path, node);
        }
    }

    /// The variables and flags that mean nothing; and standard variables that are ignored.
    pub fn into_problems(self) -> (Vec<Problem>, Vec<Problem>) {
        (self.problems, self.ignored)
    }

    fn put(&mut self, path: &str, value: &str, source: String) {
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

    fn refuse(&mut self, source: String, problem: String, suggestion: String) {
        self.problems.push(Problem { source: Some(source), ..Problem::general(problem, Some(suggestion)) });
    }

    /// Says where the value came from that a problem is about.
    pub fn name_source(&self, problem: &mut Problem) {
        if problem.line == 0 && problem.column > 0 {
            problem.source = self.sources.get(problem.column - 1).cloned();
            problem.column = 0;
        }
    }
}

/// Where a collector takes traces; or what is wrong with `text`, and a suggestion. A URL is the collector's base, as the standard has
/// it, unless it says where traces go.
pub fn collector(text: &str) -> Result<Collector, (String, String)> {
    let address = if text.contains("://") { None } else { address::reach(text).ok() };
    if let Some(url) = address.and_then(|address| format!("http://{address}").parse().ok()) {
        return Ok(Collector { url, is_address: true });
    }
    let (text, is_whole) = text.strip_suffix(WHOLE).map_or((text, false), |text| (text, true));
    let has_scheme = text.starts_with("http://") || text.starts_with("https://");
    // A password would be in the log.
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
            format!("did you mean `http://{}`?", shown(text))
        };
        (format!("`{}` is not an HTTP URL", shown(text)), suggestion)
    })?;
    Ok(Collector { url, is_address: false })
}

fn not_supported(value: &str) -> String {
    format!("`{}` is not supported", shown(value))
}

/// `cluster.peers` → `GOGATE_CLUSTER_PEERS`.
fn variable_of(path: &str) -> String {
    format!("GOGATE_{}", capitals(path))
}

fn capitals(path: &str) -> String {
    path.to_ascii_uppercase().replace(['.', '-'], "_")
}

/// The listener that a variable means: one that the file binds, whatever its case, or else in lower case.
fn bound_listener(name: &str, file: Option<&Node>) -> String {
    let bound = file.and_then(|root| child(root, "bind")).map(|bind| &bind.value);
    if let Some(Value::Map(pairs)) = bound {
        for (key, _) in pairs {
            if let Value::Scalar { text, .. } = &key.value
                && capitals(text) == name
            {
                return text.clone();
            }
        }
    }
    name.to_ascii_lowercase()
}

/// Kubernetes sets `GOGATE_PORT`, `GOGATE_SERVICE_HOST`, `GOGATE_ADMIN_PORT_7070_TCP_ADDR` and so on in every pod
/// beside services called `gogate` or `gogate-admin`: they are not ours. Nor are those of a container that is linked to one
/// of such a name: the same, `GOGATE_NAME=/this/gogate`, and the other's variables behind `GOGATE_ENV_`.
fn is_service_link(rest: &str, value: &str) -> bool {
    if rest.starts_with("BIND_") {
        return false;
    }
    let spaced = format!("_{rest}");
    // Names of nodes and clusters have no slash.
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

/// An empty mapping.
pub fn map(place: Place) -> Node {
    Node { place, value: Value::Map(Vec::new()) }
}

/// The value of a key of a mapping.
pub fn child<'a>(node: &'a Node, key: &str) -> Option<&'a Node> {
    let Value::Map(pairs) = &node.value else { return None };
    let is_key = |node: &Node| matches!(&node.value, Value::Scalar { text, .. } if text == key);
    pairs.iter().find(|(node, _)| is_key(node)).map(|(_, value)| value)
}

/// Sets the value of a path, making the sections on the way that are not there.
fn insert(tree: &mut Node, path: &str, node: Node) {
    // A section that is no mapping is reported by the walk; nothing can be put into it.
    if is_null(tree) {
        tree.value = Value::Map(Vec::new());
    }
    let Value::Map(pairs) = &mut tree.value else { return };
    // Only the first dot divides `bind.<listener>`: a listener's name may have dots.
    let (key, rest) = match path.split_once('.') {
        Some((key, rest)) => (key, Some(rest)),
        None => (path, None),
    };
    let is_key = |node: &Node| matches!(&node.value, Value::Scalar { text, .. } if text == key);
    let index = match pairs.iter().position(|(node, _)| is_key(node)) {
        Some(index) => index,
        None => {
            let value = Value::Scalar { text: key.to_owned(), style: Style::Quoted };
            pairs.push((Node { place: node.place, value }, map(node.place)));
            pairs.len() - 1
        }
    };
    match rest {
        Some(rest) if key == "bind" => insert_leaf(&mut pairs[index].1, rest, node),
        Some(rest) => insert(&mut pairs[index].1, rest, node),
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
