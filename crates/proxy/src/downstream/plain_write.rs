//! Writes to an unencrypted client socket directly, for responses whose body the kernel sends.

use std::future::poll_fn;

use gogate_http::{net::socket, worker::deadline::TimeLimit};
use tokio::net::TcpStream;

use crate::exchange::client::Client;

/// Writes all of `bytes`. Returns `None` if the client has left, or accepts nothing within `timeout`.
///
/// With `is_corked`, the kernel sends `bytes` in one packet with what the caller writes next.
pub(super) async fn write_all(
    client: &Client,
    tcp: &TcpStream,
    mut bytes: &[u8],
    is_corked: bool,
    timeout: TimeLimit,
) -> Option<()> {
    let poll_write = if is_corked { socket::poll_write_corked } else { socket::poll_write };
    while !bytes.is_empty() {
        let write = poll_fn(|cx| poll_write(tcp, cx, bytes));
        bytes = &bytes[client.deadline.run_with_timeout(timeout, write).await?.ok()?..];
    }
    Some(())
}
