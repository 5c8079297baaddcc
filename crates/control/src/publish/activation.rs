//! Prepares a document for activation on this node, by compiling it and reserving the ports of its new
//! listeners.
//!
//! Preparation does not affect the running configuration. Reserved ports are held until the document is
//! activated or discarded. A compiled table may only replace the table that it was compiled against.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use gogate_cluster::{
    Cluster,
    state::{EDITS_SINCE, FORMAT, SharedText, State},
};
use gogate_config::{
    Problem, TEXT_BYTES_MAX, check, check_key_formats,
    document::{Document, PolicyKind},
    incremental::{DocumentChange, DocumentIndex, Validation},
    problem::Cause,
};
use gogate_http::memory::Ceiling;
use gogate_proxy::{Proxy, Reserved, RoutingTable};

use crate::{
    compile,
    degraded_config::{self, FailedPart, PrepareError},
    running_index::IndexGuard,
    secrets::stored::{STORED_SECRETS_SINCE, StoredSecrets},
    sources::dns::Discovery,
};

/// The storage formats of the releases that accept only one `ext_authz` policy on a route.
const SINGLE_AUTHORIZER_FORMATS: Range<u8> = 4..9;

/// A compiled document with its ports reserved, ready to be activated.
pub(super) struct PreparedDocument {
    pub(super) version: u64,
    pub(super) parsed: Parsed,
    /// Settings that are dangerous, or that only an older release accepted.
    pub(super) warnings: Vec<Problem>,
    pub(super) table: RoutingTable,
    /// The reserved ports of the listeners that the document adds.
    pub(super) reserved: Reserved,
    /// The routing table that was active when this document was compiled.
    base: Arc<RoutingTable>,
}

/// A validated document.
pub(super) enum Parsed {
    Whole(Box<Document>),
    /// The differences from the running document.
    Change(Box<DocumentChange>),
}

/// The components of a node that preparing a document needs.
#[derive(Clone, Copy)]
pub(super) struct Preparer<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) proxy: &'a Proxy,
    pub(super) discovery: &'a Discovery,
    pub(super) secrets: &'a StoredSecrets,
    pub(super) ceiling: Ceiling,
}

impl Parsed {
    /// Returns the whole document, or the excerpt that a change concerns.
    pub(super) fn document(&self) -> &Document {
        match self {
            Self::Whole(document) => document,
            Self::Change(change) => &change.document,
        }
    }
}

impl PreparedDocument {
    /// Returns whether another document has been published since this one was compiled.
    pub(super) fn is_stale(&self, proxy: &Proxy) -> bool {
        !Arc::ptr_eq(&self.base.routing, &proxy.table().routing)
    }
}

