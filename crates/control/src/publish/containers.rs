//! Adds the routes of Docker containers to the document that this node activates.

use std::sync::Arc;

use gogate_cluster::{Cluster, state::SharedText};
use gogate_config::document::{Document, generated::GeneratedPart};
use gogate_http::memory::Ceiling;
use gogate_proxy::{Proxy, RoutingTable};

use super::activation::{Parsed, PreparedDocument, compile_and_resolve_hosts};
use crate::degraded_config::{PrepareError, describe_failed_components, remove_failed_component};
use crate::sources::{dns::Discovery, docker::derived::DerivedRoutes};

pub(super) struct ContainerRoutes {
    pub(super) routes: DerivedRoutes,
    pub(super) cluster: Cluster,
    pub(super) proxy: Arc<Proxy>,
    pub(super) discovery: Discovery,
    /// The active document. To save memory, it is retained only if there have been containers.
    pub(super) active: Option<Arc<BaseDocument>>,
    /// The Docker engine for which the endpoints were last selected.
    pub(super) engine: Option<String>,
}

/// A document as this node runs it, without the routes of containers.
pub(super) struct BaseDocument {
    version: u64,
    content: Arc<str>,
    document: Document,
}

/// A routing table that includes the routes of containers.
pub(super) struct ExtendedTable {
    pub(super) table: RoutingTable,
    pub(super) part: Arc<GeneratedPart>,
}

/// Waits until the labels of containers may have changed.
pub(super) async fn labels_changed(containers: Option<&mut ContainerRoutes>) {
    match containers {
        Some(containers) => containers.routes.changed().await,
        None => std::future::pending().await,
    }
}

impl ContainerRoutes {
    /// Replaces the table of `ready` with a table that includes the containers. Returns `None` if there are no
    /// containers, or after reporting a failure, because labels must never prevent the activation of a document.
    pub(super) async fn extend(
        &mut self,
        ready: &mut PreparedDocument,
        text: &SharedText,
    ) -> Option<(Arc<BaseDocument>, Arc<GeneratedPart>)> {
        let Parsed::Whole(document) = &ready.parsed else { return None };
        let content = &text.render();
        let part = self.routes.part_for(content).await;
        let report = |why| self.routes.report_activation(Some(why));
        let part = part.map_err(report).ok()??;
        let base = Arc::new(BaseDocument {
            version: ready.version,
            content: content.clone(),
            document: Document::clone(document),
        });
        let extended = self.compile(&base, part).await.map_err(report).ok()?;
        ready.table = extended.table;
        Some((base, extended.part))
    }

    /// Compiles `base` with the current labels.
    pub(super) async fn recompile(&mut self, base: &Arc<BaseDocument>) -> Result<ExtendedTable, String> {
        let part = self.routes.part_for(&base.content).await?;
        self.compile(base, part.unwrap_or_default()).await
    }

    /// Compiles a document with generated entries. An entry that cannot run on this node closes only its own routes.
    async fn compile(&self, base: &Arc<BaseDocument>, part: GeneratedPart) -> Result<ExtendedTable, String> {
        let (part, mut failures) = (Arc::new(part), Vec::<PrepareError>::new());
        loop {
            let (own, generated) = (Arc::clone(base), Arc::clone(&part));
            let combined = tokio::task::spawn_blocking(move || {
                let mut document = own.document.clone();
                generated.add_to(&mut document);
                document
            });
            let mut document = combined.await.map_err(|error| error.to_string())?;
            let mut failed = Vec::new();
            for failure in &failures {
                let removed = remove_failed_component(&mut document, failure)
                    .filter(|removed| !failed.contains(removed));
                failed.push(removed.ok_or_else(|| failure.to_string())?);
            }
            match compile_and_resolve_hosts(
                &self.cluster,
                &self.discovery,
                base.version,
                Parsed::Whole(Box::new(document)),
                self.proxy.table(),
                Ceiling::Required,
            )
            .await
            {
                Ok((_, table)) => {
                    self.routes
                        .report_activation((!failed.is_empty()).then(|| describe_failed_components(&failed)));
                    return Ok(ExtendedTable { table, part });
                }
                Err(failure) => failures.push(failure),
            }
        }
    }
}
