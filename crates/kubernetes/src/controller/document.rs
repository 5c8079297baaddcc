//! Translates the objects after each change, and applies the result to the gateway.

use std::{collections::BTreeSet, rc::Rc, time::Duration};

use gogate_client::Error;
use serde_json::Value;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tracing::{debug, info, warn};

use super::{
    admin::{AdminApi, DocumentRefusal},
    instances::InstanceSync,
    memory::MemoryGauge,
    referenced::ReferencedObjects,
    secrets::SecretSync,
    watches::{RETRY_DELAY, WatchContext},
};
use crate::{
    part::{
        InheritedSplits, MemoryBudget, Part, PartBuilder, Rejections, SECRETS_BEFORE_FORMAT_8_MAX,
        SECRETS_MAX, ServedEntries, Size, TranslationCache, base_for_patch, patch_between_parts, regex_limit,
    },
    resources::Kind,
    settings::Settings,
    status::Feedback,
    translate::{ATTEMPTS_MAX, Translation, Translator},
};

/// How often the controller checks whether an operator has changed the document.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The interval at which the controller reloads the gateway's secrets, instances and shared policies, and submits refused
/// entries again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(300);

/// The newest storage format whose keys the translation uses.
const FORMAT_NEEDED: u64 = 9;

/// A lack of memory that lasts this long is not caused by a peak of traffic.
const LASTING_SHORTAGE: Duration = Duration::from_secs(60);

type SyncResult<T> = Result<T, Box<dyn std::error::Error>>;

/// The controller's knowledge of the gogate cluster.
#[derive(Default)]
struct GatewayState {
    /// The latest version of the document up to which the controller knows every change.
    version: u64,
    /// Whether the active part was checked since the last reload, and so cannot have been changed by an operator.
    has_checked_part: bool,
    shared_policies: BTreeSet<String>,
    rejections: Rejections,
}

/// The part that was last applied.
struct AppliedPart {
    /// Only the document and the routes are retained.
    part: Part,
    /// The version of the gateway document at that time.
    version: u64,
    /// An upper bound of the part's size, which saves measuring the whole part after each patch.
    size_max: Size,
    /// The part as the gateway has reported it, if this controller has not applied the part itself. `part` is then a stand-in, which
    /// fits only one translation.
    reported: Option<Value>,
}

impl AppliedPart {
    /// Returns the patch that turns this part into `new`, or `None` if no patch can do that.
    fn patch_to(&mut self, new: &Part) -> Option<Value> {
        if let Some(reported) = &self.reported {
            self.part = base_for_patch(reported, new);
        }
        patch_between_parts(&self.part, new)
    }
}

pub(super) struct DocumentSync<'a> {
    context: &'a WatchContext,
    admin: &'a AdminApi,
    settings: &'a Settings,
    instances: &'a InstanceSync<'a>,
    referenced: ReferencedObjects,
    secrets: SecretSync<'a>,
    gateway: GatewayState,
    /// Is `None` if a later call may have changed the part.
    applied: Option<AppliedPart>,
    /// Whether the active part has been read during this synchronization.
    has_read_part: bool,
    /// Whether objects were left out during this synchronization because of their instances.
    has_relieved_instances: bool,
    lacks_memory_since: Option<Instant>,
    memory: MemoryGauge,
    cache: TranslationCache,
    /// Read once per term, and only if some TCPRoutes or UDPRoutes may not be read.
    inherited: Option<InheritedSplits>,
    format: u64,
    next_poll: Instant,
    next_reload: Instant,
}

impl<'a> DocumentSync<'a> {
    pub fn new(
        context: &'a WatchContext,
        admin: &'a AdminApi,
        settings: &'a Settings,
        instances: &'a InstanceSync<'a>,
        referenced: ReferencedObjects,
    ) -> Self {
        let now = Instant::now();
        Self {
            context,
            admin,
            settings,
            instances,
            referenced,
            secrets: SecretSync::new(admin, &context.metrics),
            gateway: GatewayState::default(),
            applied: None,
            has_read_part: false,
            has_relieved_instances: false,
            lacks_memory_since: None,
            memory: MemoryGauge::default(),
            cache: TranslationCache::default(),
            inherited: None,
            format: 0,
            next_poll: now,
            next_reload: now,
        }
    }

