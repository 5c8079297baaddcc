//! Tests that a TLS stream delivers a client's data however its reads divide the records.

use std::{future::poll_fn, io::Write, os::fd::OwnedFd, os::unix::net::UnixStream, sync::Arc, thread};

use bytes::BufMut;
use gogate_http::{
    net::{io::Io, tls::TlsStream},
    worker::buffers::ByteSource,
};
use tokio::{
    net::TcpStream,
    sync::{Semaphore, oneshot},
};
use tokio_rustls::rustls::{
    ClientConnection, ServerConfig, ServerConnection, crypto::aws_lc_rs, pki_types::PrivateKeyDer,
};

/// The plaintext lengths of the records. Together they fit into the buffer of a Unix socket.
const RECORDS: [usize; 6] = [16_384, 11_000, 16_384, 9, 16_384, 16_384];

fn server_config() -> Arc<ServerConfig> {
    let certified = rcgen::generate_simple_self_signed(["app".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    Arc::new(builder.with_single_cert(vec![certified.cert.der().clone()], key).unwrap())
}

/// Returns the server's end of a connection in whose socket all `RECORDS` are waiting, and the client's end.
async fn connection_with_records(config: &Arc<ServerConfig>) -> (Io, UnixStream) {
    let (own, mut socket) = UnixStream::pair().unwrap();
    own.set_nonblocking(true).unwrap();
    let tcp = TcpStream::from_std(OwnedFd::from(own).into()).unwrap();
    let server = TlsStream::new(tcp, ServerConnection::new(Arc::clone(config)).unwrap().into());
    let (handshake_done, may_send) = oneshot::channel();
    let client = thread::spawn(move || {
        let config = gogate_tls::for_service(false, None, None, &[]).unwrap();
        let mut client = ClientConnection::new(config, "app".try_into().unwrap()).unwrap();
        client.complete_io(&mut socket).unwrap();
        may_send.blocking_recv().unwrap();
        for length in RECORDS {
            client.writer().write_all(&vec![7; length]).unwrap();
            while client.wants_write() {
                client.write_tls(&mut socket).unwrap();
            }
        }
        socket
    });
    server.handshake(&Semaphore::new(1)).await.unwrap();
    handshake_done.send(()).unwrap();
    (Io::Tls(Box::new(server)), client.join().unwrap())
}

#[tokio::test]
async fn an_upload_is_not_mistaken_for_handshake_messages_when_it_fills_the_read_buffer() {
    let (config, total) = (server_config(), RECORDS.iter().sum::<usize>());
    for read_bytes_max in (1000..=33_000).step_by(1000) {
        let ((server, _client), mut received) = (connection_with_records(&config).await, Vec::new());
        while received.len() < total {
            let read = poll_fn(|cx| server.poll_read(cx, &mut (&mut received).limit(read_bytes_max))).await;
            assert!(matches!(read, Ok(1..)), "reads of {read_bytes_max} bytes: {read:?}");
        }
        assert!(received == vec![7; total], "reads of {read_bytes_max} bytes");
    }
}
