//! On the leader: keeps the part `docker` of the document as the labels of all engines say.
//!
//! Invariants: the part follows from the catalog and the other parts alone, so any leader writes the same, and puts it back
//! when somebody replaces it; a router that the document cannot have is found and closed, and holds up no other; labels stay for
//! [`GRACE`] after their last container.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gogate_cluster::Cluster;
use tokio::time::Instant;
use tracing::info;

use super::{
    catalog::{Catalog, Changed},
    names::PART,
    part::{self, Builder, Verdict, Verdicts},
    records,
    routers::{self, Router},
    status::{Notice, Status, duties_of_all},
    surroundings::Surroundings,
    translation::Translator,
};
use crate::{
    config::{
        Problem,
        docker::ENDING,
        named_parts::{Rights, text_of_part},
    },
    control::{
        named_parts::{self, ReplaceError},
        publish::Published,
        secrets::Secrets,
        sources::source::Sink,
    },
};

/// How long a router outlives its last container.
const GRACE: Duration = Duration::from_secs(30);
/// Between two looks at who leads, and at the version of the document.
const TICK: Duration = Duration::from_millis(250);
/// Between two tries of a part that was refused.
const RETRY: Duration = Duration::from_secs(10);
/// Routers of one container that are found to be invalid, before the rest are left out.
const SEARCHES_MAX: usize = 3;
/// Records that are removed at once.
const REMOVALS: usize = 256;
const SOURCE: &str = "docker labels";

/// The task; it runs on every node, as any may come to lead.
pub struct Writer {
    /// Whose document it is.
    pub cluster: Cluster,
    /// Need not read again what was checked here.
    pub published: Arc<Published>,
    /// Has the labels.
    pub secrets: Secrets,
    /// Gets the notices.
    pub status: Arc<Status>,
}

pub(super) struct PartWriter {
    pub(super) sink: Sink,
}

/// What a leader remembers.
#[derive(Default)]
struct Term {
    planner: Planner,
    changed: Changed,
    /// The version of the document that has the part as the catalog says, and whose other parts the planner knows.
    version: Option<u64>,
    /// The records without a container, their revision, and when they go.
    absent: BTreeMap<(String, String), (u64, Instant)>,
    /// Whether the document has to be searched for routers that it cannot have.
    is_invalid: bool,
    /// Whether containers may wait to hear that the document has their routes.
    is_awaited: bool,
    has_seen_labels: bool,
    /// Since when labels wait for the first document.
    waiting_since: Option<Instant>,
    /// Since when the document has routes of labels that the catalog does not have.
    unexplained_since: Option<Instant>,
    not_before: Option<Instant>,
}

/// The work that is too long for the thread of the control plane.
#[derive(Default)]
struct Planner {
    catalog: Catalog,
    surroundings: Surroundings,
    translator: Translator,
    verdicts: Verdicts,
    /// The part as it was planned last.
    text: Arc<str>,
    notices: BTreeSet<Notice>,
}

// === impl Writer ===

impl Writer {
    /// Ends by being dropped.
    pub async fn run(self) {
        let Self { cluster, published, secrets, status } = self;
        PartWriter { sink: Sink { cluster, published, secrets, status } }.run().await;
    }
}

impl PartWriter {
    pub(super) async fn run(self) {
        let mut changes = self.sink.secrets.changes();
        let mut term: Option<Term> = None;
        loop {
            if !self.sink.cluster.leads() {
                if term.take().is_some() {
                    self.sink.report(SOURCE, BTreeSet::new());
                }
            } else if let Some(term) = &mut term {
                if let Err(why) = self.look(term).await {
                    let notice = Notice::new("", format!("the routes of containers stay as they are: {why}"));
                    self.sink.report(SOURCE, term.planner.notices.iter().cloned().chain([notice]).collect());
                    term.not_before = Some(Instant::now() + RETRY);
                }
            } else if self.sink.cluster.linearizable(RETRY).await.is_ok() {
                term = Some(Term::default());
                continue;
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(TICK) => {}
            }
        }
    }