    /// Publishes the feedback of each translation once every live node runs that translation.
    pub async fn run(mut self, feedback: watch::Sender<Rc<Feedback>>) {
        let WatchContext { store, metrics, .. } = self.context;
        let mut has_changes = true;
        loop {
            let result = self.synchronize(has_changes, &feedback).await;
            self.gateway.rejections.forget_conflicts();
            metrics.in_sync.set(result.is_ok().into());
            if let Err(error) = result {
                metrics.gateway_errors.inc();
                warn!(%error, "cannot configure the gateway; retrying");
                sleep(RETRY_DELAY).await;
                store.configuration_changed.notify_one();
            }
            has_changes = tokio::select! {
                biased;
                () = store.configuration_changed.notified() => true,
                () = self.secrets.work_in_background(&mut self.gateway.rejections) => true,
                () = sleep_until(self.next_poll) => false,
            };
        }
    }

    async fn synchronize(
        &mut self,
        has_changes: bool,
        sender: &watch::Sender<Rc<Feedback>>,
    ) -> SyncResult<()> {
        self.memory.is_current = false;
        if !self.reload_if_stale().await? && !has_changes {
            return Ok(());
        }
        if ![Kind::TcpRoute, Kind::UdpRoute].into_iter().any(|kind| self.context.store.may_lack_objects(kind))
        {
            self.inherited = None;
        } else if self.inherited.is_none() {
            self.inherited = Some(self.admin.stream_splits().await?);
        }
        (self.has_read_part, self.has_relieved_instances) = (false, false);
        for _ in 0..ATTEMPTS_MAX {
            let (Translation { part, feedback }, translation_time) = self.translate().await;
            if part.has_excess_copies && self.gateway.rejections.active.served_entries.is_none() {
                self.rejections_at_limit().await?;
                continue;
            }
            let (rejections, has_format_8) = (&mut self.gateway.rejections, self.format >= 8);
            rejections.active.record_replaced_cas(&part);
            let limit = if has_format_8 { SECRETS_MAX } else { SECRETS_BEFORE_FORMAT_8_MAX };
            if (!has_format_8 && rejections.record_format_8_entries(&part.document))
                || rejections.record_excess_secrets(&part, limit)
            {
                continue;
            }
            let patch = self.applied.as_mut().and_then(|applied| applied.patch_to(&part));
            let changed = patch.as_ref().map_or_else(|| Size::of_part(&part), Size::of_patch);
            if self.reject_beyond_memory_budget(&part, changed).await?
                || !self.secrets.store(&part, &mut self.gateway.rejections).await?
            {
                continue;
            }
            self.instances.extend(&part.endpoint_sources).await?;
            if self.relieve_instances(&part).await? {
                continue;
            }
            self.context.metrics.memory_full.set(self.memory.is_full().into());
            self.check_unreadable_kinds()?;
            let Some((version, size_max)) = self.apply(&part, patch, changed).await? else { continue };
            sender.send_replace(Rc::new(feedback));
            self.referenced.retain(&part.referenced);
            self.secrets.retain(&part);
            self.gateway.rejections.active.record(&part);
            self.gateway.rejections.postponed_routes.forget_served(&part);
            let Part { document, routes, endpoint_sources, .. } = part;
            let part = Part { document, routes, ..Part::default() };
            self.applied = Some(AppliedPart { part, version, size_max, reported: None });
            self.instances.retain(&endpoint_sources).await?;
            // During a burst of changes, the pause leaves at least half of the thread's time to the watches.
            sleep(translation_time).await;
            return Ok(());
        }
        Err(format!("the gateway still refuses the document after {ATTEMPTS_MAX} attempts").into())
    }

