//! What the cluster should have of one engine, and what of that is still to be written.
//!
//! Invariants: pure; a container is an instance only once the cluster has its labels, and these have no rival; no instance is
//! both wanted and obsolete.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use gogate_cluster::state::{Command, Registrar, Registration};

use crate::{
    config::docker::DockerConfig,
    control::sources::docker::{
        address::Viewpoint,
        container::Container,
        labels::{self, Labels, Reading},
        names, records,
        status::Notice,
    },
};

/// What one container may say about routes.
const BYTES_MAX: usize = 32 << 10;
const TOO_LARGE: &str = "it is left out: its labels have more than 32 KiB";

#[derive(Debug)]
pub(super) struct Wanted<'a> {
    config: &'a DockerConfig,
    engine_id: String,
    viewpoint: Viewpoint,
    /// All that run, by id.
    containers: BTreeMap<String, Running>,
    /// By digest.
    groups: BTreeMap<String, Group>,
    /// By the id of a container, or by a digest.
    notices: BTreeMap<String, Vec<Notice>>,
    pub(super) pending: Pending,
}

#[derive(Debug, Default)]
pub(super) struct Pending {
    /// Whose instances may be missing.
    pub(super) containers: BTreeSet<String>,
    /// Whose record may differ.
    pub(super) digests: BTreeSet<String>,
    /// The instances that are to go.
    pub(super) obsolete: BTreeSet<Arc<str>>,
}

/// An instance that should be there.
#[derive(Debug)]
pub(super) struct Wish {
    pub(super) registration: Registration,
    /// Whether a label names the address, and must not lead to what only the node can reach.
    is_checked: bool,
}

#[derive(Debug)]
struct Running {
    container: Container,
    /// None: it is not for the gateway.
    digest: Option<String>,
    wishes: Vec<Wish>,
}

/// The containers with equal labels.
#[derive(Debug)]
struct Group {
    labels: Arc<Labels>,
    /// Names and ids.
    containers: BTreeSet<(String, String)>,
    /// The services that they must not join; none: the cluster does not have the labels yet.
    withheld: Option<BTreeSet<String>>,
}

impl Pending {
    pub(super) fn is_empty(&self) -> bool {
        self.containers.is_empty() && self.digests.is_empty() && self.obsolete.is_empty()
    }
}

impl Wish {
    pub(super) fn command(&self) -> Command {
        let registration = self.registration.clone();
        if !self.is_checked {
            return Command::Register(registration);
        }
        let (instances_max, bytes_max) = (u64::MAX, u64::MAX);
        let registrar =
            Registrar { name: "docker labels".into(), instances_max, bytes_max, is_checked: true };
        Command::RegisterLimited { registration, registrar }
    }
}

// === impl Wanted ===

impl<'a> Wanted<'a> {
    pub(super) fn new(config: &'a DockerConfig, engine_id: String, viewpoint: Viewpoint) -> Self {
        let (containers, groups, notices, pending) = Default::default();
        Self { config, engine_id, viewpoint, containers, groups, notices, pending }
    }

    /// Adds a container that runs, or replaces what was known of it.
    pub(super) fn insert(&mut self, container: Container) {
        let id = container.id.clone();
        let known = self.containers.get(&id).and_then(|known| self.groups.get(known.digest.as_ref()?));
        let known = known.map(|group| (group.labels.clone(), group.withheld.clone()));
        self.remove(&id);
        let (mut notices, mut wishes, mut digest) = (Vec::new(), Vec::new(), None);
        if let Some(reading) = labels::read(&container, self.config) {
            let (own, bytes) = records::digest(&reading.labels);
            if bytes > BYTES_MAX {
                notices.push(Notice::new(&container.name, TOO_LARGE));
            } else {
                wishes = self.wishes(&container, &reading, &mut notices);
                let withheld =
                    known.filter(|(labels, _)| **labels == reading.labels).and_then(|known| known.1);
                let new =
                    || Group { labels: Arc::new(reading.labels), containers: BTreeSet::new(), withheld };
                let group = self.groups.entry(own.clone()).or_insert_with(new);
                group.containers.insert((container.name.clone(), id.clone()));
                self.pending.digests.insert(own.clone());
                digest = Some(own);
            }
        }
        if !notices.is_empty() {
            self.notices.insert(id.clone(), notices);
        }
        self.containers.insert(id.clone(), Running { container, digest, wishes });
        self.sort_out(&id);
    }

    pub(super) fn remove(&mut self, id: &str) {
        let Some(Running { container, digest, wishes }) = self.containers.remove(id) else { return };
        self.notices.remove(id);
        self.pending.containers.remove(id);
        self.pending.obsolete.extend(wishes.into_iter().map(|wish| wish.registration.id));
        let Some(digest) = digest else { return };
        if let Some(group) = self.groups.get_mut(&digest) {
            group.containers.remove(&(container.name, container.id));
            if group.containers.is_empty() {
                self.groups.remove(&digest);
                self.notices.remove(&digest);
            }
        }
        self.pending.digests.insert(digest);
    }