impl Preparer<'_> {
    /// Prepares `text` as a change of the running document, whose index is `indexed`. Returns `None` if the whole document
    /// must be prepared instead, which is also how the errors of a change are found.
    pub(super) async fn prepare_change(
        self,
        indexed: IndexGuard,
        version: u64,
        text: &SharedText,
    ) -> Option<PreparedDocument> {
        // In an older storage format, all keys of the document must be checked.
        if self.cluster.read(State::format) < FORMAT {
            return None;
        }
        let (text, secrets, running) = (text.clone(), self.secrets.clone(), self.proxy.table());
        let validated = self.ceiling.run_blocking(move || {
            let (_, change) = indexed.change_to(&text, Validation::Stored(&|name| secrets.value(name)))?;
            let is_usable =
                change.check_sizes().is_ok() && change.document.secrets.unresolved().next().is_none();
            (is_usable && running.version() == indexed.version && running.can_apply(&change))
                .then_some(change)
        });
        let mut change = validated.await.ok()??;
        let warnings = std::mem::take(&mut change.warnings);
        let ready = self.compile_and_reserve_ports(version, Parsed::Change(Box::new(change))).await.ok()?;
        Some(PreparedDocument { warnings, ..ready })
    }

    /// Parses `content` unless `parsed` is given, compiles the document and reserves its ports.
    pub(super) async fn prepare(
        self,
        version: u64,
        content: &Arc<str>,
        parsed: Option<Document>,
    ) -> Result<PreparedDocument, PrepareError> {
        let has_current_secrets = |document: &Document| {
            document.secrets.unresolved().next().is_none()
                && !document.secrets.is_outdated(|name| self.secrets.value(name).ok())
        };
        let (document, warnings) = match parsed.filter(has_current_secrets) {
            // An already parsed document was submitted through this node. Omit its validation warnings,
            // because the submitting client has received them.
            Some(document) => (document, Vec::new()),
            None => parse_stored_document(content.clone(), self.secrets.clone(), self.ceiling)
                .await
                .map_err(PrepareError::Whole)?,
        };
        if let Some((reference, reason)) = document.secrets.unresolved().next() {
            let entry = Some(format!("{}.{}", reference.section, reference.entry));
            return Err(PrepareError::Typed(Cause::CannotRun { entry }, reference.problem(reason).message()));
        }
        let ready = self.compile_and_reserve_ports(version, Parsed::Whole(Box::new(document))).await?;
        Ok(PreparedDocument { warnings, ..ready })
    }

    /// Prepares a document after removing every component that cannot run on this node, and also returns
    /// those components.
    pub(super) async fn prepare_degraded(
        self,
        version: u64,
        content: Arc<str>,
    ) -> Result<(PreparedDocument, Vec<FailedPart>), PrepareError> {
        let (mut document, warnings) = parse_stored_document(content, self.secrets.clone(), self.ceiling)
            .await
            .map_err(PrepareError::Whole)?;
        let mut failed = degraded_config::remove_entries_without_secrets(&mut document);
        loop {
            match self.compile_and_reserve_ports(version, Parsed::Whole(Box::new(document.clone()))).await {
                Ok(ready) => return Ok((PreparedDocument { warnings, ..ready }, failed)),
                Err(failure) => {
                    failed.push(
                        degraded_config::remove_failed_component(&mut document, &failure).ok_or(failure)?,
                    );
                }
            }
        }
    }

    async fn compile_and_reserve_ports(
        self,
        version: u64,
        parsed: Parsed,
    ) -> Result<PreparedDocument, PrepareError> {
        let base = self.proxy.table();
        let (parsed, table) = compile_and_resolve_hosts(
            self.cluster,
            self.discovery,
            version,
            parsed,
            base.clone(),
            self.ceiling,
        )
        .await?;
        let reserved = self.proxy.reserve(&table).await.map_err(PrepareError::Listener)?;
        Ok(PreparedDocument { version, parsed, warnings: Vec::new(), table, reserved, base })
    }

    /// Compiles a whole document again if it is stale.
    pub(super) async fn recompile_if_stale(
        self,
        mut ready: PreparedDocument,
    ) -> Result<PreparedDocument, PrepareError> {
        if ready.is_stale(self.proxy) {
            ready.base = self.proxy.table();
            let recompiled = compile_and_resolve_hosts(
                self.cluster,
                self.discovery,
                ready.version,
                ready.parsed,
                ready.base.clone(),
                self.ceiling,
            );
            (ready.parsed, ready.table) = recompiled.await?;
        }
        Ok(ready)
    }
}

/// Rejects a new gateway document if one of its parts is too large, or if the cluster's storage format cannot hold it.
pub(super) async fn reject_oversized_parts(
    cluster: &Cluster,
    content: Arc<str>,
    mut ready: PreparedDocument,
) -> Result<PreparedDocument, PrepareError> {
    if content.len() <= TEXT_BYTES_MAX {
        return Ok(ready);
    }
    let too_large =
        format!("the document has {} bytes, more than {} MiB", content.len(), TEXT_BYTES_MAX >> 20);
    if cluster.read(State::format) < EDITS_SINCE {
        return Err(PrepareError::Typed(
            Cause::NeedsUpgrade,
            format!(
                "{too_large}, which requires the storage format {EDITS_SINCE}: upgrade every node and run \
             `gogate cluster upgrade --finish`"
            ),
        ));
    }
    let checked = Ceiling::Optional.run_blocking(move || {
        let index = DocumentIndex::new(&content, ready.parsed.document()).ok_or(too_large)?;
        index.check_sizes().map(|()| ready.parsed).map_err(|problem| problem.message())
    });
    ready.parsed = checked
        .await
        .map_err(|error| PrepareError::Whole(error.to_string()))?
        .map_err(|reason| PrepareError::Typed(Cause::TooLarge, reason))?;
    Ok(ready)
}

/// Rejects a new gateway document if it uses a setting that is newer than the cluster's storage format,
/// because members of an older release could not parse it.
pub(super) async fn reject_settings_newer_than_storage_format(
    cluster: &Cluster,
    content: Arc<str>,
) -> Result<(), PrepareError> {
    let (format, is_literal, current) = cluster.read(|state| {
        (state.format(), state.has_literal_references(), state.documents().stored_current().cloned())
    });
    if format >= FORMAT {
        return Ok(());
    }
    let checked = Ceiling::Optional.run_blocking(move || {
        let current = &*current.map(|current| current.text.render()).unwrap_or_default();
        check_key_formats(&content, current, format)?;
        if is_literal { reject_new_secret_references(&content, current) } else { Ok(()) }
    });
    checked
        .await
        .unwrap_or_else(|error| Err(format!("the document could not be read: {error}")))
        .map_err(|reason| PrepareError::Typed(Cause::NeedsUpgrade, reason))
}

