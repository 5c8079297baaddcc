//! Keeps the destinations of UDP listeners while the controller may not read UDPRoutes.
//!
//! A controller that starts without that permission sees no UDPRoute, so its translation would drop the datagrams that the
//! gateway forwards.

use std::collections::BTreeMap;

use gogate_config::spec::{ListenerSpec, ServiceSpec};

use super::{backends::PortSelector, builder::PartBuilder, output::Part};
use crate::resources::transport::Transport;

/// The `split` and `responses` that an earlier leader has given to UDP listeners, by the name of the listener.
#[derive(Default)]
pub(crate) struct InheritedUdpSplits(pub BTreeMap<String, ListenerSpec>);

impl InheritedUdpSplits {
    /// Restores the split of each listener in `part` for which no readable route has had a backend. `builder` must be empty.
    pub fn restore(&mut self, part: &mut Part, builder: PartBuilder<'_>) {
        let has_backend = |name: &String| {
            let listener = part.document.listeners.get(name);
            listener.is_some_and(|listener| listener.split.iter().any(|share| share.service.is_some()))
        };
        self.0.retain(|name, _| !has_backend(name));
        if self.0.is_empty() {
            return;
        }
        let backends = all_udp_backends(builder);
        for (name, inherited) in &self.0 {
            let Some(listener) = part.document.listeners.get_mut(name) else { continue };
            listener.split.clone_from(&inherited.split);
            listener.responses = inherited.responses;
            for share in &mut listener.split {
                // As in a translation, the share of a Service that no longer exists is dropped.
                share.service = share.service.take().and_then(|name| {
                    part.document
                        .services
                        .insert(name.clone(), backends.document.services.get(&name)?.clone());
                    part.endpoint_sources.insert(name.clone(), backends.endpoint_sources.get(&name)?.clone());
                    Some(name)
                });
            }
        }
    }
}

/// Returns the services that any UDPRoute could use. The name of a service contains a hash, so only generating all names reveals
/// to which Kubernetes Service a name belongs.
fn all_udp_backends(mut builder: PartBuilder<'_>) -> Part {
    let snapshot = builder.snapshot;
    for (name, service) in &snapshot.services {
        for port in
            service.spec.ports.iter().flatten().filter(|port| Transport::of(port) == Some(Transport::Udp))
        {
            // A route could not use a backend that fails here either.
            _ = builder
                .find_backend_for(Transport::Udp, name, PortSelector::Number(port.port))
                .and_then(|backend| builder.add_backend(backend, ServiceSpec::default()));
        }
    }
    builder.finish()
}
