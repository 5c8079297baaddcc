//! Routers → routes, by `import`: they become a file of Traefik, and the document that it makes is read back.
//!
//! Invariants: the file has only numbers for routers, services and entry points, so the same routers make the same text, and
//! are translated once; `import` reads no other file. What the document has of other parts passes as a header that marks it.

use std::{collections::HashMap, mem, sync::Arc};

use serde_json::{Value, json};

use super::{
    known,
    labels::{Middleware, Options},
    names::short_hash,
    routers::{Action, Router, Step},
};
use crate::{
    config,
    import::{self, Format, Source},
};

/// The request header whose value is a policy of another part.
const MARK: &str = "x-gogate-policy";
/// What precedes the reason in a comment of `import`.
const NOT_TRANSLATED: &str = ": not translated: ";
/// A service that the file does not have closes its router.
const NO_SERVICE: &str = "none";

/// The document for some routers.
#[derive(Debug, Default)]
pub(super) struct Translated {
    document: Value,
    /// Why routes are closed, but for those that were closed before.
    pub(super) notes: Vec<String>,
}

/// What was translated for the last part, and for this one.
#[derive(Debug, Default)]
pub(super) struct Translator {
    before: HashMap<String, Arc<Translated>>,
    now: HashMap<String, Arc<Translated>>,
}

/// Sets `a.b`; the names of headers may have dots.
fn set(target: &mut Value, key: &str, value: &str) {
    match key.split_once('.') {
        Some((outer, inner)) => target[outer][inner] = value.into(),
        None => target[key] = value.into(),
    }
}

/// None: nothing of it is for the route.
fn middleware(middleware: &Middleware) -> Option<Value> {
    let mut kinds = Value::Null;
    let is_active = |kind: &&String| *kind != "chain" && !known::IDLE.contains(&kind.as_str());
    for (kind, options) in middleware.kinds.iter().filter(|(kind, _)| is_active(kind)) {
        kinds[kind] = json!({});
        options.iter().for_each(|(key, value)| set(&mut kinds[kind], key, value));
    }
    (!kinds.is_null()).then_some(kinds)
}

fn balancer(number: usize, options: Option<&Options>) -> Value {
    let option = |key: &str| options.and_then(|options| options.get(key)).map(String::as_str);
    let url = format!("{}://s{number}:1", option("server.scheme").unwrap_or("http"));
    let mut balancer = json!({ "servers": [{ "url": url }] });
    if let Some(name) = option("sticky.cookie.name") {
        balancer["sticky"]["cookie"]["name"] = name.into();
    } else if option("sticky.cookie").or(option("sticky")).is_some_and(|value| value != "false") {
        balancer["sticky"]["cookie"] = json!({});
    }
    json!({ "loadBalancer": balancer })
}

/// The names of the listeners of routers; the file numbers them in this order.
fn listeners<'a>(routers: &[&Router<'a>]) -> Vec<(&'a str, bool)> {
    let mut all: Vec<_> = routers.iter().flat_map(|router| &router.listeners).copied().collect();
    all.sort_unstable();
    all.dedup();
    all
}