/// Rejects several `ext_authz` policies on one route or listener, while a node may return to a release that cannot read them.
pub(super) fn reject_repeated_authorizers(document: &Document, format: u8) -> Result<(), PrepareError> {
    if !SINGLE_AUTHORIZER_FORMATS.contains(&format) {
        return Ok(());
    }
    let is_authorizer = |name: &&String| {
        let policy = document.policies.get(name.as_str());
        policy.is_some_and(|policy| policy.kinds.iter().any(|kind| matches!(kind, PolicyKind::ExtAuthz(_))))
    };
    let of_listeners = document.listeners.values().map(|listener| &listener.policies);
    let mut lists = of_listeners.chain(document.routes.iter().map(|route| &route.policies));
    let second = lists.find_map(|list| list.iter().filter(is_authorizer).nth(1)).or_else(|| {
        document.listeners.iter().find_map(|(name, listener)| {
            let mut routes = document.routes.iter().filter(|route| route.is_on(name));
            routes.find_map(|route| route.policies_with(&listener.policies).filter(is_authorizer).nth(1))
        })
    });
    let Some(name) = second else { return Ok(()) };
    let reason = format!(
        "`{name}` is a second `ext_authz` policy, which requires the storage format {}: upgrade every node and run \
         `gogate cluster upgrade --finish`",
        SINGLE_AUTHORIZER_FORMATS.end
    );
    Err(PrepareError::Typed(Cause::NeedsUpgrade, reason))
}

/// Rejects a reference that `current` does not have. The cluster would take the reference for literal text, so that a
/// signing key, for example, would be the name of its secret.
fn reject_new_secret_references(content: &str, current: &str) -> Result<(), String> {
    let references = |text: &str| -> BTreeSet<_> {
        let document = text.contains("${").then(|| check::stored_document(text).ok()).flatten();
        let found = document.map(|(document, _)| document.secrets.0).unwrap_or_default();
        found.into_iter().map(|reference| (reference.location(), reference.name)).collect()
    };
    match references(content).difference(&references(current)).next() {
        None => Ok(()),
        Some((location, name)) => Err(format!(
            "{location} refers to the secret `{name}`, which requires the storage format {STORED_SECRETS_SINCE}: upgrade every \
             node and run `gogate cluster upgrade --finish`"
        )),
    }
}

/// Rejects a new gateway document that lacks the plan of any consumer.
pub(super) fn reject_removal_of_plans_in_use(
    cluster: &Cluster,
    document: &Document,
) -> Result<(), PrepareError> {
    let directory = cluster.read(|state| state.consumers().catalog().directory.clone());
    let Some((plan, count)) = directory.plans().find(|(plan, _)| !document.plans.contains_key(*plan)) else {
        return Ok(());
    };
    let consumers = if count == 1 { "consumer has" } else { "consumers have" };
    Err(PrepareError::Whole(format!(
        "the plan `{plan}` cannot be removed, because {count} {consumers} it: `gogate consumer list --plan {plan}` shows which need another plan first"
    )))
}

/// Parses a stored document on a blocking thread, because a large document would stall the admin API.
async fn parse_stored_document(
    content: Arc<str>,
    secrets: StoredSecrets,
    ceiling: Ceiling,
) -> Result<(Document, Vec<Problem>), String> {
    let read = ceiling.run_blocking(move || {
        secrets
            .resolve(&content)
            .map_err(|problems| problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
    });
    read.await.map_err(|error| format!("the document could not be read: {error}"))?
}

/// Compiles a document on a blocking thread, and then waits briefly for DNS to resolve its new host names.
pub(super) async fn compile_and_resolve_hosts(
    cluster: &Cluster,
    discovery: &Discovery,
    version: u64,
    parsed: Parsed,
    base: Arc<RoutingTable>,
    ceiling: Ceiling,
) -> Result<(Parsed, RoutingTable), PrepareError> {
    let (cluster, names) = (cluster.clone(), discovery.names());
    let compiled = ceiling.run_blocking(move || {
        let document = parsed.document();
        let services = match &parsed {
            Parsed::Whole(document) => &compile::services(document),
            Parsed::Change(change) => &change.scope.remaining_services,
        };
        let changed: Vec<&String> = services.iter().filter(|name| !base.keeps(document, name)).collect();
        let subset_of = |name: &str| document.services.get(name)?.subset.as_ref();
        let registered = cluster.read(|state| compile::registered(state.registry(), changed, subset_of));
        let base = RoutingTable::clone(&base).with_names(names);
        let table = match &parsed {
            Parsed::Whole(document) => RoutingTable::compile(version, document, &registered, &base),
            Parsed::Change(change) => base.with_change(version, change, &registered),
        };
        table.map(|table| (parsed, table)).map_err(PrepareError::Compile)
    });
    let compiled = compiled
        .await
        .map_err(|error| PrepareError::Whole(format!("the document could not be compiled: {error}")))?;
    let (parsed, table) = compiled?;
    let wanted = table.names();
    if !wanted.is_empty() {
        discovery.prepare(wanted).await;
    }
    Ok((parsed, table))
}