    fn wishes(&self, container: &Container, reading: &Reading, notices: &mut Vec<Notice>) -> Vec<Wish> {
        let start = names::instances_of_container(&self.engine_id, &container.id);
        let wish = |service: &str, address: String, reached_by: &str| {
            let metadata = [
                ("container", container.name.as_str()),
                (names::ENGINE, self.engine_id.as_str()),
                (names::REACHED_BY, reached_by),
            ];
            let registration = Registration {
                id: format!("{start}{service}").into(),
                name: service.into(),
                address,
                ttl_ms: 0,
                weight: 1,
                metadata: metadata
                    .iter()
                    .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                    .collect(),
                tags: Vec::new(),
            };
            Wish { registration, is_checked: reached_by == names::LOGIN && !container.shares_loopback() }
        };
        let logins = reading.logins.iter().map(|(name, address)| wish(name, address.clone(), names::LOGIN));
        let mut wishes: Vec<Wish> = logins.collect();
        for (service, port) in &reading.ports {
            let mut say = |text: &str| notices.push(Notice::new(&container.name, text));
            let Some(port) = port.or(container.ports.keys().next().copied()) else {
                say(
                    "it exposes no port: name one with the label `gogate.port` or `….loadbalancer.server.port`",
                );
                continue;
            };
            let Some(reached) = self.viewpoint.reach(container, port, reading.network.as_deref()) else {
                say("it has no address: add it to a network, or publish its port");
                continue;
            };
            reached.doubt.into_iter().for_each(say);
            if container.is_healthy {
                let reached_by = if reached.is_published { names::PUBLISHED } else { names::NETWORK };
                wishes.push(wish(service, reached.address.to_string(), reached_by));
            }
        }
        wishes
    }

    /// The cluster has these labels; their containers may join all services but `withheld`. Until the document has their
    /// routes, they join no more than they have.
    pub(super) fn admit(&mut self, digest: &str, mut withheld: BTreeSet<String>, is_routed: bool) {
        let Some(group) = self.groups.get_mut(digest) else { return };
        if !is_routed {
            let Some(before) = &group.withheld else { return };
            withheld.extend(before.iter().cloned());
        }
        if group.withheld.as_ref() == Some(&withheld) {
            return;
        }
        group.withheld = Some(withheld);
        self.notices.remove(digest);
        let ids: Vec<String> = group.containers.iter().map(|(_, id)| id.clone()).collect();
        ids.iter().for_each(|id| self.sort_out(id));
    }

    /// Says why the cluster does not get these labels.
    pub(super) fn refuse(&mut self, digest: &str, why: &str) {
        if let Some((_, container)) = self.labels(digest) {
            self.notices.insert(digest.to_owned(), vec![Notice::new(container, why)]);
        }
    }

    /// Has the instances of a container added, or removed where they are withheld.
    fn sort_out(&mut self, id: &str) {
        let Some(Running { digest: Some(digest), wishes, .. }) = self.containers.get(id) else { return };
        let withheld = self.groups.get(digest).and_then(|group| group.withheld.as_ref());
        for Wish { registration, .. } in wishes {
            if withheld.is_some_and(|withheld| withheld.contains(&*registration.name)) {
                self.pending.obsolete.insert(registration.id.clone());
            } else {
                self.pending.obsolete.remove(&registration.id);
            }
        }
        self.pending.containers.insert(id.to_owned());
    }

    /// Its wishes, and of each whether it is to be registered; none: that is not known yet.
    fn judged<'b>(&'b self, running: &'b Running) -> impl Iterator<Item = (&'b Wish, Option<bool>)> {
        let withheld = running.digest.as_ref().and_then(|digest| self.groups.get(digest)?.withheld.as_ref());
        running
            .wishes
            .iter()
            .map(move |wish| (wish, withheld.map(|all| !all.contains(&*wish.registration.name))))
    }

    pub(super) fn pending_wishes(&self) -> impl Iterator<Item = &Wish> {
        let running = self.pending.containers.iter().filter_map(|id| self.containers.get(id));
        let wishes = running.flat_map(|running| self.judged(running));
        wishes.filter(|(_, is_admitted)| *is_admitted == Some(true)).map(|(wish, _)| wish)
    }

    /// The containers that lack an instance, and the instances that no container should have.
    pub(super) fn compare(&self, mut registered: BTreeSet<Arc<str>>) -> (Vec<String>, BTreeSet<Arc<str>>) {
        let mut lacking = Vec::new();
        for (id, running) in &self.containers {
            for (wish, is_admitted) in
                self.judged(running).filter(|(_, is_admitted)| *is_admitted != Some(false))
            {
                if !registered.remove(&wish.registration.id) && is_admitted.is_some() {
                    lacking.push(id.clone());
                }
            }
        }
        (lacking, registered)
    }

    pub(super) fn container(&self, id: &str) -> Option<&Container> {
        self.containers.get(id).map(|running| &running.container)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &String> {
        self.containers.keys()
    }

    pub(super) fn digests(&self) -> impl Iterator<Item = &String> {
        self.groups.keys()
    }

    /// With the name of a container that has them; none: no container that runs has.
    pub(super) fn labels(&self, digest: &str) -> Option<(&Arc<Labels>, &str)> {
        let group = self.groups.get(digest)?;
        Some((&group.labels, &group.containers.first()?.0))
    }

    pub(super) fn notices(&self) -> impl Iterator<Item = &Notice> {
        self.notices.values().flatten()
    }
}
