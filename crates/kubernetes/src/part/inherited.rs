//! Keeps the destinations of TCP and UDP listeners while the controller may not read TCPRoutes or UDPRoutes.
//!
//! A controller that starts without that permission sees no such route, so its translation would drop the connections and
//! datagrams that the gateway forwards.

use std::collections::BTreeMap;

use gogate_config::spec::{ListenerSpec, ServiceSpec};

use super::{backends::PortSelector, builder::PartBuilder, output::Part};
use crate::resources::{Kind, transport::Transport};

/// The `split` and `responses` that an earlier leader has given to each listener, with the kind of the listener's routes.
#[derive(Default)]
pub(crate) struct InheritedSplits(pub BTreeMap<String, (Kind, ListenerSpec)>);

impl InheritedSplits {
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
        let backends = all_stream_backends(builder);
        for (name, (_, inherited)) in &self.0 {
            // A port keeps its name when the Gateway changes its protocol from TCP to HTTP or TLS.
            let listener = part.document.listeners.get_mut(name);
            let Some(listener) = listener
                .filter(|own| matches!(own.protocol.as_deref(), Some("tcp" | "udp")) && own.tls.is_none())
            else {
                continue;
            };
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

/// Returns the services that any TCPRoute or UDPRoute could use. The name of a service contains a hash, so only generating all names reveals
/// to which Kubernetes Service a name belongs.
fn all_stream_backends(mut builder: PartBuilder<'_>) -> Part {
    let snapshot = builder.snapshot;
    for (name, service) in &snapshot.services {
        for port in service.spec.ports.iter().flatten() {
            let Some(transport) = Transport::of(port) else { continue };
            // A route could not use a backend that fails here either.
            _ = builder
                .find_backend_for(transport, name, PortSelector::Number(port.port))
                .and_then(|backend| builder.add_backend(backend, ServiceSpec::default()));
        }
    }
    builder.finish()
}