    async fn look(&self, term: &mut Term) -> Result<(), String> {
        if term.not_before.is_some_and(|time| time > Instant::now()) {
            return Ok(());
        }
        term.planner.catalog.refresh(&self.sink.cluster, &self.sink.secrets, &mut term.changed)?;
        term.note_absent();
        let current = self.sink.cluster.read(|state| state.documents().current().cloned());
        let (version, whole) =
            current.map_or_else(|| (0, Arc::from("")), |one| (one.version, one.content.clone()));
        let is_empty = term.planner.catalog.size().0 == 0;
        term.has_seen_labels |= !is_empty;
        if term.version != Some(version) || term.changed.concerns_routes {
            if is_empty && !whole.contains(ENDING) {
                *term = Term { version: Some(version), ..Term::default() };
                self.sink.report(SOURCE, BTreeSet::new());
            } else if !term.has_seen_labels
                && term.unexplained_since.get_or_insert_with(Instant::now).elapsed() < GRACE
            {
                // A backup has the part and no labels: the nodes are about to report them.
            } else if version == 0 && self.awaits_file().await {
                let text = "containers wait for the first document, as a node has a `gateway.file` or does not respond";
                if term.waiting_since.get_or_insert_with(Instant::now).elapsed() > RETRY {
                    self.sink.report(SOURCE, BTreeSet::from([Notice::new("", text)]));
                }
            } else {
                self.write(term, version, whole).await?;
            }
        }
        if term.version.is_some() && !term.changed.concerns_routes {
            if term.is_awaited {
                term.is_awaited =
                    !records::set_routed(&self.sink.secrets, term.planner.catalog.revision()).await;
            }
            self.remove_absent(term).await;
        }
        Ok(())
    }

    /// A node's `gateway.file` is applied by itself only as the first version. One that does not respond may have one.
    async fn awaits_file(&self) -> bool {
        duties_of_all(&self.sink.cluster)
            .await
            .iter()
            .any(|duties| duties.as_ref().is_none_or(|own| own.has_file))
    }

    async fn write(&self, term: &mut Term, version: u64, whole: Arc<str>) -> Result<(), String> {
        let is_known = term.version.take() == Some(version) && !term.planner.text.is_empty();
        let Changed { has_removals, .. } = mem::take(&mut term.changed);
        let (mut planner, is_invalid) = (mem::take(&mut term.planner), mem::take(&mut term.is_invalid));
        let (before, base) = (planner.text.clone(), whole.clone());
        let planned = tokio::task::spawn_blocking(move || {
            if has_removals {
                // What a router was in the way of may be gone.
                planner.verdicts.clear();
            }
            let read = if is_known { Ok(()) } else { planner.read(&base) };
            let planned = read.and_then(|()| planner.plan(is_invalid.then_some(&*base)));
            (planner, planned)
        });
        let (planner, planned) = planned.await.map_err(|error| error.to_string())?;
        term.planner = planner;
        planned?;
        let text = term.planner.text.clone();
        let is_unused = term.planner.catalog.size().0 == 0 && term.planner.surroundings.has_foreign_part;
        if is_known && text == before || is_unused {
            term.version = Some(version);
        } else {
            self.replace(term, version, whole, text).await?;
        }
        if term.version.is_some() {
            self.sink.report(SOURCE, term.planner.notices.clone());
        }
        Ok(())
    }

    /// Unless `term` has a version afterwards, the part is planned again.
    async fn replace(
        &self,
        term: &mut Term,
        version: u64,
        whole: Arc<str>,
        text: Arc<str>,
    ) -> Result<(), String> {
        // Beside another document, the text could take a host that is somebody's by now.
        let (stale, is_stale) = tokio::sync::watch::channel(false);
        let make = move |current: &str| {
            if current == &*whole {
                return text.to_string();
            }
            stale.send_replace(true);
            text_of_part(current, PART).map(|own| own.into_owned()).unwrap_or_default()
        };
        match self.sink.replace_part(PART, "labels of containers", make).await {
            _ if *is_stale.borrow() => {}
            Ok(replaced) if replaced.changed => {
                info!(version = replaced.version, "the routes of containers have changed");
                term.version = Some(replaced.version);
            }
            Ok(_) => term.version = Some(version),
            Err(ReplaceError::Invalid(_)) => term.is_invalid = true,
            Err(ReplaceError::Unavailable(_)) => {}
            Err(ReplaceError::Refused(why)) => return Err(why),
        }
        Ok(())
    }

