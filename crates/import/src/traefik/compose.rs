//! Translates the Traefik labels in Compose files.
//!
//! Each Compose service becomes a [`Container`], whose labels [`translate`] merges with Traefik's own
//! settings.

use gogate_config::spec::Shorthand;

use super::{
    tree::Tree,
    untranslated::{collect_unmarked, mark_paths},
};
use crate::{
    Reader, Source,
    output::{Note, Translation},
    values::list_contains,
    variables::{UNSET_VARIABLE_HINT, Variables},
};

const KEY_DEPTH_MAX: usize = 16;
/// The sections of a container's labels that are merged into Traefik's settings.
const MERGED_SECTIONS: [&str; 5] =
    ["http.routers", "http.middlewares", "http.services", "tcp.routers", "udp.routers"];
/// The settings of the Docker provider that are dropped without a note, because they only describe how Traefik reaches Docker.
const DROPPED_PROVIDER_SETTINGS: &str =
    "providers.docker.endpoint providers.docker.network providers.docker.watch";
const GUESSED_PORT_HINT: &str = "port 80 is a guess: Traefik uses the port that the image exposes";

#[derive(Debug)]
pub(super) struct Container {
    /// The host name under which other containers reach this container.
    pub(super) host: String,
    pub(super) name: Option<String>,
    pub(super) position: String,
    /// The lowest port that the container exposes.
    pub(super) port: Option<String>,
    pub(super) labels: Vec<Label>,
}

/// The source position, name and value of a label.
type Label = (String, String, String);

/// Translates Compose files, expanding the variables from the `.env` next to each file. A file without
/// `services` is read as Traefik's own configuration.
pub(crate) fn import(sources: &[Source], files: &Reader<'_>) -> Result<Translation, String> {
    let (mut settings, mut containers, mut notes) = (Tree::empty("the file"), Vec::new(), Vec::new());
    let mut has_traefik_files = false;
    for source in sources {
        let file = Tree::parse(source, sources.len() == 1)?;
        if file.get("services").is_none() {
            has_traefik_files = true;
            settings.merge(file);
            continue;
        }
        let variables = Variables::load_env_file(&source.name, files);
        for (name, service) in file.fields_at("services") {
            let image = service.text_at("image").and_then(|image| image.rsplit('/').next());
            if image.is_some_and(|image| image.split([':', '@']).next() == Some("traefik")) {
                read_flags(service, &variables, &mut settings);
                notes.extend(environment_notes(service));
            }
            let labels = [service.get("labels"), service.get("deploy.labels")].into_iter().flatten();
            let labels: Vec<_> = labels.flat_map(|labels| read_labels(labels, &variables)).collect();
            let is_ours = |label: &Label| label.1.to_ascii_lowercase().starts_with("traefik.");
            if let Some(key) = ["extends", "label_file"].into_iter().find(|key| service.get(key).is_some()) {
                let hint = format!("`{key}` may add labels: import what `docker compose config` prints");
                notes.push(Note::new(&service.position, &format!("service {name}"), &hint));
            } else if labels.iter().any(is_ours) {
                let port = lowest_port(service).map(|port| variables.expand(&port));
                let (host, position) = (name.clone(), service.position.clone());
                let name = service.text_at("container_name").map(|name| variables.expand(name));
                containers.push(Container { host, name, position, port, labels });
            }
        }
        let missing = variables.missing.take();
        notes.extend(
            missing.iter().map(|name| Note::new(&file.position, &format!("${name}"), UNSET_VARIABLE_HINT)),
        );
    }
    // The files of the file provider are not read automatically, but the operator may have passed them.
    if has_traefik_files {
        mark_paths(&settings, "providers.file.directory providers.file.filename");
    }
    mark_paths(&settings, DROPPED_PROVIDER_SETTINGS);
    Ok(translate(settings, &containers, notes))
}