fn file(routers: &[&Router<'_>]) -> Value {
    let listeners = listeners(routers);
    let mut file = json!({});
    for (number, (_, is_tls)) in listeners.iter().enumerate() {
        let point = &mut file["entryPoints"][format!("l{number}")];
        point["address"] = format!(":{}", 1000 + number).into();
        if *is_tls {
            point["http"]["tls"] = "true".into();
        }
    }
    let http = &mut file["http"];
    for (number, router) in routers.iter().enumerate() {
        let (mut service, mut names) = (format!("s{number}"), Vec::new());
        match &router.action {
            Action::Closed => service = NO_SERVICE.to_owned(),
            Action::NotFound => service = "api@internal".to_owned(),
            Action::Forward { declared, steps, .. } => {
                http["services"][&service] = balancer(number, declared.map(|declared| &declared.options));
                for step in steps {
                    let (name, value) = match step {
                        Step::Middleware(name, own) => (name, middleware(own)),
                        Step::Policy(name) => {
                            (name, Some(json!({ "headers": { "customRequestHeaders": { MARK: name } } })))
                        }
                    };
                    let Some(value) = value else { continue };
                    // Routers of different containers may mean different things by one name.
                    let name = format!("{name}@{}", short_hash(&value.to_string()));
                    http["middlewares"][&name] = value;
                    names.push(name);
                }
            }
        }
        let points = listeners.iter().enumerate().filter(|(_, listener)| router.listeners.contains(listener));
        http["routers"][format!("r{number:05}")] = json!({
            "rule": router.written.rule,
            "entryPoints": points.map(|(number, _)| format!("l{number}")).collect::<Vec<_>>(),
            "priority": router.priority,
            "middlewares": names,
            "service": service,
        });
    }
    file
}

// === impl Translator ===

impl Translator {
    /// Forgets what has not been asked for since the last call.
    pub(super) fn begin(&mut self) {
        self.before = mem::take(&mut self.now);
    }

    pub(super) fn translate(&mut self, routers: &[&Router<'_>]) -> Arc<Translated> {
        let text = file(routers).to_string();
        if let Some(known) = self.now.get(&text) {
            return known.clone();
        }
        let translated = self.before.remove(&text).unwrap_or_else(|| {
            let failed =
                || Translated { notes: vec!["its labels cannot be read".into()], ..Translated::default() };
            Arc::new(Translated::of(&text).unwrap_or_else(failed))
        });
        self.now.insert(text, translated.clone());
        translated
    }
}

// === impl Translated ===

impl Translated {
    fn of(file: &str) -> Option<Self> {
        let source = Source { name: "labels".to_owned(), text: file.to_owned() };
        let text = import::translate(Format::Traefik, &[source], &|_, _| Ok(Vec::new())).ok()?;
        let document = serde_json::from_str(&config::merge(&text, &json!({})).ok()?).ok()?;
        let comments = text.lines().filter(|line| line.trim_start().starts_with('#'));
        let notes = comments.filter_map(|line| Some(line.split_once(NOT_TRANSLATED)?.1));
        let notes = notes.filter(|note| !note.starts_with(&format!("service {NO_SERVICE} ")));
        Some(Self { document, notes: notes.map(str::to_owned).collect() })
    }

    pub(super) fn routes(&self) -> &[Value] {
        self.document["routes"].as_array().map_or(&[], Vec::as_slice)
    }

    /// What a name in a route or a policy stands for.
    pub(super) fn entry(&self, section: &str, name: &Value) -> &Value {
        &self.document[section][name.as_str().unwrap_or_default()]
    }

    /// The router of a route; none: it is only there to keep the others in their order.
    pub(super) fn router_of<'r, 'a>(route: &Value, routers: &[&'r Router<'a>]) -> Option<&'r Router<'a>> {
        let digits = route["name"]
            .as_str()?
            .strip_prefix('r')?
            .split('-')
            .next()
            .filter(|digits| digits.len() == 5)?;
        routers.get(digits.parse::<usize>().ok()?).copied()
    }

    /// The listeners of a route, as the document names them.
    pub(super) fn listeners_of<'a>(route: &Value, routers: &[&Router<'a>]) -> Vec<&'a str> {
        let named = route["listeners"].as_array();
        let is_named = |number: usize| named.is_none_or(|named| named.contains(&format!("l{number}").into()));
        let all = listeners(routers).into_iter().enumerate();
        all.filter(|(number, _)| is_named(*number)).map(|(_, (name, _))| name).collect()
    }

    /// The policy of another part that a policy of this router stands for.
    pub(super) fn marked<'p>(policy: &'p Value, router: &Router<'_>) -> Option<&'p str> {
        let Action::Forward { steps, .. } = &router.action else { return None };
        let name = policy["request_headers"]["set"][MARK].as_str()?;
        steps.contains(&Step::Policy(name.to_owned())).then_some(name)
    }
}
