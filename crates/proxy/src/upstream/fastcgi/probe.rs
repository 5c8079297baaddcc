//! Sends the request of a health check to a FastCGI endpoint.

use std::sync::Arc;

use bytes::BytesMut;
use gogate_config::{document::FastCgi, header_text::utf8_header_value};
use gogate_http::framing::fastcgi::{ResponseEvent, ResponseParser};
use http::{HeaderMap, Method, Uri, header};
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::upstream::fastcgi::variables::{CgiRequest, Script};

const READ_BYTES: usize = 4 << 10;

/// Sends a GET and returns the response status. Unless the service has a `script`, `target` names the script, so that
/// php-fpm recognizes its `ping.path`.
pub(crate) async fn fetch_status(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    settings: &Arc<FastCgi>,
    (host, target): (&str, &str),
    mut headers: HeaderMap,
) -> Result<u16, String> {
    let target: Uri = target.parse().map_err(|_| "the path is invalid")?;
    headers.extend(utf8_header_value(host).ok().map(|host| (header::HOST, host)));
    let script = Script {
        root: Box::default(),
        name: percent_decode_str(target.path()).collect(),
        path_info: Box::default(),
        is_remote: false,
    };
    let mut request = CgiRequest::new(target, headers, settings);
    request.context.script = settings.script.is_none().then(|| Arc::new(script));
    let mut encoded = Vec::new();
    request.encode(&Method::GET, 0, &mut encoded);
    let failed = |error| format!("the connection failed: {error}");
    stream.write_all(&encoded).await.map_err(failed)?;
    let mut parser = ResponseParser::new(false);
    loop {
        let mut read = BytesMut::with_capacity(READ_BYTES);
        if stream.read_buf(&mut read).await.map_err(failed)? == 0 {
            return Err("the connection was closed before a response".to_owned());
        }
        let mut read = read.freeze();
        while let Some(event) = parser.next(&mut read).map_err(|_| "the response is not FastCGI")? {
            if let ResponseEvent::Head(head) = event {
                return Ok(head.status.as_u16());
            }
        }
    }
}