    /// Leaves out new objects and certificates if the nodes could not compile the whole document with them. Returns whether it has done so.
    async fn reject_beyond_memory_budget(&mut self, part: &Part, changed: Size) -> Result<bool, Error> {
        if self.memory.was_recently_full() {
            // This records the active routes, which the change may remove only briefly.
            self.rejections_at_limit().await?;
        }
        let bytes = self.gateway.rejections.memory_of_change(part, changed);
        let Some(budget) = self.memory.record_change(self.admin, bytes).await? else { return Ok(false) };
        self.rejections_at_limit().await?;
        let Some(rest) = self.gateway.rejections.reject_additions(part, budget, &mut self.memory.overdrafts)
        else {
            return Ok(false);
        };
        warn!(
            "the gateway's memory is full, so new routes or certificates are left out; raise the memory limit of its nodes"
        );
        self.memory.record_exhaustion(rest);
        Ok(true)
    }

    /// Leaves out objects if the nodes lack the memory for the instances of `part`. Returns whether it has done so.
    async fn relieve_instances(&mut self, part: &Part) -> Result<bool, Error> {
        let Some(summaries) = self.instances.take_shortage().await else { return Ok(false) };
        let active = self.applied.as_ref().map(|applied| &applied.part);
        let released = self.gateway.rejections.relieve_instances(active, part, &summaries);
        if released.is_empty() {
            return Ok(false);
        }
        self.has_relieved_instances = true;
        self.instances.release(released).await.map(|()| true)
    }

    /// Fails if the active part depends on objects that the controller has never been allowed to read, and that are not saved.
    /// Without these objects, their requests would fail, or go on to routes with less protection.
    fn check_unreadable_kinds(&self) -> Result<(), String> {
        let active = &self.gateway.rejections.active;
        // A namespace that was recreated has lost its objects together with the controller's Role.
        let is_unread = |(kind, namespace, uid): &&(Kind, String, String)| {
            let store = &self.context.store;
            store.is_unread_in(*kind, namespace)
                && store.snapshot.borrow().uid_of_live_namespace(namespace) == Some(uid)
        };
        if let Some((kind, namespace, _)) = active.sources.iter().find(is_unread) {
            return Err(format!(
                "the namespace {namespace} had objects of the kind {}; grant the controller `list` and `watch` on that kind there, \
                 or remove the namespace from --watch-namespaces",
                kind.name()
            ));
        }
        let mut kinds = active.protecting_kinds.iter();
        kinds.find(|kind| self.context.store.is_unread_everywhere(**kind)).map_or(Ok(()), |kind| {
            Err(format!(
                "a protected route belongs to a {}; grant the controller `list` and `watch` on that kind",
                kind.name()
            ))
        })
    }

    /// Reads the gateway's state again if it may have changed, and returns whether it was read.
    async fn reload_if_stale(&mut self) -> Result<bool, Error> {
        let now = Instant::now();
        if now < self.next_poll {
            return Ok(false);
        }
        let version = self.admin.document_version().await?;
        let format = if self.format < FORMAT_NEEDED { self.admin.format().await? } else { self.format };
        let is_stale = format != self.format
            || version != self.gateway.version
            || now >= self.next_reload
            || self.memory.has_recovered(self.admin).await?;
        if is_stale {
            // The other calls make the node allocate memory, so the measurement comes first.
            if !self.memory.is_current {
                self.memory.measure(self.admin).await?;
            }
            let (secrets, (shared_policies, mut active), ()) = tokio::try_join!(
                self.admin.secret_names(),
                self.admin.active_document(),
                self.instances.reload()
            )?;
            self.memory.exhausted_at = None;
            (self.format, active.lacks_format_9) = (format, format < 9);
            active.inherit(std::mem::take(&mut self.gateway.rejections.active));
            let rejections = Rejections::beside(active);
            self.gateway = GatewayState { version, has_checked_part: false, shared_policies, rejections };
            self.secrets.reload(secrets, &mut self.gateway.rejections);
            self.next_reload = now + RELOAD_INTERVAL;
        }
        self.next_poll = now + POLL_INTERVAL;
        Ok(is_stale)
    }

