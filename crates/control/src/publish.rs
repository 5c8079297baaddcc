//! Turns the replicated state into the proxy's routing table.
//!
//! - The table always belongs to exactly one document, and a replaced document never runs again.
//! - A component of the active document that cannot run on this node rejects its requests, and is reported
//!   and retried.
//! - A version is served only after its activation is on disk, so that a restart never serves an older
//!   version.
//! - No listener is open while the node has not caught up with its cluster.
//! - Endpoint changes have their own task and never wait for a document to compile.

mod activation;
mod catch_up;
mod changes;
mod containers;
mod endpoints;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use gogate_cluster::{
    Changes, Cluster, DryRun,
    state::{SharedText, State, StoredVersion},
};
use tokio::{sync::watch, task::JoinSet};
use tracing::{error, info, warn};

use gogate_config::{
    check, check_container_references,
    document::{Document, SecretReferences},
    problem::Cause,
    references::escape,
};
use gogate_http::memory::{Ceiling, Claim};
use gogate_proxy::{Proxy, Reserved, RoutingTable};

use self::{
    activation::{
        Parsed, PreparedDocument, Preparer, reject_oversized_parts, reject_removal_of_plans_in_use,
        reject_repeated_authorizers, reject_settings_newer_than_storage_format,
    },
    changes::{
        DocumentChanges, PendingChanges, RETRY_INTERVAL, follow_canaries, follow_state_changes, retry_timer,
    },
    containers::{ContainerRoutes, ExtendedTable, labels_changed},
    endpoints::Endpoints,
};
use super::{
    certificates::Certificates,
    degraded_config::{self, FailedPart, PrepareError},
    document_memory,
    limits::leases::FirstLeases,
    published::ActiveConfigStatus,
    secrets::stored::{ENFORCEMENT_TOPIC, StoredSecrets},
    sources::{dns::Discovery, docker::derived::DerivedRoutes},
    state_memory,
};

/// Maximum delay before retrying a configuration that failed to load. The delay grows with the compile time,
/// and could otherwise reach minutes.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