    async fn remove_absent(&self, term: &Term) {
        let now = Instant::now();
        let due = term.absent.iter().filter(|(_, (_, end))| *end <= now).take(REMOVALS);
        let due: Vec<_> =
            due.map(|((digest, engine), (revision, _))| (records::name(engine, digest), *revision)).collect();
        let removals: Vec<_> =
            due.iter().map(|(name, revision)| self.sink.secrets.remove(name, Some(*revision))).collect();
        // What fails is due again.
        join_all(removals).await;
    }
}

impl Term {
    fn note_absent(&mut self) {
        for digest in mem::take(&mut self.changed.digests) {
            let known =
                self.absent.range((digest.clone(), String::new())..).take_while(|(key, _)| key.0 == digest);
            let known: BTreeMap<_, _> = known.map(|(key, value)| (key.clone(), *value)).collect();
            for key in known.keys() {
                self.absent.remove(key);
            }
            let catalog = &self.planner.catalog;
            self.is_awaited |=
                catalog.get(&digest).is_some_and(|entry| catalog.shared_until(entry).is_some());
            let records = catalog.get(&digest).into_iter().flat_map(|entry| &entry.records);
            for (engine, (revision, _)) in records.filter(|(_, (_, record))| !record.is_present) {
                let key = (digest.clone(), engine.clone());
                let same = known.get(&key).filter(|(before, _)| before == revision).copied();
                self.absent.insert(key, same.unwrap_or_else(|| (*revision, Instant::now() + GRACE)));
            }
        }
    }
}

// === impl Planner ===

impl Planner {
    fn read(&mut self, whole: &str) -> Result<(), String> {
        let surroundings = Surroundings::of(whole)?;
        if surroundings != self.surroundings {
            self.verdicts.clear();
        }
        self.surroundings = surroundings;
        Ok(())
    }

    /// `beside`: a document that has refused the part; routers are closed or left out until it takes it.
    fn plan(&mut self, beside: Option<&str>) -> Result<(), String> {
        let Self { catalog, surroundings, translator, verdicts, .. } = self;
        let mut notices = BTreeSet::new();
        let routers = routers::resolve(catalog, surroundings, &mut notices);
        translator.begin();
        // The routers before this place are valid together.
        let mut valid = 0;
        while let Some(whole) = beside {
            let mut problem = |routers: &[Router<'_>]| {
                let notices = &mut BTreeSet::new();
                let text = Builder { translator, surroundings, verdicts, notices }.build(routers);
                let problems = named_parts::merged(whole, PART, &text, &Rights::All).err()?;
                problems.into_iter().next().map(|Problem { problem, .. }| problem)
            };
            let Some(mut why) = problem(&routers) else { break };
            let mut invalid = routers.len();
            while valid + 1 < invalid {
                let middle = valid.midpoint(invalid);
                match problem(&routers[..middle]) {
                    Some(found) => (invalid, why) = (middle, found),
                    None => valid = middle,
                }
            }
            let Some(key) = routers.get(valid).map(part::key) else { return Err(why) };
            let verdict = match verdicts.remove(&key) {
                None => Verdict::Closed(why),
                Some(Verdict::Closed(_)) => Verdict::LeftOut(why),
                // It is not the routers.
                Some(Verdict::LeftOut(_)) => return Err(why),
            };
            // Each search checks the whole document several times: one container does not get many.
            if verdicts.keys().filter(|(digest, _)| *digest == key.0).count() >= SEARCHES_MAX {
                let why = "the document refuses several routers of this container";
                for other in routers[valid..].iter().filter(|other| other.entry.digest == key.0) {
                    verdicts.insert(part::key(other), Verdict::LeftOut(why.to_owned()));
                }
            }
            verdicts.insert(key, verdict);
        }
        let text = Builder { translator, surroundings, verdicts, notices: &mut notices }.build(&routers);
        (self.text, self.notices) = (text.into(), notices);
        Ok(())
    }
}
