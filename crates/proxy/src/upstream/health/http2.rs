//! HTTP/2 and gRPC health probes. Each probe uses its own connection.

use std::future::poll_fn;

use bytes::Bytes;
use gogate_http::framing::response::HEAD_BYTES_MAX;
use h2::client::{Builder, ResponseFuture, SendRequest};
use http::{HeaderMap, Request, header};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic_health::pb::HealthCheckRequest;

/// `HealthCheckResponse { status: SERVING }` as a gRPC message.
const GRPC_SERVING_MESSAGE: &[u8] = &[0, 0, 0, 0, 2, 8, 1];
/// Maximum size to read of a gRPC health response.
const GRPC_RESPONSE_BYTES_MAX: usize = 64;

/// Sends a GET and returns the response status.
pub(super) async fn fetch_http2_status(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    url: &str,
    fields: &HeaderMap,
) -> Result<u16, String> {
    let mut request = Request::get(url).body(()).map_err(|error| error.to_string())?;
    *request.headers_mut() = fields.clone();
    with_connection(stream, async |requests| {
        let (response, _) = requests.send_request(request, true)?;
        Ok(response.await?.status().as_u16())
    })
    .await
}

/// Calls `grpc.health.v1.Health/Check` and succeeds on `GRPC_SERVING_MESSAGE`. Without `service`, it checks the whole
/// server.
pub async fn check_grpc_health(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    scheme: &str,
    authority: &str,
    service: Option<&str>,
    fields: &HeaderMap,
) -> Result<(), String> {
    let question = HealthCheckRequest { service: service.unwrap_or_default().to_owned() }.encode_to_vec();
    // The gRPC message prefix is a compression flag and the length.
    let mut framed = vec![0];
    framed.extend(u32::try_from(question.len()).unwrap_or(u32::MAX).to_be_bytes());
    framed.extend(question);
    let request = Request::post(format!("{scheme}://{authority}/grpc.health.v1.Health/Check"))
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .body(());
    let mut request = request.map_err(|error| error.to_string())?;
    request.headers_mut().extend(fields.clone());
    let (message, status) = with_connection(stream, async |requests| {
        let (response, mut sending) = requests.send_request(request, false)?;
        sending.send_data(framed.into(), true)?;
        read_grpc_response(response).await
    })
    .await?;
    if message.len() > GRPC_RESPONSE_BYTES_MAX {
        return Err("the gRPC health response is too long".to_owned());
    }
    match (status.as_deref(), service) {
        (Some("0"), _) if message == GRPC_SERVING_MESSAGE => Ok(()),
        (Some("0"), _) => Err("the gRPC health status is not SERVING".to_owned()),
        // gRPC status 5 is NOT_FOUND.
        (Some("5"), Some(service)) => Err(format!("it does not know the service `{service}`")),
        (Some(status), _) => Err(format!("it responded with grpc-status {status}")),
        (None, _) => Err("the response is not gRPC".to_owned()),
    }
}

/// Reads the message and the `grpc-status` of a response. Returns without a status once the message exceeds
/// `GRPC_RESPONSE_BYTES_MAX`, because trailers are available only after all data has been read.
async fn read_grpc_response(response: ResponseFuture) -> Result<(Vec<u8>, Option<String>), h2::Error> {
    let status = |fields: &HeaderMap| Some(fields.get("grpc-status")?.to_str().ok()?.to_owned());
    let (head, mut body) = response.await?.into_parts();
    let mut message = Vec::new();
    while let Some(data) = body.data().await {
        message.extend_from_slice(&data?);
        if message.len() > GRPC_RESPONSE_BYTES_MAX {
            return Ok((message, None));
        }
    }
    let trailers = body.trailers().await?;
    Ok((message, trailers.as_ref().and_then(status).or_else(|| status(&head.headers))))
}

/// Performs the HTTP/2 handshake and drives the connection until `exchange` completes.
async fn with_connection<T>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    exchange: impl AsyncFnOnce(&mut SendRequest<Bytes>) -> Result<T, h2::Error>,
) -> Result<T, String> {
    let failed = |error: h2::Error| format!("the connection failed: {error}");
    let (mut requests, connection) =
        Builder::new().max_header_list_size(HEAD_BYTES_MAX as u32).handshake(stream).await.map_err(failed)?;
    let exchange = async {
        poll_fn(|cx| requests.poll_ready(cx)).await?;
        exchange(&mut requests).await
    };
    tokio::select! {
        biased;
        done = exchange => done.map_err(failed),
        ended = connection => {
            Err(ended.map_or_else(failed, |()| "the connection was closed before a response".to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_grpc_probe_rejects_a_long_response_without_waiting_for_trailers() {
        let (client, server) = tokio::io::duplex(4096);
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(server).await.unwrap();
            let (_request, mut respond) = connection.accept().await.unwrap().unwrap();
            let mut body = respond.send_response(http::Response::new(()), false).unwrap();
            for _ in 0..3 {
                body.send_data(Bytes::from(vec![0_u8; GRPC_RESPONSE_BYTES_MAX]), false).unwrap();
            }
            // Drive the connection until the probe closes it.
            let _ = connection.accept().await;
        });
        let headers = HeaderMap::new();
        let probe = check_grpc_health(client, "http", "service.test", None, &headers);
        let result = tokio::time::timeout(Duration::from_secs(30), probe).await.unwrap();
        assert_eq!(result.unwrap_err(), "the gRPC health response is too long");
    }
}
