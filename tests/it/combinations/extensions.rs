//! The extensions behind the samples of `ext_authz` and `ext_proc`.

use std::net::SocketAddr;

use gogate_proto::extensions::ext_proc::processing_request::Request;

use crate::routes::extensions::server::{self, Answer};

/// Starts an authorization service that accepts the user named in `X-Ticket`.
pub fn start_authorizer() -> SocketAddr {
    server::start_authorizer(|check| {
        match check.attributes.unwrap().request.unwrap().http.unwrap().headers.get("x-ticket") {
            Some(user) => server::allow_with_headers(&[("x-user", user)]),
            None => vec![server::denial(401, &[], "who are you?"), Answer::End(0)],
        }
    })
}

/// Starts a processor that marks each head, and returns each body as it is.
pub fn start_processor(is_full_duplex: bool) -> SocketAddr {
    server::start_processor(move |request| {
        let answer = match &request.request {
            Some(Request::RequestBody(chunk) | Request::ResponseBody(chunk)) if is_full_duplex => {
                server::with_chunk(chunk.body.clone(), chunk.end_of_stream)
            }
            Some(Request::RequestBody(chunk) | Request::ResponseBody(chunk)) => {
                server::with_body(chunk.body.clone())
            }
            _ => server::setting(&[("x-processed", "yes")]),
        };
        vec![server::proceed(&request, answer)]
    })
}
