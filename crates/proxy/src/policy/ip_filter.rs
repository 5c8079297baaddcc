//! The `ip_allow` and `ip_deny` policies. A client must be in every allow list of its route, and in no deny list.

use gogate_config::document::IpNetwork;
use gogate_http::{head::networks::Networks, worker::error::ProxyError};

use super::step::RequestStep;

pub(super) fn allow_list_step(networks: &[IpNetwork]) -> RequestStep {
    let allowed = Networks::new(networks);
    Box::new(
        move |request, _| if allowed.contains(request.client) { Ok(None) } else { Err(ProxyError::IpDenied) },
    )
}

pub(super) fn deny_list_step(networks: &[IpNetwork]) -> RequestStep {
    let denied = Networks::new(networks);
    Box::new(
        move |request, _| if denied.contains(request.client) { Err(ProxyError::IpDenied) } else { Ok(None) },
    )
}
