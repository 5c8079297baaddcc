//! Finds the listener that would receive a request for a URL. If several listeners could, the caller must
//! select one by name.

use std::net::SocketAddr;

use gogate_config::{document::Document, problem::shown};
use http::{Uri, uri::Scheme};

#[derive(Debug, Clone, Copy)]
pub(crate) struct BoundListener<'a> {
    pub(crate) name: &'a str,
    pub(crate) address: SocketAddr,
}

/// Maximum number of listeners in an error message.
const LISTENERS_IN_ERROR_MAX: usize = 20;

/// Returns the listener called `named`, or else the listener on the URL's port. If no listener has that port,
/// as behind a load balancer, returns the listener for the URL's scheme, provided that there is exactly one.
pub(crate) fn find_listener_for_url<'a>(
    document: &Document,
    listeners: &[BoundListener<'a>],
    url: &Uri,
    named: Option<&str>,
) -> Result<BoundListener<'a>, String> {
    let listener_list = || {
        let listener_list = listeners
            .iter()
            .take(LISTENERS_IN_ERROR_MAX)
            .map(|bound| format!("{} ({})", bound.name, bound.address));
        listener_list.collect::<Vec<_>>().join(", ")
    };
    if let Some(named) = named {
        let found = listeners.iter().find(|bound| bound.name == named).copied();
        return found.ok_or_else(|| {
            format!("there is no listener `{}`: the document has {}", shown(named), listener_list())
        });
    }
    let is_tls = url.scheme() == Some(&Scheme::HTTPS);
    let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    // Returns whether an HTTP listener uses TLS, or `None` for other kinds of listener.
    let speaks_tls = |bound: &BoundListener<'_>| {
        let listener = document.listeners.get(bound.name).filter(|listener| listener.is_http());
        listener.map(|listener| listener.tls.is_some())
    };
    let mut found: Vec<BoundListener<'_>> =
        listeners.iter().filter(|bound| bound.address.port() == port).copied().collect();
    if found.is_empty() {
        found = listeners.iter().filter(|bound| speaks_tls(bound) == Some(is_tls)).copied().collect();
    }
    match found[..] {
        [bound] if is_tls && speaks_tls(&bound) == Some(false) => {
            Err(format!("listener `{}` at port {port} does not speak TLS: write http://", bound.name))
        }
        [bound] => Ok(bound),
        _ => Err(format!(
            "port {port} does not say which listener the request comes to: name it (`listener`), one of {}",
            listener_list()
        )),
    }
}
