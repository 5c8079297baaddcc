//! Sends a file to an HTTP/1 client without copying it through the process.

use std::{future::poll_fn, rc::Rc};

use gogate_http::net::socket;
use tokio::net::TcpStream;

use crate::exchange::{body::response::ResponseBody, client::Client};

/// Writes `head` and the file of `body`. Returns `None` if the response was not sent completely.
pub(super) async fn send_file_response(
    client: &Client,
    tcp: &TcpStream,
    head: Rc<[u8]>,
    mut body: Box<ResponseBody>,
) -> Option<()> {
    let timeout = body.client_read_timeout();
    let (file, record) = body.as_sendable_file()?;
    let mut written = 0;
    while written < head.len() {
        let unsent = &head[written..];
        let write = poll_fn(|cx| socket::poll_write_corked(tcp, cx, unsent));
        written += client.deadline.run_with_timeout(timeout, write).await?.ok()?;
    }
    while file.bytes_left() > 0 {
        if client.is_newly_banned() {
            body.end_for_ban();
            return None;
        }
        record.add_sent_bytes(client.deadline.run_with_timeout(timeout, file.send_to(tcp)).await?.ok()?);
    }
    Some(())
}
