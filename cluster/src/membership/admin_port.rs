//! Detects that an operator gave a node's admin port (7070 by default) instead of its peer port (7170).

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use crate::{node::Node, platform};

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const RESPONSE_BYTES_MAX: u64 = 1024;

/// Returns an error message with the correct peer address if `address` is an admin port.
pub(crate) async fn wrong_port_message(node: &Node, address: &str) -> Option<String> {
    if !timeout(PROBE_TIMEOUT, is_admin_port(address)).await.is_ok_and(|found| found.unwrap_or(false)) {
        return None;
    }
    let nodes = node.group.core.state_watcher().membership().nodes.clone();
    Some(match nodes.iter().find(|(_, record)| record.admin == address) {
        Some((id, record)) => {
            format!(
                "{address} is the admin port of node {id} (`{}`): use its peer port, {}",
                record.name, record.peer
            )
        }
        None => {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            format!(
                "{address} is an admin port: use the node's peer port, {host}:7170 unless its node file sets `peer.listen`"
            )
        }
    })
}

/// Detects an admin port by requesting `/livez`, which needs no credentials.
async fn is_admin_port(address: &str) -> io::Result<bool> {
    let mut stream = platform::connect(address, PROBE_TIMEOUT).await?;
    stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await?;
    Ok(response.starts_with(b"HTTP/1.") && response.ends_with(b"\r\n\r\nok\n"))
}
