//! Translates the Traefik labels in Compose files.
//!
//! [`translate`] merges the labels of each [`ComposeService`] with Traefik's own settings.

use gogate_config::spec::Shorthand;

use super::{
    compose_services::{ComposeService, KEY_DEPTH_MAX, add_services, is_traefik_label, unread_override_note},
    tree::Tree,
    untranslated::{collect_unmarked, mark_paths},
};
use crate::{
    Reader, Source,
    output::{Note, Translation},
    values::list_contains,
    variables::{UNSET_VARIABLE_HINT, Variables},
};

/// The sections of a container's labels that are merged into Traefik's settings.
const MERGED_SECTIONS: [&str; 5] =
    ["http.routers", "http.middlewares", "http.services", "tcp.routers", "udp.routers"];
/// The settings of the Docker provider that are dropped without a note, because they only describe how Traefik reaches Docker.
const DROPPED_PROVIDER_SETTINGS: &str =
    "providers.docker.endpoint providers.docker.network providers.docker.watch";
const GUESSED_PORT_HINT: &str = "port 80 is a guess: Traefik uses the port that the image exposes";

/// Translates Compose files, expanding the variables from the `.env` next to each file. A file without
/// `services` is read as Traefik's own configuration.
pub(crate) fn import(sources: &[Source], files: &Reader<'_>) -> Result<Translation, String> {
    let (mut settings, mut services, mut notes) = (Tree::empty("the file"), Vec::new(), Vec::new());
    let mut has_traefik_files = false;
    for source in sources {
        let file = Tree::parse(source, sources.len() == 1)?;
        if file.get("services").is_none() {
            has_traefik_files = true;
            settings.merge(file);
            continue;
        }
        let variables = Variables::load_env_file(&source.name, files);
        add_services(&mut services, source, &file, &variables);
        notes.extend(unread_override_note(source, sources, files));
        let missing = variables.missing.take();
        notes.extend(
            missing.iter().map(|name| Note::new(&file.position, &format!("${name}"), UNSET_VARIABLE_HINT)),
        );
    }
    let mut containers = Vec::new();
    for mut service in services {
        if service.is_traefik() {
            settings.merge(service.flags.take().unwrap_or_default());
            notes.append(&mut service.environment_notes);
        }
        if let Some(key) = service.indirect_key {
            let hint = format!("`{key}` may add labels: import what `docker compose config` prints");
            notes.push(Note::new(&service.position, &format!("service {}", service.host), &hint));
        } else if service.labels.iter().any(is_traefik_label) {
            containers.push(service);
        }
    }
    // The files of the file provider are not read automatically, but the operator may have passed them.
    if has_traefik_files {
        mark_paths(&settings, "providers.file.directory providers.file.filename");
    }
    mark_paths(&settings, DROPPED_PROVIDER_SETTINGS);
    Ok(translate(settings, &containers, notes))
}

/// Merges the labels of the containers into Traefik's settings in `root`, and translates the result.
fn translate(mut root: Tree, containers: &[ComposeService], mut notes: Vec<Note>) -> Translation {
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
fn lacks_port(container: &ComposeService, own: &Tree) -> bool {
    let has_port = |service: &Tree| {
        ["port", "url"].iter().any(|key| service.text_at(&format!("loadBalancer.server.{key}")).is_some())
    };
    let services = own.fields_at("http.services");
    container.port.is_none()
        && (services.is_empty() || !services.iter().all(|(_, service)| has_port(service)))
}

/// Adds the defaults that Traefik derives from a container: the server URL, and each router's service and
/// rule.
fn apply_defaults(container: &ComposeService, default_rule: Option<&str>, own: &mut Tree) {
    let text = |text: &str| Tree::implied(&container.position, text);
    let services = own.fields_at("http.services").iter();
    let mut services: Vec<String> = services.map(|(name, _)| name.clone()).collect();
    services.extend(services.is_empty().then(|| container.host.clone()));
    for name in &services {
        let known = own.get("http.services").and_then(|services| services.child(name));
        let known = |key| known?.get("loadBalancer.server")?.text_at(key);
        let port = known("port").or(container.port.as_deref()).unwrap_or("80");
        let usual = format!(
            "{}://{}:{port}",
            known("scheme").unwrap_or("http"),
            container.network_owner.as_ref().unwrap_or(&container.host)
        );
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
        let usual = default_rule
            .zip(container.container_name.as_deref())
            .filter(|_| router.text_at("rule").is_none());
        if let Some((rule, name)) = usual {
            let rule = rule.replace(' ', "").replace("{{normalize.ContainerName}}", name);
            let rule = if rule.contains("{{") { "" } else { &rule };
            own.insert(&["http", "routers", &router_name, "rule"], text(rule));
        }
    }
}