    /// Returns a translation for which all referenced objects have been read, and the time that it took.
    async fn translate(&mut self) -> (Translation, Duration) {
        let store = &self.context.store;
        loop {
            store.wait_for_lists().await;
            let started_at = Instant::now();
            self.gateway.rejections.set_forbidden_objects(self.referenced.forbidden());
            let GatewayState { shared_policies, rejections, .. } = &self.gateway;
            let mut translation =
                Translator { snapshot: &store.snapshot.borrow(), settings: self.settings, shared_policies }
                    .translate_sharing_routes(rejections, &mut self.cache);
            if let Some(inherited) = &mut self.inherited {
                let snapshot = store.snapshot.borrow();
                let builder = PartBuilder::new(&snapshot, self.settings, shared_policies, rejections, None);
                inherited.0.retain(|_, (kind, _)| store.may_lack_objects(*kind));
                inherited.restore(&mut translation.part, builder);
            }
            // A controller that watches all namespaces does not start without its permissions.
            if !self.context.namespaces.is_empty() {
                translation.part.record_sources(&store.snapshot.borrow(), &self.context.namespaces);
            }
            rejections.active.secret_history.save_in(&mut translation.part, &store.snapshot.borrow());
            if self.format < 8 {
                translation
                    .part
                    .document
                    .services
                    .values_mut()
                    .for_each(|service| service.prefer_zone = None);
            }
            debug!(elapsed = ?started_at.elapsed(), units = self.cache.translated_units(), "translated the changed objects");
            store.assumed_outages.replace(translation.part.assumed_outages.clone());
            if !self.referenced.extend(&translation.part.referenced) {
                return (translation, started_at.elapsed());
            }
        }
    }

    /// Returns the active version and a bound of the part's size. Returns `None` if entries were refused, in which case the objects
    /// must be translated again. `changed` is the size of the entries that `patch` sets, or that of the whole part without a patch.
    async fn apply(
        &mut self,
        part: &Part,
        patch: Option<Value>,
        changed: Size,
    ) -> SyncResult<Option<(u64, Size)>> {
        let (routes, started_at) = (part.routes.len(), Instant::now());
        let mut size_max = changed;
        if let Some(applied) = &self.applied {
            if self.gateway.has_checked_part && applied.part.has_same_document(part) {
                self.lacks_memory_since = None;
                return Ok(Some((applied.version, applied.size_max)));
            }
            if patch.is_some() {
                let bound = applied.size_max + changed;
                size_max = if bound.leaves_headroom() { bound } else { Size::of_part(part) };
            }
        }
        if !size_max.leaves_headroom() && self.rejections_at_limit().await?.shrink_to_limit(part) {
            return Ok(None);
        }
        // The active part is unknown from here on, because a failed call may still take effect.
        let applied = self.applied.take();
        let activation = match patch.zip(applied.as_ref()) {
            Some((patch, active)) => match self.admin.patch(&patch, active.version).await? {
                Ok(activation) => Ok(activation),
                Err(refusal) if refusal.is_out_of_memory() => {
                    let is_lasting =
                        self.lacks_memory_since.get_or_insert(started_at).elapsed() >= LASTING_SHORTAGE;
                    let budget = self.memory.measure(self.admin).await?;
                    let is_relieved = self.rejections_at_limit().await?.relieve_memory(
                        &active.part,
                        part,
                        &patch,
                        budget.map_or(0, MemoryBudget::excess_part_bytes),
                        is_lasting,
                    );
                    budget.filter(|_| is_relieved).inspect(|budget| self.memory.record_exhaustion(*budget));
                    self.applied = applied;
                    // If a peak of traffic has caused the refusal, the objects that are left out fit again soon.
                    self.next_reload = self.next_reload.min(started_at + LASTING_SHORTAGE);
                    return if is_relieved { Ok(None) } else { Err(refusal.detail.into()) };
                }
                // Replacing the whole part repairs an operator's changes. If that needs too much memory, the patch's problems must do.
                Err(own) => {
                    self.admin.apply(&part.complete_document()).await?.map_err(|whole| {
                        if whole.is_out_of_memory() && own.has_codes() { own } else { whole }
                    })
                }
            },
            None => self.admin.apply(&part.complete_document()).await?,
        };
        let activation = match activation {
            Ok(activation) => activation,
            Err(refusal) if refusal.is_out_of_memory() => {
                return self.read_active_part(refusal).await.map(|()| None);
            }
            Err(refusal) => {
                if refusal
                    .all_problems()
                    .any(|own| regex_limit::may_be_reported_at(part, own.entry.as_ref().unwrap_or(&own.path)))
                {
                    self.rejections_at_limit().await?;
                }
                if !(refusal.is_too_large() && self.rejections_at_limit().await?.shrink(part)) {
                    self.record_refusal(part, &refusal)?;
                }
                self.applied = applied;
                return Ok(None);
            }
        };
        self.lacks_memory_since = None;
        if self.gateway.rejections.has_oversized_objects()
            && !self.has_relieved_instances
            && applied.as_ref().is_some_and(|old| routes < old.part.routes.len())
        {
            // The removed routes may have made room for the objects that were left out.
            self.next_reload = Instant::now();
        }
        applied.into_iter().for_each(|replaced| self.cache.recycle(replaced.part.document));
        self.gateway.has_checked_part = true;
        self.context.metrics.routes.set(routes as i64);
        if activation.changed {
            info!(version = activation.version, routes, elapsed = ?started_at.elapsed(), "applied the document");
            // A gap means that an operator has changed the document too, which the next poll must notice.
            if activation.version == self.gateway.version + 1 {
                self.gateway.version = activation.version;
            }
        }
        Ok(Some((activation.version, size_max)))
    }

