//! Translates the objects after each change, and applies the result to the gateway.

use std::{collections::BTreeSet, rc::Rc, time::Duration};

use futures_util::{StreamExt, stream};
use gogate_client::Error;
use gogate_config::spec::DocumentSpec;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};
use tracing::{debug, info, warn};

use super::{
    admin::{AdminApi, DocumentRefusal, is_permanent},
    instances::InstanceSync,
    referenced::ReferencedObjects,
    watches::{RETRY_DELAY, WatchContext},
};
use crate::{
    part::{
        InheritedUdpSplits, Part, PartBuilder, Rejections, TranslationCache,
        limits::{SECRETS_BEFORE_FORMAT_8_MAX, SECRETS_MAX},
        patch_between,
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

const SLOW_TRANSLATION: Duration = Duration::from_millis(500);

const CONCURRENT_SECRET_WRITES: usize = 16;

type SyncResult<T> = Result<T, Box<dyn std::error::Error>>;

/// The controller's knowledge of the gogate cluster.
#[derive(Default)]
struct GatewayState {
    /// The latest version of the document up to which the controller knows every change.
    version: u64,
    /// Whether the active part was checked since the last reload, and so cannot have been changed by an operator.
    has_checked_part: bool,
    secrets: BTreeSet<String>,
    shared_policies: BTreeSet<String>,
    rejections: Rejections,
}

pub(super) struct DocumentSync<'a> {
    context: &'a WatchContext,
    admin: &'a AdminApi,
    settings: &'a Settings,
    instances: &'a InstanceSync<'a>,
    referenced: ReferencedObjects,
    gateway: GatewayState,
    /// The part that was last applied and the version at that time, unless a later call may have changed it.
    applied: Option<(DocumentSpec, u64)>,
    cache: TranslationCache,
    /// Read once per term, and only if some UDPRoutes may not be read.
    inherited: Option<InheritedUdpSplits>,
    has_format_8: bool,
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
            gateway: GatewayState::default(),
            applied: None,
            cache: TranslationCache::default(),
            inherited: None,
            has_format_8: false,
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
            has_changes = timeout_at(self.next_poll, store.configuration_changed.notified()).await.is_ok();
        }
    }

    async fn synchronize(
        &mut self,
        has_changes: bool,
        sender: &watch::Sender<Rc<Feedback>>,
    ) -> SyncResult<()> {
        if !self.reload_if_stale().await? && !has_changes {
            return Ok(());
        }
        if !self.context.store.may_lack_objects(Kind::UdpRoute) {
            self.inherited = None;
        } else if self.inherited.is_none() {
            self.inherited = Some(self.admin.udp_splits().await?);
        }
        for attempt in 0..ATTEMPTS_MAX {
            let (Translation { part, feedback }, translation_time) = self.translate().await;
            if attempt > 0 || translation_time > SLOW_TRANSLATION {
                // Long stretches of work without a pause would keep this thread from renewing the Lease.
                sleep(translation_time.min(SLOW_TRANSLATION)).await;
            }
            let limit = if self.has_format_8 { SECRETS_MAX } else { SECRETS_BEFORE_FORMAT_8_MAX };
            if (!self.has_format_8 && self.gateway.rejections.record_format_8_entries(&part.document))
                || self.gateway.rejections.record_excess_secrets(&part, limit)
                || !self.store_secrets(&part).await?
            {
                continue;
            }
            self.instances.extend(&part.endpoint_sources).await?;
            let Some(version) = self.apply(&part).await? else { continue };
            sender.send_replace(Rc::new(feedback));
            self.referenced.retain(&part.referenced);
            self.instances.retain(&part.endpoint_sources).await?;
            self.delete_unused_secrets(&part).await?;
            self.applied = Some((part.document, version));
            // During a burst of changes, the pause leaves at least half of the thread's time to the watches.
            sleep(translation_time).await;
            return Ok(());
        }
        Err(format!("the gateway still refuses the document after {ATTEMPTS_MAX} attempts").into())
    }

    /// Reads the gateway's state again if it may have changed, and returns whether it was read.
    async fn reload_if_stale(&mut self) -> Result<bool, Error> {
        let now = Instant::now();
        if now < self.next_poll {
            return Ok(false);
        }
        let version = self.admin.document_version().await?;
        let has_upgraded = !self.has_format_8 && self.admin.has_format_8().await?;
        self.has_format_8 |= has_upgraded;
        let is_stale = has_upgraded || version != self.gateway.version || now >= self.next_reload;
        if is_stale {
            let (secrets, shared_policies, ()) = tokio::try_join!(
                self.admin.secret_names(),
                self.admin.shared_policies(),
                self.instances.reload()
            )?;
            self.gateway = GatewayState { version, secrets, shared_policies, ..GatewayState::default() };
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
            let GatewayState { shared_policies, rejections, .. } = &self.gateway;
            let mut translation =
                Translator { snapshot: &store.snapshot.borrow(), settings: self.settings, shared_policies }
                    .translate_changes(rejections, &mut self.cache);
            if let Some(inherited) = &mut self.inherited {
                let snapshot = store.snapshot.borrow();
                let builder = PartBuilder::new(&snapshot, self.settings, shared_policies, rejections, None);
                inherited.restore(&mut translation.part, builder);
            }
            if !self.has_format_8 {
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

    /// Returns `false` if a secret was refused, in which case the objects must be translated again.
    async fn store_secrets(&mut self, part: &Part) -> Result<bool, Error> {
        let (admin, mut is_complete) = (self.admin, true);
        let missing: Vec<_> =
            part.secrets.iter().filter(|(name, _)| !self.gateway.secrets.contains(*name)).collect();
        let mut writes = stream::iter(missing)
            .map(|(name, value)| async move { (name, admin.store_secret(name, value).await) })
            .buffer_unordered(CONCURRENT_SECRET_WRITES);
        while let Some((name, result)) = writes.next().await {
            match result {
                Ok(()) => _ = self.gateway.secrets.insert(name.clone()),
                Err(error) if is_permanent(&error) => {
                    self.gateway.rejections.record_entry(name, error.to_string());
                    is_complete = false;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(is_complete)
    }

    async fn delete_unused_secrets(&mut self, part: &Part) -> Result<(), Error> {
        while let Some(name) =
            self.gateway.secrets.iter().find(|name| !part.secrets.contains_key(*name)).cloned()
        {
            // If the deletion fails, the next reload finds the secret again.
            self.gateway.secrets.remove(&name);
            match self.admin.delete_secret(&name).await {
                Ok(()) | Err(Error::Refused { status: 404 | 409, .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the active version, or `None` if entries were refused, in which case the objects must be translated again.
    async fn apply(&mut self, part: &Part) -> SyncResult<Option<u64>> {
        let document = &part.document;
        // The active part is unknown from here on, because a failed call may still take effect.
        let (applied, started_at) = (self.applied.take(), Instant::now());
        let mut patched = None;
        if let Some((active, version)) = &applied {
            if self.gateway.has_checked_part
                && active.routes.len() == document.routes.len()
                && active == document
            {
                return Ok(Some(*version));
            }
            if let Some(patch) = patch_between(active, document) {
                patched = self.admin.patch(&patch, *version).await?;
            }
        }
        // Replacing the whole part repairs an operator's changes, and locates the problems of a refused patch.
        let activation = match patched {
            Some(activation) => Ok(activation),
            None if self.gateway.rejections.record_excess_bytes(part) => {
                self.applied = applied;
                return Ok(None);
            }
            None => self.admin.apply(document).await?,
        };
        let activation = match activation {
            Ok(activation) => activation,
            Err(refusal) => {
                if !(refusal.is_too_large() && self.gateway.rejections.shrink(part)) {
                    self.record_refusal(document, &refusal)?;
                }
                self.applied = applied;
                return Ok(None);
            }
        };
        applied.into_iter().for_each(|(replaced, _)| self.cache.recycle(replaced));
        self.gateway.has_checked_part = true;
        self.context.metrics.routes.set(document.routes.len() as i64);
        if activation.changed {
            info!(version = activation.version, routes = document.routes.len(), elapsed = ?started_at.elapsed(), "applied the document");
            // A gap means that an operator has changed the document too, which the next poll must notice.
            if activation.version == self.gateway.version + 1 {
                self.gateway.version = activation.version;
            }
        }
        Ok(Some(activation.version))
    }

    /// Fails if the refusal names none of the document's entries.
    fn record_refusal(&mut self, document: &DocumentSpec, refusal: &DocumentRefusal) -> Result<(), String> {
        let (rejections, mut has_progress) = (&mut self.gateway.rejections, false);
        let mut messages = vec![refusal.detail.clone()];
        for problem in refusal.all_problems() {
            let path = problem.entry.as_ref().unwrap_or(&problem.path);
            has_progress |= rejections.record_problem(document, path, &problem.problem);
            messages.push(format!("{path} {}", problem.problem));
        }
        for (node, error) in refusal.nodes.iter().filter(|_| !refusal.has_codes()) {
            let message = format!("node {node}: {error}");
            has_progress |= rejections.record_node_error(document, &message);
            messages.push(message);
        }
        debug!(?messages, "the gateway refused the document");
        if has_progress { Ok(()) } else { Err(messages.join("; ")) }
    }
}
