//! Reads the services of Compose files, and merges the entries that several files have for one service.

use std::path::Path;

use super::tree::Tree;
use crate::{Reader, Source, output::Note, variables::Variables};

pub(super) const KEY_DEPTH_MAX: usize = 16;
/// The names of the files that Compose reads by default. Compose then also reads their override files.
const DEFAULT_STEMS: [&str; 2] = ["compose", "docker-compose"];

/// The source position, name and value of a label.
pub(super) type Label = (String, String, String);

/// The settings of a Compose service that matter to Traefik, with their variables expanded.
#[derive(Debug)]
pub(super) struct ComposeService {
    /// The name of the service, under which other containers reach its container.
    pub(super) host: String,
    /// The service or container whose network this service uses, so that only that name resolves.
    pub(super) network_owner: Option<String>,
    pub(super) position: String,
    pub(super) container_name: Option<String>,
    /// The lowest port that the container exposes.
    pub(super) port: Option<String>,
    pub(super) labels: Vec<Label>,
    /// The flags in `command`, such as `--entrypoints.web.address=:80`, or `None` if there is no `command`.
    pub(super) flags: Option<Tree>,
    /// The notes for the environment variables that would configure Traefik, which the import does not read.
    pub(super) environment_notes: Vec<Note>,
    /// A key that may add labels from a file which the import does not read.
    pub(super) indirect_key: Option<&'static str>,
    image: Option<String>,
    has_build: bool,
    /// The name of the Compose project, if the file sets it.
    project: Option<String>,
    directory: String,
}

impl ComposeService {
    pub(super) fn is_traefik(&self) -> bool {
        let image = self.image.as_deref().and_then(|image| image.rsplit('/').next());
        image.is_some_and(|image| image.split([':', '@']).next() == Some("traefik"))
    }

    /// An entry without an image cannot run by itself, so it belongs to an earlier entry wherever its file is.
    fn is_override_of(&self, earlier: &Self) -> bool {
        let is_complete = self.image.is_some() || self.has_build;
        let is_same_project = match self.project {
            Some(_) => self.project == earlier.project,
            None => self.directory == earlier.directory,
        };
        self.host == earlier.host && (is_same_project || !is_complete)
    }

    fn apply_override(&mut self, later: Self) {
        self.labels.retain(|(_, key, _)| later.labels.iter().all(|(_, other, _)| other != key));
        self.labels.extend(later.labels);
        self.environment_notes.extend(later.environment_notes);
        self.port = self.port.take().into_iter().chain(later.port).min_by_key(|port| port_order(port));
        self.container_name = later.container_name.or(self.container_name.take());
        self.network_owner = later.network_owner.or(self.network_owner.take());
        self.flags = later.flags.or(self.flags.take());
        self.image = later.image.or(self.image.take());
        self.indirect_key = later.indirect_key.or(self.indirect_key);
    }
}

/// Adds the services of the Compose file `file`, which was parsed from `source`, to those of the earlier files.
pub(super) fn add_services(
    services: &mut Vec<ComposeService>,
    source: &Source,
    file: &Tree,
    variables: &Variables,
) {
    let directory = Path::new(&source.name).parent().and_then(Path::to_str).unwrap_or_default();
    let earlier_count = services.len();
    for (name, entry) in file.fields_at("services") {
        let labels = [entry.get("labels"), entry.get("deploy.labels")].into_iter().flatten();
        let mut service = ComposeService {
            host: name.clone(),
            network_owner: entry
                .text_at("network_mode")
                .and_then(|mode| Some(mode.split_once(':')?.1.to_owned())),
            position: entry.position.clone(),
            container_name: None,
            port: lowest_port(entry),
            labels: labels.flat_map(|labels| read_labels(labels, variables)).collect(),
            flags: None,
            environment_notes: environment_notes(entry),
            indirect_key: ["extends", "label_file"].into_iter().find(|key| entry.get(key).is_some()),
            image: entry.text_at("image").map(str::to_owned),
            has_build: entry.get("build").is_some(),
            project: file.text_at("name").map(str::to_owned),
            directory: directory.to_owned(),
        };
        let earlier = services[..earlier_count].iter_mut().rfind(|earlier| service.is_override_of(earlier));
        // Expanding reports unset variables, which are of no interest in the settings that Traefik does not read.
        if service.is_traefik() || earlier.as_ref().is_some_and(|earlier| earlier.is_traefik()) {
            service.flags = read_flags(entry, variables);
        }
        let missing = variables.missing.borrow().clone();
        service.port = service.port.map(|port| variables.expand(&port));
        service.container_name = entry.text_at("container_name").map(|name| variables.expand(name));
        if earlier.is_none() && !service.labels.iter().any(is_traefik_label) {
            variables.missing.replace(missing);
        }
        match earlier {
            Some(earlier) => earlier.apply_override(service),
            None => services.push(service),
        }
    }
}

pub(super) fn is_traefik_label((_, key, _): &Label) -> bool {
    key.to_ascii_lowercase().starts_with("traefik.")
}

/// Returns a note if Compose would read an override file together with `source`, and that file is not among `sources`.
pub(super) fn unread_override_note(source: &Source, sources: &[Source], files: &Reader<'_>) -> Option<Note> {
    let stem = Path::new(&source.name).file_stem()?.to_str().filter(|stem| DEFAULT_STEMS.contains(stem))?;
    let names = ["yaml", "yml"].map(|extension| format!("{stem}.override.{extension}"));
    let mut found = names.iter().flat_map(|name| files(&source.name, name).unwrap_or_default());
    let unread = found.find(|file| sources.iter().all(|passed| passed.text != file.text))?;
    let hint = "`docker compose` also reads this file, which may add labels: pass it after the main file";
    Some(Note::new(&source.name, &unread.name, hint))
}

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

fn read_flags(service: &Tree, variables: &Variables) -> Option<Tree> {
    let command = service.get("command")?;
    let mut flags = Tree::empty(&service.position);
    for flag in command.list.iter().map(|word| word.text.as_str()).chain(command.text.split_whitespace()) {
        let (key, value) = flag.split_once('=').unwrap_or((flag, "true"));
        if let Some(key) = key.strip_prefix("--") {
            let value = Tree::scalar(&service.position, variables.expand(value));
            flags.insert(&key.splitn(KEY_DEPTH_MAX, '.').collect::<Vec<_>>(), value);
        }
    }
    Some(flags)
}

/// Returns the lowest container port in `expose` and `ports`, which is the port that Traefik uses.
fn lowest_port(service: &Tree) -> Option<String> {
    let ports = service.list_at("expose").iter().chain(service.list_at("ports"));
    let ports = ports.filter_map(|entry| {
        entry.text_at("target").unwrap_or(&entry.text).rsplit(':').next()?.split(['/', '-']).next()
    });
    ports.min_by_key(|port| port_order(port)).map(str::to_owned)
}

fn port_order(port: &str) -> u32 {
    port.parse().unwrap_or(u32::MAX)
}
