//! Compose files → gateway document, by the labels for Traefik in them.
//!
//! Each service becomes a [`Container`]; [`translate`] takes them with Traefik's own settings, wherever both come from.

use super::tree::Tree;
use crate::{
    Reader, Source,
    output::{Note, Translation},
    values::is_in,
    variables::{NO_VALUE, Variables},
};

const KEYS_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Container {
    /// Under which other containers reach it.
    pub(super) host: String,
    pub(super) name: Option<String>,
    pub(super) place: String,
    /// The first port that it exposes.
    pub(super) port: Option<String>,
    pub(super) labels: Vec<Label>,
}

/// The place, name and value.
type Label = (String, String, String);

/// Translates files, some perhaps Traefik's own, with the variables of `.env` beside each; an error says where and why not.
pub(crate) fn import(sources: &[Source], files: &Reader<'_>) -> Result<Translation, String> {
    let (mut settings, mut containers, mut notes) = (Tree::empty("the file"), Vec::new(), Vec::new());
    for source in sources {
        let file = Tree::parse(source, sources.len() == 1)?;
        if file.get("services").is_none() {
            settings.merge(file);
            continue;
        }
        let variables = Variables::beside(&source.name, files);
        for (name, service) in file.fields_at("services") {
            let image = service.text_at("image").and_then(|image| image.rsplit('/').next());
            if image.is_some_and(|image| image.split([':', '@']).next() == Some("traefik")) {
                flags(service, &variables, &mut settings);
            }
            let labels = [service.get("labels"), service.get("deploy.labels")].into_iter().flatten();
            let labels: Vec<_> = labels.flat_map(|labels| pairs(labels, &variables)).collect();
            let is_ours = |label: &Label| label.1.to_ascii_lowercase().starts_with("traefik.");
            if service.get("extends").is_some() {
                let hint = "`extends` may add labels: import what `docker compose config` prints";
                notes.push(Note::new(&service.place, &format!("service {name}"), hint));
            } else if labels.iter().any(is_ours) {
                let port = first_port(service).map(|port| variables.fill(&port));
                let (host, place) = (name.clone(), service.place.clone());
                let name = service.text_at("container_name").map(|name| variables.fill(name));
                containers.push(Container { host, name, place, port, labels });
            }
        }
        let missing = variables.missing.take();
        notes.extend(missing.iter().map(|name| Note::new(&file.place, &format!("${name}"), NO_VALUE)));
    }
    Ok(translate(settings, &containers, notes))
}

/// The document for containers with labels, and Traefik's static settings.
fn translate(mut root: Tree, containers: &[Container], mut notes: Vec<Note>) -> Translation {
    let docker = root.get("providers.docker").or(root.get("providers.swarm"));
    let is_exposed = docker.is_none_or(|docker| !docker.is_false("exposedByDefault"));
    let is_chosen = docker.is_none_or(|docker| docker.get("constraints").is_none());
    let usual_rule = docker.and_then(|docker| docker.text_at("defaultRule")).map(str::to_owned);
    let labels = || containers.iter().flat_map(|container| &container.labels);
    let is_used = |name: &String| labels().any(|(_, key, value)| key.ends_with(".service") && value == name);
    for container in containers {
        let mut own = Tree::empty(&container.place);
        for (place, key, value) in &container.labels {
            own.insert(&key.splitn(KEYS_MAX, '.').collect::<Vec<_>>(), Tree::text_of(place, value));
        }
        let Some(mut own) = own.get("traefik").cloned() else { continue };
        let is_enabled = own.text_at("enable").map_or(is_exposed, |enable| is_in("true t 1", enable));
        let mut note = |hint: &str| {
            notes.push(Note::new(&container.place, &format!("service {}", container.host), hint));
        };
        let has_spare = own.fields_at("http.services").iter().any(|(name, _)| !is_used(name));
        if !is_enabled {
            continue;
        } else if !is_chosen {
            note("Traefik's `constraints` may leave it out: import without them, and remove what they do");
            continue;
        } else if own.get("http.routers").is_none() && has_spare {
            note("it has no router: write a route with `match.host`");
        }
        complete(container, usual_rule.as_deref(), &mut own);
        for section in ["http.routers", "http.middlewares", "http.services", "tcp.routers", "udp.routers"] {
            for (name, mut value) in own.fields_at(section).to_vec() {
                let name = format!("{name}@docker");
                let known = root.get(section).and_then(|all| all.child(&name)?.text_at("rule"));
                if known.zip(value.text_at("rule")).is_some_and(|(known, own)| known != own) {
                    value.insert(&["rule"], Tree::text_of(&container.place, "?"));
                }
                root.insert(&section.split('.').chain([name.as_str()]).collect::<Vec<_>>(), value);
            }
        }
    }
    let mut output = super::translate(&mut root);
    notes.into_iter().for_each(|note| output.add_note(note));
    output
}

