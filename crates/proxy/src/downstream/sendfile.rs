//! Sends a file to an HTTP/1 client without copying it through the process.

use std::rc::Rc;

use tokio::net::TcpStream;

use crate::{
    downstream::plain_write::write_all,
    exchange::{body::response::ResponseBody, client::Client},
};

/// Writes `head` and the file of `body`. Returns `None` if the response was not sent completely.
pub(super) async fn send_file_response(
    client: &Client,
    tcp: &TcpStream,
    head: Rc<[u8]>,
    mut body: Box<ResponseBody>,
) -> Option<()> {
    let timeout = body.client_read_timeout();
    let (file, record) = body.as_sendable_file()?;
    write_all(client, tcp, &head, true, timeout).await?;
    while file.bytes_left() > 0 {
        if client.is_newly_banned() {
            body.end_for_ban();
            return None;
        }
        record.add_sent_bytes(client.deadline.run_with_timeout(timeout, file.send_to(tcp)).await?.ok()?);
    }
    Some(())
}
