//! Compiles the services of a routing table. A service keeps its index for as long as the table is only changed.

use std::{collections::BTreeMap, sync::Arc};

use gogate_config::{
    document::{Document, Endpoint, Service, declared_name},
    incremental::ChangeScope,
};

use crate::{
    routing::{compile_error::CompileError, compiled_document::Routing},
    shared::Slots,
    upstream::{names::Names, plan::Upstream},
};

/// The typical memory of a compiled service with a few endpoints.
const BYTES_PER_SERVICE: usize = 8 << 10;

/// Adds and removes the services of a table that is being compiled.
pub(super) struct ServiceCompiler<'a> {
    pub(super) routing: &'a mut Routing,
    pub(super) upstreams: &'a mut Slots<Arc<Upstream>>,
    pub(super) document: &'a Document,
    pub(super) registered: &'a BTreeMap<String, Vec<Endpoint>>,
    pub(super) previous: PreviousServices<'a>,
}

/// The services of the table that the new table replaces.
#[derive(Clone, Copy)]
pub(super) struct PreviousServices<'a> {
    pub(super) routing: &'a Routing,
    pub(super) upstreams: &'a Slots<Arc<Upstream>>,
    pub(super) names: &'a Names,
}

impl<'a> PreviousServices<'a> {
    fn upstream(self, service: &str) -> Option<&'a Arc<Upstream>> {
        self.upstreams.get(*self.routing.services.get(service)?)
    }
}

impl ServiceCompiler<'_> {
    /// Adds the services with these names, which may be repeated.
    pub(super) fn add_all<'n>(mut self, names: impl Iterator<Item = &'n String>) -> Result<(), CompileError> {
        for name in names {
            if self.routing.services.get(name).is_none() {
                self.set(name)?;
            }
        }
        Ok(())
    }

    /// Replaces the services that a change affects.
    pub(super) fn replace(mut self, scope: &ChangeScope) -> Result<(), CompileError> {
        let previous = self.previous;
        let mut has_lost_settings = false;
        for name in scope.services.iter().flat_map(|name| previous.routing.service_and_subsets(name)) {
            has_lost_settings |= previous
                .upstream(name)
                .is_some_and(|old| old.service.tls.is_some() || old.service.send_proxy_protocol.is_some());
            if !scope.remaining_services.contains(name) {
                self.remove(name);
            }
        }
        scope.remaining_services.iter().try_for_each(|name| self.set(name))?;
        if has_lost_settings {
            self.update_connection_settings();
        }
        Ok(())
    }

    fn remove(&mut self, name: &str) {
        if let Some(index) = self.routing.services.remove(name) {
            self.upstreams.set(index, None);
        }
        if self.routing.subsets.contains(name) {
            Arc::make_mut(&mut self.routing.subsets).remove(name);
        }
    }

    fn set(&mut self, name: &String) -> Result<(), CompileError> {
        let upstream = self.compile(name)?;
        self.routing.sends_proxy_protocol |= upstream.service.send_proxy_protocol.is_some();
        if let Some(index) = self.routing.services.get(name) {
            self.upstreams.set(*index, Some(upstream));
            return Ok(());
        }
        if declared_name(name) != name {
            Arc::make_mut(&mut self.routing.subsets).insert(name.clone());
        }
        self.routing.services.insert(Arc::clone(&upstream.name), self.upstreams.insert(upstream));
        Ok(())
    }

    fn compile(&mut self, name: &String) -> Result<Arc<Upstream>, CompileError> {
        gogate_config::interruption::checkpoint(BYTES_PER_SERVICE);
        let (undeclared, previous) = (Service::default(), self.previous);
        let service = self.document.services.get(name).unwrap_or(&undeclared);
        let before = previous.upstream(name);
        let kept =
            before.filter(|before| !self.registered.contains_key(name) && before.is_up_to_date(service));
        if kept.is_none()
            && let Some(bad) = Upstream::find_invalid_address(service)
        {
            return Err(CompileError::Endpoint { service: name.clone(), address: bad.to_owned() });
        }
        let transport = self.routing.service_tls.transport(service, &previous.routing.service_tls);
        let transport =
            transport.map_err(|reason| CompileError::ServiceTls { service: name.clone(), reason })?;
        if let Some(kept) = kept.filter(|kept| kept.transport == transport) {
            return Ok(Arc::clone(kept));
        }
        let registered = self.registered.get(name).map_or(&[][..], Vec::as_slice);
        let (name, service) = (name.as_str().into(), Arc::new(service.clone()));
        let upstream = Upstream::new(&name, &service, transport, registered, previous.names, before);
        Ok(upstream.or_unchanged(before))
    }

    /// Drops the settings that no service uses any longer.
    fn update_connection_settings(&mut self) {
        self.routing.service_tls.retain_used(self.upstreams.iter().map(|upstream| &upstream.transport));
        self.routing.sends_proxy_protocol =
            self.upstreams.iter().any(|upstream| upstream.service.send_proxy_protocol.is_some());
    }
}