/// The placeholder configuration that a container serves on its exposed port until the first document is
/// applied.
const PLACEHOLDER_DOCUMENT: &str = "\
routes:
  - { name: none, respond: { status: 404, body: \"gogate runs, and has no gateway document yet: gogate config apply FILE\\n\" } }
";

/// The task that compiles and activates gateway documents on this node.
pub struct Publisher {
    cluster: Cluster,
    proxy: Arc<Proxy>,
    published: Arc<ActiveConfigStatus>,
    first_leases: Arc<FirstLeases>,
    discovery: Discovery,
    certificates: Certificates,
    endpoints: Arc<Endpoints>,
    containers: Option<ContainerRoutes>,
    /// The compiled gateway document that awaits activation, if this node can run it.
    ready: Option<PreparedDocument>,
    /// The time of the next attempt to load the active configuration, or `None` if it was loaded completely.
    retries_at: Option<Instant>,
    /// The last warning logged for each certificate.
    warned: BTreeMap<String, String>,
    secrets: StoredSecrets,
    /// The stored secrets with which the running document was compiled.
    secrets_in_use: SecretReferences,
    /// Whether this node has caught up with its cluster, so that it may run the active document.
    has_caught_up: watch::Receiver<bool>,
}

/// Formats the error that a node reports for a version that it cannot run. [`refusal_of`] parses it.
#[must_use]
pub fn refusal(version: u64, reason: &str) -> String {
    format!("version {version}: {reason}")
}

/// Returns the reason in a node's reported `error` if the error is about `version`.
#[must_use]
pub fn refusal_of(version: u64, error: &str) -> Option<&str> {
    error.strip_prefix(&format!("version {version}: "))
}

fn placeholder_table() -> RoutingTable {
    let document = check::document(PLACEHOLDER_DOCUMENT).expect("the placeholder document is valid");
    RoutingTable::compile(0, &document, &BTreeMap::new(), &RoutingTable::default())
        .expect("the placeholder document compiles")
}

impl Publisher {
    /// Creates a publisher, which does nothing until [`Self::run`] is called.
    #[must_use]
    pub fn new(
        cluster: Cluster,
        proxy: Arc<Proxy>,
        published: Arc<ActiveConfigStatus>,
        first_leases: Arc<FirstLeases>,
        discovery: Discovery,
        certificates: Certificates,
    ) -> Self {
        let secrets = StoredSecrets(certificates.secrets().clone());
        Self {
            endpoints: Arc::new(Endpoints::new(
                cluster.clone(),
                proxy.clone(),
                discovery.clone(),
                secrets.clone(),
            )),
            secrets,
            secrets_in_use: SecretReferences::default(),
            cluster,
            proxy,
            published,
            first_leases,
            discovery,
            certificates,
            containers: None,
            ready: None,
            retries_at: None,
            warned: BTreeMap::new(),
            has_caught_up: watch::channel(true).1,
        }
    }

    /// Makes the publisher run a document only while `has_caught_up` is true.
    pub fn with_catch_up(self, has_caught_up: watch::Receiver<bool>) -> Self {
        Self { has_caught_up, ..self }
    }

    /// Makes the publisher serve the routes of Docker containers, too.
    pub fn with_containers(mut self, routes: DerivedRoutes) -> Self {
        let (cluster, proxy, discovery) = (self.cluster.clone(), self.proxy.clone(), self.discovery.clone());
        self.endpoints.restrict_to(routes.machine().clone());
        self.containers =
            Some(ContainerRoutes { routes, cluster, proxy, discovery, active: None, engine: None });
        self
    }

    /// Publishes the current state and then every change, until the cluster shuts down. Failures are retried,
    /// because their cause, such as a port in use, may be temporary.
    pub async fn run(self, changes: Changes) {
        self.boxed_run(changes).await;
    }

    /// The future is boxed, so that it is compiled once in this crate, and not again whenever `gogate` is rebuilt.
    fn boxed_run(mut self, changes: Changes) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut dry_runs = self.cluster.dry_runs();
            let (proxy, published) = (self.proxy.clone(), self.published.clone());
            let certificates = self.certificates.clone();
            self.cluster.report_certificates_with(move |name| {
                let mut report = certificates
                    .on_demand_report(name)
                    .unwrap_or_else(|| published.certificate(&proxy, name));
                if let Some(problem) = certificates.problem(name) {
                    report.problem = problem;
                }
                report
            });
            self.update_node_addresses();
            let (pending, mut follower) = (Arc::<PendingChanges>::default(), JoinSet::new());
            let (names, endpoints) = (self.discovery.changes(), self.endpoints.clone());
            follower.spawn(follow_state_changes(
                changes,
                names,
                endpoints,
                self.published.clone(),
                pending.clone(),
            ));
            follower.spawn(follow_canaries(self.cluster.clone(), self.endpoints.clone()));
            self.follow_catch_up().await;
            let mut retry = retry_timer();
            let mut secret_changes = self.secrets.0.changes();
            secret_changes.mark_changed();
            loop {
                let mut work = DocumentChanges::default();
                tokio::select! {
                    _ = follower.join_next() => return,
                    Ok(()) = self.has_caught_up.changed() => self.follow_catch_up().await,
                    () = pending.added.notified() => work = pending.take(),
                    () = labels_changed(self.containers.as_mut()) => {}
                    _ = retry.tick() => {
                        self.update_node_addresses();
                        self.log_new_certificate_warnings();
                        work.active = self.retries_at.is_some_and(|at| at <= Instant::now());
                    }
                    Ok(()) = secret_changes.changed() => self.apply_changed_secrets().await,
                    // Postpone dry runs while a configuration awaits activation, because they could fail on the
                    // ports that it has reserved.
                    Some(dry_run) = dry_runs.recv(), if self.ready.is_none() => self.dry_run(dry_run).await,
                }
                self.process_document_changes(work).await;
                if let Err(why) = self.update_container_routes().await
                    && let Some(containers) = &self.containers
                {
                    containers.routes.report_activation(Some(why));
                }
            }
        })
    }

    /// Publishes the active document again if the routes of containers have changed.
    async fn update_container_routes(&mut self) -> Result<(), String> {
        let Some(containers) = &mut self.containers else { return Ok(()) };
        let engine = containers.routes.machine().engine();
        if engine != containers.engine {
            containers.engine = engine;
            self.endpoints.publish_all().await;
        }
        if !containers.routes.refresh() || self.published.version() == 0 {
            containers.routes.confirm();
            return Ok(());
        }
        let Some(base) = containers.active.clone() else {
            // The first container requires parsing the document again, which a pending retry does anyway.
            self.process_document_changes(DocumentChanges {
                active: self.retries_at.is_none(),
                staged: false,
            })
            .await;
            return Ok(());
        };
        let ExtendedTable { table, part } = containers.recompile(&base).await?;
        self.first_leases.wait(&table, &self.proxy.table(), false).await;
        self.cluster.keep_applied().await;
        self.swap_table(table, Reserved::default()).await.map_err(|error| error.to_string())?;
        self.published.set_generated(part);
        self.certificates.refresh().await;
        Ok(())
    }

    /// Updates the proxy's list of the cluster nodes' own addresses. The list is polled, because it can
    /// change without a state change.
    fn update_node_addresses(&self) {
        let members = self.cluster.status().members;
        let addresses = members.into_iter().flat_map(|member| [member.admin, member.peer]).collect();
        self.proxy.forbidden().set_nodes(addresses, self.proxy.addresses().into_values());
    }

    /// Logs each new certificate warning once. Warnings can appear at any time, when a file is replaced or
    /// expiry approaches.
    fn log_new_certificate_warnings(&mut self) {
        let warnings = self.proxy.table().routing.certificates.warnings();
        for (certificate, warning) in &warnings {
            if self.warned.get(certificate) != Some(warning) {
                warn!(certificate, "TLS certificate needs attention: {warning}");
            }
        }
        self.warned = warnings;
    }

    /// Compiles the active and the staged document again if a stored secret that they use has changed.
    async fn apply_changed_secrets(&mut self) {
        // Read the revision first, so that the values below are at least as new.
        let revision = self.cluster.read(|state| state.sealed().revision());
        let has_key = self.secrets.0.problem().is_none();
        let is_outdated = |used: &SecretReferences| used.is_outdated(|name| self.secrets.value(name).ok());
        let active = is_outdated(&self.secrets_in_use);
        if active {
            // A change would be compiled on top of the outdated values.
            self.published.index.clear().await;
        }
        let needs_compiling = |ready: &mut PreparedDocument| {
            is_outdated(&ready.parsed.document().secrets)
                || (active && matches!(ready.parsed, Parsed::Change(_)))
        };
        let staged = self.ready.take_if(needs_compiling).is_some();
        self.process_document_changes(DocumentChanges { active, staged }).await;
        // The first secret creates the encryption key, which this node may not have received yet.
        if has_key {
            self.cluster.mark_enforced(ENFORCEMENT_TOPIC, revision);
        }
    }

    async fn process_document_changes(&mut self, work: DocumentChanges) {
        if work.active {
            let begun = Instant::now();
            let is_whole = self.load_active_document().await;
            // Scale the delay with the compile time, so that retrying a large document uses little CPU.
            self.retries_at = (!is_whole)
                .then(|| Instant::now() + (begun.elapsed() * 20).clamp(RETRY_INTERVAL, RETRY_DELAY_MAX));
        }
        if work.staged {
            self.prepare_staged_document().await;
        }
    }

    /// Compiles the configuration that awaits activation, and reports to the leader whether this node can run
    /// it. Discards a compiled configuration that no longer awaits activation.
    async fn prepare_staged_document(&mut self) {
        let staged = self.cluster.read(|state| state.documents().stored_staged().cloned());
        let Some(staged) = staged else {
            self.ready = None;
            self.set_placeholder_listener(true).await;
            return;
        };
        if self.ready.as_ref().is_some_and(|ready| ready.version == staged.version) {
            return;
        }
        // Drop the previously prepared configuration to release its reserved ports, which the new
        // configuration may need.
        self.ready = None;
        self.set_placeholder_listener(false).await;
        state_memory::trim_history(&self.cluster).await;
        let parsed = self.published.take_parsed_document(&staged.text);
        let prepared = self.validate_and_compile(staged.version, &staged.text, parsed).await;
        if let Ok(ready) = &prepared {
            self.first_leases.wait(&ready.table, &self.proxy.table(), true).await;
        }
        if prepared.as_ref().is_err_and(|failure| self.is_known_listener_failure(failure)) {
            return self.cluster.ready(staged.version, Ok(()));
        }
        let prepared =
            prepared.inspect_err(|failure| self.published.refusals.record(staged.version, failure));
        let report = prepared.map(|ready| self.ready = Some(ready)).map_err(|failure| failure.to_string());
        self.cluster.ready(staged.version, report);
    }

    /// Returns whether a listener fails exactly as it does in the active document, on a node that has peers. Such a node must not block
    /// the changes of the whole cluster. It runs the next document without that listener too.
    fn is_known_listener_failure(&self, failure: &PrepareError) -> bool {
        let PrepareError::Listener(error) = failure else { return false };
        self.published.failed_parts().contains(&FailedPart::of_listener(error))
            && self.cluster.status().members.len() > 1
    }

    fn preparer(&self, ceiling: Ceiling) -> Preparer<'_> {
        Preparer {
            cluster: &self.cluster,
            proxy: &self.proxy,
            discovery: &self.discovery,
            secrets: &self.secrets,
            ceiling,
        }
    }

    /// Prepares `text` as a change of the running document, if that is possible.
    async fn prepare_change(
        &mut self,
        version: u64,
        text: &SharedText,
        ceiling: Ceiling,
    ) -> Option<PreparedDocument> {
        // The routes of containers depend on the whole document.
        if self.containers.as_mut().is_some_and(|containers| containers.routes.has_containers()) {
            return None;
        }
        self.preparer(ceiling).prepare_change(self.published.index.get().await?, version, text).await
    }

    /// Validates and compiles a document that is not active yet.
    async fn validate_and_compile(
        &mut self,
        version: u64,
        text: &SharedText,
        parsed: Option<Document>,
    ) -> Result<PreparedDocument, PrepareError> {
        let claim = async |bytes| {
            Claim::new(bytes)
                .await
                .map_err(|error| PrepareError::Typed(Cause::OutOfMemory, error.to_string()))
        };
        let current_bytes = self
            .cluster
            .read(|state| state.documents().stored_current().map_or(0, |current| current.text.len()));
        if text.len() > current_bytes {
            document_memory::check_fits_as_a_whole(text)
                .map_err(|reason| PrepareError::Typed(Cause::OutOfMemory, reason))?;
        }
        // A document that is already parsed occupies a part of the estimate.
        let divisor = if parsed.is_some() { 2 } else { 1 };
        let change_bytes =
            self.published.index.get().await.map_or(0, |indexed| indexed.memory_for_change(text));
        let change_memory = claim(change_bytes / divisor).await?;
        if let Some(prepared) = self.prepare_change(version, text, Ceiling::Optional).await {
            return Ok(prepared);
        }
        drop(change_memory);
        let (content, is_literal) = (text.render(), self.cluster.read(State::has_literal_references));
        let _memory = claim(document_memory::for_compiling(&content) / divisor).await?;
        reject_settings_newer_than_storage_format(&self.cluster, content.clone()).await?;
        let (escaped, parsed) =
            if is_literal { (Arc::from(escape(&content)), None) } else { (content.clone(), parsed) };
        let prepared = self.preparer(Ceiling::Optional).prepare(version, &escaped, parsed).await?;
        let document = prepared.parsed.document();
        reject_removal_of_plans_in_use(&self.cluster, document)?;
        reject_repeated_authorizers(document, self.cluster.read(State::format))?;
        check_container_references(document, self.cluster.read(State::format))
            .map_err(PrepareError::Whole)?;
        reject_oversized_parts(&self.cluster, content, prepared).await
    }

    /// Checks whether this node could run a document, and discards the result. It runs in the publisher's
    /// task, so that the ports it briefly reserves cannot conflict with a staged document.
    async fn dry_run(&mut self, dry_run: DryRun) {
        let DryRun { content, reply } = dry_run;
        if !reply.is_closed() {
            self.set_placeholder_listener(false).await;
            let prepared =
                self.validate_and_compile(0, &SharedText::new(&content, &SharedText::default()), None).await;
            // Sending fails only if the caller has stopped waiting.
            let _ = reply.send(prepared.map(drop).map_err(|failure| failure.to_string()));
            self.set_placeholder_listener(true).await;
        }
    }

    /// Starts or stops the placeholder listener, which responds that there is no document yet. It must be
    /// stopped before the first document is compiled, which may need its port.
    async fn set_placeholder_listener(&self, is_enabled: bool) {
        if self.published.version() > 0 || !self.proxy.exposes("web") {
            return;
        }
        let has_none = self.cluster.read(|state| state.documents().current_version() == 0);
        let table = match (is_enabled && has_none && self.may_serve(), self.proxy.addresses().is_empty()) {
            (true, true) => placeholder_table(),
            (false, false) => RoutingTable::default(),
            _ => return,
        };
        if let Err(error) = self.proxy.publish(table).await {
            info!(%error, "cannot open the default port to tell clients that the gateway is not configured yet");
        }
    }

    /// Runs the active document on this node. Reports the error and returns `false` if any of it cannot run.
    async fn load_active_document(&mut self) -> bool {
        if !self.may_serve() {
            return true;
        }
        let (current, is_literal) = self
            .cluster
            .read(|state| (state.documents().stored_current().cloned(), state.has_literal_references()));
        let Some(mut current) = current else {
            self.set_placeholder_listener(true).await;
            return true;
        };
        if is_literal && let Some(escaped) = current.render().with_escaped_references() {
            current = Arc::new(StoredVersion::new(&escaped, &current.text));
        }
        self.set_placeholder_listener(false).await;
        let failure = match self.compile_and_activate_version(&current).await {
            Ok(()) => {
                self.report_config_status(current.version, String::new(), Vec::new());
                return true;
            }
            Err(failure) => failure,
        };
        self.published.index.clear().await;
        // Fall back to running the configuration without its failing components, unless this process is
        // taking over from an old gogate process, which still serves the complete configuration.
        let failure = match self.proxy.is_taking_over() {
            true => Some(failure),
            false => self.run_without_failed_components(&current).await.err(),
        };
        if let Some(reason) = failure {
            let running = self.published.version();
            let refused = refusal(current.version, &reason.to_string());
            if refused != self.published.error() {
                error!(version = current.version, running, %reason, "configuration activation failed; this node cannot run the gateway document: retrying");
            }
            self.report_config_status(running, refused, Vec::new());
        }
        false
    }

    /// Runs the active configuration without the components that fail on this node. Does nothing if it is
    /// already running without the same components.
    async fn run_without_failed_components(&mut self, current: &StoredVersion) -> Result<(), PrepareError> {
        let (ready, failed) =
            self.preparer(Ceiling::Required).prepare_degraded(current.version, current.text.render()).await?;
        let has_new_labels = self.containers.as_mut().is_some_and(|containers| containers.routes.refresh());
        if self.published.version() == current.version
            && self.published.failed_parts() == failed
            && !has_new_labels
            && self.secrets_in_use == ready.parsed.document().secrets
        {
            return Ok(());
        }
        self.activate(ready, current, false).await?;
        for FailedPart { part, reason } in &failed {
            error!(version = current.version, %part, %reason, "cannot activate one part of the gateway configuration on this node; requests to the routes of that part are refused until a retry succeeds");
        }
        self.report_config_status(
            current.version,
            refusal(current.version, &degraded_config::describe_failed_components(&failed)),
            failed,
        );
        Ok(())
    }

    async fn compile_and_activate_version(&mut self, version: &StoredVersion) -> Result<(), PrepareError> {
        // A change is valid only for the table and the index from which it was derived.
        let is_usable = |ready: &PreparedDocument| {
            matches!(ready.parsed, Parsed::Whole(_)) || !ready.is_stale(&self.proxy)
        };
        let ready = match self.ready.take_if(|ready| ready.version == version.version).filter(is_usable) {
            Some(ready) => self.preparer(Ceiling::Required).recompile_if_stale(ready).await?,
            None => match self.prepare_change(version.version, &version.text, Ceiling::Required).await {
                Some(ready) => ready,
                None => {
                    self.preparer(Ceiling::Required)
                        .prepare(version.version, &version.text.render(), None)
                        .await?
                }
            },
        };
        self.activate(ready, version, true).await
    }

    async fn swap_table(&mut self, table: RoutingTable, reserved: Reserved) -> Result<(), PrepareError> {
        self.certificates.prepare(&table).await;
        self.published.recorder.before_activation(&self.cluster, &self.proxy, &table).await;
        let routing = Arc::clone(&table.routing);
        self.endpoints.activate(table, reserved).await.map_err(PrepareError::Listener)?;
        self.published.set_services(routing);
        if let Some(containers) = &mut self.containers {
            containers.routes.confirm();
        }
        Ok(())
    }

    /// Runs a prepared document. `is_complete` is false if components of `version` have been removed from it.
    async fn activate(
        &mut self,
        mut ready: PreparedDocument,
        version: &StoredVersion,
        is_complete: bool,
    ) -> Result<(), PrepareError> {
        let (base, part) = match &mut self.containers {
            Some(containers) => containers.extend(&mut ready, &version.text).await.unzip(),
            None => (None, None),
        };
        self.first_leases.wait(&ready.table, &self.proxy.table(), false).await;
        self.cluster.keep_applied().await;
        self.swap_table(ready.table, ready.reserved).await?;
        self.published.set_generated_for_version(version.version, part.unwrap_or_default());
        let index = &self.published.index;
        match ready.parsed {
            Parsed::Change(change) => {
                change.update_secret_references(&mut self.secrets_in_use);
                index.update(version, change.update).await;
            }
            Parsed::Whole(mut document) => {
                self.secrets_in_use = std::mem::take(&mut document.secrets);
                if is_complete && base.is_none() {
                    index.replace(version, *document).await;
                } else {
                    index.clear().await;
                }
            }
        }
        if let Some(containers) = &mut self.containers {
            containers.active = base;
        }
        self.published.version.store(version.version, Ordering::Release);
        self.certificates.refresh().await;
        info!(version = version.version, by = %version.by, "configuration loaded: gateway document active on this node");
        for warning in &ready.warnings {
            warn!(version = version.version, %warning, "the gateway document has an unsafe or invalid setting; apply a corrected document");
        }
        Ok(())
    }

    fn report_config_status(&self, version: u64, error: String, failed: Vec<FailedPart>) {
        *self.published.failed_parts.lock() = failed;
        self.published.error.lock().clone_from(&error);
        self.cluster.report(version, error);
        self.published.attempted.notify_waiters();
    }
}

#[cfg(test)]
mod tests;
