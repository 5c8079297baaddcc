//! Prepares a document for activation on this node, by compiling it and reserving the ports of its new
//! listeners.
//!
//! Preparation does not affect the running configuration. Reserved ports are held until the document is
//! activated or discarded. A compiled table may only replace the table that it was compiled against.

use std::{collections::BTreeSet, sync::Arc};

use gogate_cluster::Cluster;
use gogate_config::{Problem, check, check_key_formats, document::Document};
use gogate_proxy::{Proxy, Reserved, RoutingTable};

use crate::{
    compile,
    degraded_config::{self, FailedPart, PrepareError},
    secrets::stored::{STORED_SECRETS_SINCE, StoredSecrets},
    sources::dns::Discovery,
};

/// A compiled document with its ports reserved, ready to be activated.
pub(super) struct PreparedDocument {
    pub(super) version: u64,
    pub(super) document: Document,
    /// The services to which the document sends traffic.
    pub(super) services: BTreeSet<String>,
    /// Settings that are dangerous, or that only an older release accepted.
    pub(super) warnings: Vec<Problem>,
    pub(super) table: RoutingTable,
    /// The reserved ports of the listeners that the document adds.
    pub(super) reserved: Reserved,
    /// The routing table that was active when this document was compiled.
    base: Arc<RoutingTable>,
}

impl PreparedDocument {
    /// Parses `content` unless `parsed` is given, compiles the document and reserves its ports.
    pub(super) async fn prepare(
        cluster: &Cluster,
        proxy: &Proxy,
        discovery: &Discovery,
        secrets: &StoredSecrets,
        version: u64,
        content: &Arc<str>,
        parsed: Option<Document>,
    ) -> Result<Self, PrepareError> {
        let has_current_secrets = |document: &Document| {
            document.secrets.unresolved().next().is_none()
                && !document.secrets.is_outdated(|name| secrets.value(name).ok())
        };
        let (document, warnings) = match parsed.filter(has_current_secrets) {
            // An already parsed document was submitted through this node. Omit its validation warnings,
            // because the submitting client has received them.
            Some(document) => (document, Vec::new()),
            None => {
                parse_stored_document(content.clone(), secrets.clone()).await.map_err(PrepareError::Whole)?
            }
        };
        if let Some((reference, reason)) = document.secrets.unresolved().next() {
            return Err(PrepareError::Whole(reference.problem(reason).message()));
        }
        let ready = Self::compile_and_reserve_ports(cluster, proxy, discovery, version, document).await?;
        Ok(Self { warnings, ..ready })
    }

    /// Prepares a document after removing every component that cannot run on this node, and also returns
    /// those components.
    pub(super) async fn prepare_degraded(
        cluster: &Cluster,
        proxy: &Proxy,
        discovery: &Discovery,
        secrets: &StoredSecrets,
        version: u64,
        content: &Arc<str>,
    ) -> Result<(Self, Vec<FailedPart>), PrepareError> {
        let (mut document, warnings) =
            parse_stored_document(content.clone(), secrets.clone()).await.map_err(PrepareError::Whole)?;
        let mut failed = degraded_config::remove_entries_without_secrets(&mut document);
        loop {
            match Self::compile_and_reserve_ports(cluster, proxy, discovery, version, document.clone()).await
            {
                Ok(ready) => return Ok((Self { warnings, ..ready }, failed)),
                Err(failure) => {
                    failed.push(
                        degraded_config::remove_failed_component(&mut document, &failure).ok_or(failure)?,
                    );
                }
            }
        }
    }

    async fn compile_and_reserve_ports(
        cluster: &Cluster,
        proxy: &Proxy,
        discovery: &Discovery,
        version: u64,
        document: Document,
    ) -> Result<Self, PrepareError> {
        let base = proxy.table();
        let (document, services, table) =
            compile_and_resolve_hosts(cluster, discovery, version, document, base.clone()).await?;
        let reserved = proxy.reserve(&table).await.map_err(PrepareError::Listener)?;
        let warnings = Vec::new();
        Ok(Self { version, document, services, warnings, table, reserved, base })
    }

    /// Recompiles the document if another one has been published since it was prepared.
    pub(super) async fn recompile_if_stale(
        mut self,
        cluster: &Cluster,
        proxy: &Proxy,
        discovery: &Discovery,
    ) -> Result<Self, PrepareError> {
        let base = proxy.table();
        if !Arc::ptr_eq(&self.base.routing, &base.routing) {
            let recompiled =
                compile_and_resolve_hosts(cluster, discovery, self.version, self.document, base.clone())
                    .await?;
            (self.document, self.services, self.table) = recompiled;
            self.base = base;
        }
        Ok(self)
    }
}

/// Rejects a new gateway document if it uses a setting that is newer than the cluster's storage format,
/// because members of an older release could not parse it.
pub(super) async fn reject_settings_newer_than_storage_format(
    cluster: &Cluster,
    content: Arc<str>,
) -> Result<(), PrepareError> {
    let (format, is_literal, current) = cluster
        .read(|state| (state.format(), state.has_literal_references(), state.documents().current().cloned()));
    let checked = tokio::task::spawn_blocking(move || {
        let current = current.as_ref().map_or("", |current| &current.content);
        check_key_formats(&content, current, format)?;
        if is_literal { reject_new_secret_references(&content, current) } else { Ok(()) }
    });
    checked
        .await
        .unwrap_or_else(|error| Err(format!("the document could not be read: {error}")))
        .map_err(PrepareError::Whole)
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
) -> Result<(Document, Vec<Problem>), String> {
    let read = tokio::task::spawn_blocking(move || {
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
    document: Document,
    base: Arc<RoutingTable>,
) -> Result<(Document, BTreeSet<String>, RoutingTable), PrepareError> {
    let (cluster, names) = (cluster.clone(), discovery.names());
    let compiled = tokio::task::spawn_blocking(move || {
        let services = compile::services(&document);
        let changed: Vec<&String> = services.iter().filter(|name| !base.keeps(&document, name)).collect();
        let subset_of = |name: &str| document.services.get(name)?.subset.as_ref();
        let registered = cluster.read(|state| compile::registered(state.registry(), changed, subset_of));
        let base = RoutingTable::clone(&base).with_names(names);
        let table = RoutingTable::compile(version, &document, &registered, &base);
        table.map(|table| (document, services, table)).map_err(PrepareError::Compile)
    });
    let compiled = compiled
        .await
        .map_err(|error| PrepareError::Whole(format!("the document could not be compiled: {error}")))?;
    let (document, services, table) = compiled?;
    let wanted = table.names();
    if !wanted.is_empty() {
        discovery.prepare(wanted).await;
    }
    Ok((document, services, table))
}
