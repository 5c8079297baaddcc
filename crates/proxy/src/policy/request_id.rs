//! The `request_id` policy, which selects the header for request ids and the clients whose ids are trusted.
//!
//! Without the policy, the id is sent in `X-Request-ID`, and any well-formed id from a client is accepted.

use gogate_config::document::{RequestIdPolicy, TrustId};
use gogate_http::head::headers::{self, X_REQUEST_ID, remove_underscore_aliases_of};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::policy::step::{RequestStep, ResponseStep};

/// Returns the client's request id if it is trusted and well-formed, and otherwise a generated id.
pub(super) fn choose_request_id(
    policy: &RequestIdPolicy,
    headers: &HeaderMap,
    peer_is_trusted: bool,
    current: &HeaderValue,
    new: impl FnOnce() -> HeaderValue,
) -> HeaderValue {
    let trusts = match policy.trust {
        TrustId::Anyone => true,
        TrustId::Proxies => peer_is_trusted,
        TrustId::Nobody => false,
    };
    let incoming = headers.get(&policy.header).filter(|id| headers::is_well_formed_request_id(id.as_bytes()));
    match incoming {
        Some(incoming) if trusts => incoming.clone(),
        // Keep the id that the request already has, unless it came from the `X-Request-ID` header of an
        // untrusted client.
        _ if trusts || headers.get(X_REQUEST_ID) != Some(current) => current.clone(),
        _ => new(),
    }
}

pub(super) fn request_step(header: HeaderName) -> RequestStep {
    Box::new(move |request, _| {
        remove_underscore_aliases_of(&mut request.parts.headers, || std::iter::once(&header));
        request.parts.headers.insert(header.clone(), request.request_id.clone());
        Ok(None)
    })
}

pub(super) fn response_step(header: HeaderName) -> ResponseStep {
    Box::new(move |state, headers| {
        if let Some(id) = &state.request_id {
            headers.insert(header.clone(), id.clone());
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incoming_id_is_used_only_if_its_sender_is_trusted() {
        use TrustId::{Anyone, Nobody, Proxies};
        for (header, trust, proxy, expected) in [
            ("x-request-id", Anyone, false, "default"),
            ("x-request-id", Proxies, true, "default"),
            ("x-request-id", Proxies, false, "new"),
            ("x-request-id", Nobody, true, "new"),
            ("x-mine", Anyone, false, "mine"),
            ("x-mine", Proxies, false, "new"),
            ("x-bad", Anyone, false, "default"),
            ("x-absent", Anyone, false, "default"),
        ] {
            let headers: HeaderMap = [("x-request-id", "default"), ("x-mine", "mine"), ("x-bad", "a b")]
                .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
                .into_iter()
                .collect();
            let policy = RequestIdPolicy { header: HeaderName::from_static(header), trust };
            let current = HeaderValue::from_static("default");
            let id =
                choose_request_id(&policy, &headers, proxy, &current, || HeaderValue::from_static("new"));
            assert_eq!(id, expected, "{header} {trust:?} {proxy}");
        }
    }
}