/// `KEY=VALUE` in a list, or a mapping.
fn pairs(labels: &Tree, variables: &Variables) -> Vec<Label> {
    let items = labels.list.iter().map(|item| {
        let (key, value) = item.text.split_once('=').unwrap_or((&item.text, ""));
        (&item.place, key, value)
    });
    let fields = labels.fields.iter().map(|(key, value)| (&value.place, key.as_str(), value.text.as_str()));
    let fill = |text: &str| variables.fill(text.trim());
    items.chain(fields).map(|(place, key, value)| (place.clone(), fill(key), fill(value))).collect()
}

/// `--entrypoints.web.address=:80` of Traefik's own service.
fn flags(service: &Tree, variables: &Variables, settings: &mut Tree) {
    let words = service.text_at("command").into_iter().flat_map(str::split_whitespace);
    for flag in service.list_at("command").iter().map(|word| word.text.as_str()).chain(words) {
        let (key, value) = flag.split_once('=').unwrap_or((flag, "true"));
        if let Some(key) = key.strip_prefix("--") {
            let value = Tree::text_of(&service.place, variables.fill(value));
            settings.insert(&key.splitn(KEYS_MAX, '.').collect::<Vec<_>>(), value);
        }
    }
}

/// What Traefik concludes from the container: the service of its routers, and where it listens.
fn complete(container: &Container, usual_rule: Option<&str>, own: &mut Tree) {
    let text = |text: &str| Tree::text_of(&container.place, text);
    let services = own.fields_at("http.services").iter();
    let mut services: Vec<String> = services.map(|(name, _)| name.clone()).collect();
    services.extend(services.is_empty().then(|| container.host.clone()));
    for name in &services {
        let known = own.get("http.services").and_then(|services| services.child(name));
        let known = |key| known?.get("loadBalancer.server")?.text_at(key);
        let port = known("port").or(container.port.as_deref()).unwrap_or("80");
        let usual = format!("{}://{}:{port}", known("scheme").unwrap_or("http"), container.host);
        let mut server = Tree::empty(&container.place);
        server.insert(&["url"], text(known("url").unwrap_or(&usual)));
        let servers = Tree { list: vec![server], ..Tree::empty(&container.place) };
        own.insert(&["http", "services", name, "loadBalancer", "servers"], servers);
    }
    for (router_name, router) in own.fields_at("http.routers").to_vec() {
        // Traefik does not choose among several.
        let service =
            router.text_at("service").unwrap_or(if services.len() == 1 { &services[0] } else { "@none" });
        own.insert(&["http", "routers", &router_name, "service"], text(service));
        let usual = usual_rule.zip(container.name.as_deref()).filter(|_| router.text_at("rule").is_none());
        if let Some((rule, name)) = usual {
            let rule = rule.replace(' ', "").replace("{{normalize.ContainerName}}", name);
            let rule = if rule.contains("{{") { "" } else { &rule };
            own.insert(&["http", "routers", &router_name, "rule"], text(rule));
        }
    }
}

/// The port inside the container: of `expose`, or else of `ports`.
fn first_port(service: &Tree) -> Option<String> {
    let first = service.list_at("expose").first().or(service.list_at("ports").first())?;
    let port = first.text_at("target").unwrap_or(&first.text).rsplit(':').next()?;
    Some(port.split(['/', '-']).next()?.to_owned())
}