/// Merges the labels of the containers into Traefik's settings in `root`, and translates the result.
fn translate(mut root: Tree, containers: &[Container], mut notes: Vec<Note>) -> Translation {
    let docker = root.get("providers.docker").or(root.get("providers.swarm"));
    let is_exposed = docker.is_none_or(|docker| !docker.is_false("exposedByDefault"));
    let is_chosen = docker.is_none_or(|docker| docker.get("constraints").is_none());
    let default_rule = docker.and_then(|docker| docker.text_at("defaultRule")).map(str::to_owned);
    let labels = || containers.iter().flat_map(|container| &container.labels);
    let is_used = |name: &String| labels().any(|(_, key, value)| key.ends_with(".service") && value == name);
    let mut without_port = Vec::new();
    for container in containers {
        let mut own = Tree::empty(&container.position);
        for (position, key, value) in &container.labels {
            own.insert(&key.splitn(KEY_DEPTH_MAX, '.').collect::<Vec<_>>(), Tree::scalar(position, value));
        }
        let Some(mut own) = own.get("traefik").cloned() else { continue };
        let is_enabled = own.text_at("enable").map_or(is_exposed, |enable| list_contains("true t 1", enable));
        let mut note = |hint: &str| {
            notes.push(Note::new(&container.position, &format!("service {}", container.host), hint));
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
        without_port.extend(lacks_port(container, &own).then_some(container));
        // A router or service without settings is named now, because the defaults would hide its label.
        for section in ["http.routers", "http.services"] {
            for (name, value) in own.fields_at(section).iter().filter(|(_, value)| value.fields.is_empty()) {
                collect_unmarked(value, &format!("traefik.{section}.{name}"), &mut notes);
            }
        }
        apply_defaults(container, default_rule.as_deref(), &mut own);
        for section in MERGED_SECTIONS {
            for (name, mut value) in own.take_fields_at(section) {
                let name = format!("{name}@docker");
                let known = root.get(section).and_then(|all| all.peek(&name)?.peek("rule"));
                let rules = known.zip(value.peek("rule")).map(|(known, own)| [&known.text, &own.text]);
                if rules.is_some_and(|[known, own]| known != own && !known.is_empty() && !own.is_empty()) {
                    value.insert(&["rule"], Tree::scalar(&container.position, "?"));
                }
                root.insert(&section.split('.').chain([name.as_str()]).collect::<Vec<_>>(), value);
            }
        }
        mark_paths(&own, "docker.network");
        collect_unmarked(&own, "traefik", &mut notes);
    }
    let mut output = super::translate(&mut root);
    for container in without_port {
        let guess = Shorthand::Short(format!("{}:80", container.host.to_ascii_lowercase()));
        if output.document.services.values().any(|service| service.endpoints.contains(&guess)) {
            notes.push(Note::new(
                &container.position,
                &format!("the port of service {}", container.host),
                GUESSED_PORT_HINT,
            ));
        }
    }
    notes.into_iter().for_each(|note| output.add_note(note));
    output
}

/// Returns whether a container has a Traefik service for which neither its labels nor the Compose file specify a port.
fn lacks_port(container: &Container, own: &Tree) -> bool {
    let has_port = |service: &Tree| {
        ["port", "url"].iter().any(|key| service.text_at(&format!("loadBalancer.server.{key}")).is_some())
    };
    let services = own.fields_at("http.services");
    container.port.is_none()
        && (services.is_empty() || !services.iter().all(|(_, service)| has_port(service)))
}

/// Names the environment variables that configure Traefik's container, because the import does not read them.
fn environment_notes(service: &Tree) -> Vec<Note> {
    let Some(environment) = service.get("environment") else { return Vec::new() };
    let listed = environment.list.iter().map(|item| (item.text.split('=').next().unwrap_or_default(), item));
    let all = listed.chain(environment.fields.iter().map(|(name, value)| (name.as_str(), value)));
    let settings = all.filter(|(name, _)| name.starts_with("TRAEFIK_"));
    settings
        .map(|(name, value)| Note::new(&value.position, name, "write it as a flag, and import again"))
        .collect()
}

/// Reads labels from a list of `KEY=VALUE` strings or from a mapping.
fn read_labels(labels: &Tree, variables: &Variables) -> Vec<Label> {
    let items = labels.list.iter().map(|item| {
        let (key, value) = item.text.split_once('=').unwrap_or((&item.text, ""));
        (&item.position, key, value)
    });
    let fields =
        labels.fields.iter().map(|(key, value)| (&value.position, key.as_str(), value.text.as_str()));
    let expand = |text: &str| variables.expand(text.trim());
    items.chain(fields).map(|(position, key, value)| (position.clone(), expand(key), expand(value))).collect()
}

/// Adds the command-line flags of the Traefik service, such as `--entrypoints.web.address=:80`, to
/// `settings`.
fn read_flags(service: &Tree, variables: &Variables, settings: &mut Tree) {
    let words = service.text_at("command").into_iter().flat_map(str::split_whitespace);
    for flag in service.list_at("command").iter().map(|word| word.text.as_str()).chain(words) {
        let (key, value) = flag.split_once('=').unwrap_or((flag, "true"));
        if let Some(key) = key.strip_prefix("--") {
            let value = Tree::scalar(&service.position, variables.expand(value));
            settings.insert(&key.splitn(KEY_DEPTH_MAX, '.').collect::<Vec<_>>(), value);
        }
    }
}

/// Adds the defaults that Traefik derives from a container: the server URL, and each router's service and
/// rule.
fn apply_defaults(container: &Container, default_rule: Option<&str>, own: &mut Tree) {
    let text = |text: &str| Tree::implied(&container.position, text);
    let services = own.fields_at("http.services").iter();
    let mut services: Vec<String> = services.map(|(name, _)| name.clone()).collect();
    services.extend(services.is_empty().then(|| container.host.clone()));
    for name in &services {
        let known = own.get("http.services").and_then(|services| services.child(name));
        let known = |key| known?.get("loadBalancer.server")?.text_at(key);
        let port = known("port").or(container.port.as_deref()).unwrap_or("80");
        let usual = format!("{}://{}:{port}", known("scheme").unwrap_or("http"), container.host);
        let mut server = Tree::empty(&container.position);
        server.insert(&["url"], text(known("url").unwrap_or(&usual)));
        let servers = Tree { list: vec![server], ..Tree::empty(&container.position) };
        own.insert(&["http", "services", name, "loadBalancer", "servers"], servers);
    }
    for (router_name, router) in own.fields_at("http.routers").to_vec() {
        // Traefik assigns no default service if the container has several.
        let service =
            router.text_at("service").unwrap_or(if services.len() == 1 { &services[0] } else { "@none" });
        own.insert(&["http", "routers", &router_name, "service"], text(service));
        let usual = default_rule.zip(container.name.as_deref()).filter(|_| router.text_at("rule").is_none());
        if let Some((rule, name)) = usual {
            let rule = rule.replace(' ', "").replace("{{normalize.ContainerName}}", name);
            let rule = if rule.contains("{{") { "" } else { &rule };
            own.insert(&["http", "routers", &router_name, "rule"], text(rule));
        }
    }
}

/// Returns the lowest container port in `expose` and `ports`, which is the port that Traefik uses.
fn lowest_port(service: &Tree) -> Option<String> {
    let ports = service.list_at("expose").iter().chain(service.list_at("ports"));
    let ports = ports.filter_map(|entry| {
        entry.text_at("target").unwrap_or(&entry.text).rsplit(':').next()?.split(['/', '-']).next()
    });
    ports.min_by_key(|port| port.parse::<u32>().unwrap_or(u32::MAX)).map(str::to_owned)
}