    /// Returns the rejections, after giving them the sizes of the active part by which they decide which objects to leave out.
    async fn rejections_at_limit(&mut self) -> Result<&mut Rejections, Error> {
        let rejections = &mut self.gateway.rejections;
        if rejections.active.served_entries.is_none() {
            let served = ServedEntries::of(&self.admin.active_part().await?.0);
            rejections.active.recent_entries.record(&served, Instant::now().into_std());
            rejections.active.served_entries = Some(served);
        }
        Ok(rejections)
    }

    /// Prepares a patch in place of the whole part, for which the nodes lack the memory. Fails if that has just been tried.
    async fn read_active_part(&mut self, refusal: DocumentRefusal) -> SyncResult<()> {
        if std::mem::replace(&mut self.has_read_part, true) {
            return Err(refusal.detail.into());
        }
        let (active, version) = self.admin.active_part().await?;
        let size_max = Size::of_document(&active);
        self.applied = Some(AppliedPart { part: Part::default(), version, size_max, reported: Some(active) });
        Ok(())
    }

    /// Fails if the refusal names none of the document's entries.
    fn record_refusal(&mut self, part: &Part, refusal: &DocumentRefusal) -> Result<(), String> {
        let (rejections, mut has_progress) = (&mut self.gateway.rejections, false);
        let mut messages = vec![refusal.detail.clone()];
        for problem in refusal.all_problems() {
            let path = problem.entry.as_ref().unwrap_or(&problem.path);
            has_progress |= rejections.record_problem(part, path, &problem.problem);
            messages.push(format!("{path} {}", problem.problem));
        }
        for (node, error) in refusal.nodes.iter().filter(|_| !refusal.has_codes()) {
            let message = format!("node {node}: {error}");
            has_progress |= rejections.record_node_error(&part.document, &message);
            messages.push(message);
        }
        debug!(?messages, "the gateway refused the document");
        if has_progress { Ok(()) } else { Err(messages.join("; ")) }
    }
}
