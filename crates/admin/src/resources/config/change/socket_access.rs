//! Checks whether the author of a document may connect to the Unix sockets that its services name.
//!
//! A socket such as Docker's gives control of the machine, so only the role `admin` may name one.

use gogate_config::{
    document::{Document, Endpoint, Listener, Service, ServiceProtocol},
    problem::shown,
};
use gogate_control::change::Versions;

use crate::{auth::Caller, error::ApiError};

pub(super) fn has_socket(service: &Service) -> bool {
    service.endpoints.iter().any(|endpoint| endpoint.unix_socket().is_some())
}

/// Returns the path of a FastCGI service's health check, which runs as a script.
fn probed_script(service: &Service) -> Option<&str> {
    let check = service.health_check.as_ref().filter(|_| service.protocol == ServiceProtocol::FastCgi)?;
    Some(&check.path)
}

/// Returns whether a listener forwards whole connections to the service `name`.
fn is_streamed(document: &Document, name: &str) -> bool {
    document.listeners.values().flat_map(Listener::services).any(|service| service == name)
}

/// Checks the new `document` of a caller who is not an administrator. A service may keep the sockets that it has in the
/// version before. The settings that select the code behind the socket must then stay too: `fastcgi`, the path of a FastCGI
/// health check, and the absence of a listener that passes the client's own bytes to the socket.
pub(super) fn check(caller: &Caller, versions: &Versions, document: &Document) -> Result<(), ApiError> {
    for (name, service) in document.services.iter().filter(|(_, service)| has_socket(service)) {
        let old = versions.before().and_then(|current| current.services.get(name));
        let was_streamed = versions.before().is_some_and(|current| is_streamed(current, name));
        let is_kept = |socket: &str| {
            old.is_some_and(|old| {
                (old.protocol, &old.fastcgi) == (service.protocol, &service.fastcgi)
                    && probed_script(service).is_none_or(|path| Some(path) == probed_script(old))
                    && (was_streamed || !is_streamed(document, name))
                    && old.endpoints.iter().any(|endpoint| endpoint.unix_socket() == Some(socket))
            })
        };
        if let Some(socket) =
            service.endpoints.iter().filter_map(Endpoint::unix_socket).find(|socket| !is_kept(socket))
        {
            return Err(caller.permission_denied_error(&format!(
                "service `{name}` cannot use the Unix socket {}, because only the role admin may name a socket, change its protocol settings or give it a TCP listener",
                shown(socket)
            )));
        }
    }
    Ok(())
}
