//! A staged document on this node: can it run here, and what is ready for the moment in which it is activated.
//!
//! Job: compile the staged document beside what runs, take the ports that it needs, and say "ready", or why not, in
//! words that name the key; the leader waits for that (`gogate_cluster`'s activation). Invariants: what runs is not
//! touched; a port that was said to be free stays taken until the document is activated or dropped; what was
//! compiled follows only the document that it was compiled upon. Neighbours: [`super::publish`] holds what is
//! ready and puts it into force.

use std::{collections::BTreeSet, sync::Arc};

use gogate_cluster::Cluster;

use super::{
    compile,
    degraded_config::{self, FailedPart, Unfit},
};
use crate::{
    config::{Problem, check, check_key_formats, document::Document},
    control::sources::dns::Discovery,
    proxy::{Proxy, Reserved, RoutingTable},
};

/// A document that this node can run.
pub(super) struct Ready {
    pub(super) version: u64,
    pub(super) document: Document,
    /// The services that it sends requests to.
    pub(super) services: BTreeSet<String>,
    /// What it says that this release would not accept, or that is dangerous.
    pub(super) warnings: Vec<Problem>,
    /// It, compiled.
    pub(super) table: RoutingTable,
    /// The ports of its new listeners.
    pub(super) reserved: Reserved,
    /// The table that it was compiled upon.
    upon: Arc<RoutingTable>,
}

// === impl Ready ===

impl Ready {
    /// Reads (unless it is `known` already what it says), compiles and reserves; an error says why this node cannot
    /// run it.
    pub(super) async fn make(
        cluster: &Cluster,
        proxy: &Proxy,
        discovery: &Discovery,
        version: u64,
        content: &Arc<str>,
        known: Option<Document>,
    ) -> Result<Self, Unfit> {
        let (document, warnings) = match known {
            // Whoever proposed it got them.
            Some(document) => (document, Vec::new()),
            None => read(content.clone()).await.map_err(Unfit::Whole)?,
        };
        let ready = Self::of(cluster, proxy, discovery, version, document).await?;
        Ok(Self { warnings, ..ready })
    }

    /// The same with what is left of the document after everything that cannot run here was taken out of it.
    pub(super) async fn make_in_parts(
        cluster: &Cluster,
        proxy: &Proxy,
        discovery: &Discovery,
        version: u64,
        content: &Arc<str>,
    ) -> Result<(Self, Vec<FailedPart>), Unfit> {
        let (mut document, warnings) = read(content.clone()).await.map_err(Unfit::Whole)?;
        let mut failed = Vec::new();
        loop {
            match Self::of(cluster, proxy, discovery, version, document.clone()).await {
                Ok(ready) => return Ok((Self { warnings, ..ready }, failed)),
                Err(unfit) => failed.push(degraded_config::take_out(&mut document, &unfit).ok_or(unfit)?),
            }
        }
    }

    async fn of(
        cluster: &Cluster,
        proxy: &Proxy,
        discovery: &Discovery,
        version: u64,
        document: Document,
    ) -> Result<Self, Unfit> {
        let upon = proxy.table();
        let (document, services, table) =
            compiled(cluster, discovery, version, document, upon.clone()).await?;
        let reserved = proxy.reserve(&table).await.map_err(Unfit::Listener)?;
        let warnings = Vec::new();
        Ok(Self { version, document, services, warnings, table, reserved, upon })
    }

    /// The same, compiled anew if another document was published since.
    pub(super) async fn renewed(
        mut self,
        cluster: &Cluster,
        proxy: &Proxy,
        discovery: &Discovery,
    ) -> Result<Self, Unfit> {
        let upon = proxy.table();
        if !Arc::ptr_eq(&self.upon.routing, &upon.routing) {
            let anew = compiled(cluster, discovery, self.version, self.document, upon.clone()).await?;
            (self.document, self.services, self.table) = anew;
            self.upon = upon;
        }
        Ok(self)
    }
}

/// Refuses a new document with a key that the release of the cluster's stored format cannot read.
pub(super) async fn check_format(cluster: &Cluster, content: Arc<str>) -> Result<(), Unfit> {
    let (format, current) = cluster.read(|state| (state.format(), state.documents().current().cloned()));
    let checked = tokio::task::spawn_blocking(move || {
        check_key_formats(&content, current.as_ref().map_or("", |current| &current.content), format)
    });
    checked.await.unwrap_or_else(|error| Err(format!("it could not be read: {error}"))).map_err(Unfit::Whole)
}

/// What the document says. A large one takes long: not on a thread that responds to calls.
async fn read(content: Arc<str>) -> Result<(Document, Vec<Problem>), String> {
    let read = tokio::task::spawn_blocking(move || {
        check::stored_document(&content)
            .map_err(|problems| problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
    });
    read.await.map_err(|error| format!("it could not be read: {error}"))?
}

/// Returns once the names that are new with it were looked up, if DNS responds soon.
async fn compiled(
    cluster: &Cluster,
    discovery: &Discovery,
    version: u64,
    document: Document,
    upon: Arc<RoutingTable>,
) -> Result<(Document, BTreeSet<String>, RoutingTable), Unfit> {
    let (cluster, known) = (cluster.clone(), discovery.names());
    let compiled = tokio::task::spawn_blocking(move || {
        let services = compile::services(&document);
        let changed: Vec<&String> = services.iter().filter(|name| !upon.keeps(&document, name)).collect();
        let subset_of = |name: &str| document.services.get(name)?.subset.as_ref();
        let registered = cluster.read(|state| compile::registered(state.registry(), changed, subset_of));
        let upon = RoutingTable::clone(&upon).with_names(known);
        let table = RoutingTable::compile(version, &document, &registered, &upon);
        table.map(|table| (document, services, table)).map_err(Unfit::Compile)
    });
    let compiled =
        compiled.await.map_err(|error| Unfit::Whole(format!("it could not be compiled: {error}")))?;
    let (document, services, table) = compiled?;
    let wanted = table.names();
    if !wanted.is_empty() {
        discovery.prepare(wanted).await;
    }
    Ok((document, services, table))
}
