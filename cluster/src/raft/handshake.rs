//! The challenge-response handshake for peer connections that use a shared secret without TLS.
//!
//! Both sides prove that they know the secret without revealing it. A process that takes over the port of a
//! stopped node therefore learns neither the secret nor any cluster data. The MACs cover the intended name
//! and the socket address that the client connected to, which prevents relaying the handshake to another
//! node.
//!
//! Each later call is authenticated again, because secrets can be rotated while a connection is open. The
//! traffic is not encrypted, which would require TLS.
//!
//! | sender | bytes |
//! |---|---|
//! | client | [`HANDSHAKE_PREFACE`] |
//! | server | a 32-byte nonce |
//! | client | a 32-byte nonce, the address that it connected to, and a MAC for each of [`CLIENT_MAC_TAGS`] |
//! | server | 0 and the MAC for [`SERVER_MAC_TAG`], or [`STATUS_WRONG_SECRET`], or [`STATUS_WRONG_ADDRESS`] |

use std::{
    future::poll_fn,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use aws_lc_rs::hmac::{self, HMAC_SHA256, Key};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadBuf};

use crate::{
    platform::{self, Socket},
    secret::PeerSecret,
};

/// The handshake's preface. Its first byte distinguishes it from the HTTP/2 preface.
const HANDSHAKE_PREFACE: &[u8; 16] = b"gogate proof v1\n";

/// The domain separation tags of the client's two MACs. The first MAC proves knowledge of the secret, and the
/// second also covers the host name that the client connected to.
const CLIENT_MAC_TAGS: [u8; 2] = [1, 2];
const SERVER_MAC_TAG: u8 = 3;

const STATUS_WRONG_SECRET: u8 = 1;
const STATUS_WRONG_ADDRESS: u8 = 2;

const NONCE_BYTES: usize = 32;
const MAC_BYTES: usize = 32;

/// The server's nonce followed by the client's nonce.
type Nonces = [u8; 2 * NONCE_BYTES];

/// A socket address, encoded as an IPv6 or IPv4-mapped address followed by the port.
type EncodedAddress = [u8; 18];

/// An authentication failure in the client's side of the handshake.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("the node at {0} has another secret: give all nodes the same `peer.secret_file`")]
    Secret(String),
    #[error("{0} is not the advertised address of the node there: use its `peer.advertise`")]
    Address(String),
}

/// Runs the client's side of the handshake with the node at `address`.
pub(super) async fn initiate(
    stream: &mut dyn Socket,
    secret: &PeerSecret,
    address: &str,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let primary = secret.primary();
    let key = hmac_key(primary.as_encoded_bytes());
    stream.write_all(HANDSHAKE_PREFACE).await?;
    let mut nonces: Nonces = platform::random();
    stream.read_exact(&mut nonces[..NONCE_BYTES]).await?;
    // An old build without the handshake replies with an HTTP/2 SETTINGS frame instead of a nonce.
    if nonces[3] == 4 && nonces[4..9] == [0; 5] {
        return Err(io::Error::other("the peer does not support the shared-secret handshake").into());
    }
    let reached = encode_address(stream.peer_addr()?);
    let mut message = [&nonces[NONCE_BYTES..], &reached[..]].concat();
    for (claim, name) in CLIENT_MAC_TAGS.iter().zip(["", address]) {
        message.extend(hmac::sign(&key, &mac_input(*claim, &nonces, &reached, name)).as_ref());
    }
    stream.write_all(&message).await?;
    match stream.read_u8().await? {
        0 => {
            let mut reply = [0; MAC_BYTES];
            stream.read_exact(&mut reply).await?;
            let verified = hmac::verify(&key, &mac_input(SERVER_MAC_TAG, &nonces, &reached, ""), &reply);
            verified.map_err(|_| HandshakeError::Secret(address.to_owned()).into())
        }
        STATUS_WRONG_ADDRESS => Err(HandshakeError::Address(address.to_owned()).into()),
        _ => Err(HandshakeError::Secret(address.to_owned()).into()),
    }
}

/// Runs the server's side of the handshake. `own` is this node's advertised address. Returns false, without
/// consuming any bytes, if the client does not start a handshake.
pub(super) async fn respond(
    stream: &mut dyn Socket,
    secret: Option<&PeerSecret>,
    own: &str,
) -> io::Result<bool> {
    let mut hello = [0; HANDSHAKE_PREFACE.len()];
    let (first_byte, socket) = (&mut hello[..1], &mut *stream);
    let peeked = poll_fn(move |context| socket.poll_peek(context, &mut ReadBuf::new(first_byte))).await?;
    if peeked == 0 || hello[0] != HANDSHAKE_PREFACE[0] {
        return Ok(false);
    }
    stream.read_exact(&mut hello).await?;
    if hello != *HANDSHAKE_PREFACE {
        return Err(io::Error::other("the client uses an unknown protocol"));
    }
    let mut nonces: Nonces = platform::random();
    stream.write_all(&nonces[..NONCE_BYTES]).await?;
    stream.read_exact(&mut nonces[NONCE_BYTES..]).await?;
    let mut reached: EncodedAddress = [0; 18];
    stream.read_exact(&mut reached).await?;
    let mut macs = [[0; MAC_BYTES]; CLIENT_MAC_TAGS.len()];
    stream.read_exact(macs.as_flattened_mut()).await?;
    let local = stream.local_addr()?;
    let verifies = |candidate: &[u8], claim: usize, name: &str| {
        let mac_input = mac_input(CLIENT_MAC_TAGS[claim], &nonces, &reached, name);
        hmac::verify(&hmac_key(candidate), &mac_input, &macs[claim]).is_ok()
    };
    let is_intended_target = |candidate: &[u8]| {
        // Check that the handshake was not relayed from another node's address. The client must have
        // connected directly to this socket, or have used this node's advertised name. With that name, a
        // different address is allowed for NAT, unless it is an unadvertised address of this machine.
        let is_own = || own.parse().is_ok_and(|own| reached == encode_address(own));
        reached == encode_address(local)
            || (verifies(candidate, 1, own) && (is_own() || !is_local_relay(&reached, local.port())))
    };
    let (verdict, problem) = match secret
        .and_then(|secret| secret.find(|candidate| verifies(candidate, 0, "")))
    {
        Some(candidate) if is_intended_target(candidate.as_encoded_bytes()) => {
            let proof = hmac::sign(
                &hmac_key(candidate.as_encoded_bytes()),
                &mac_input(SERVER_MAC_TAG, &nonces, &reached, ""),
            );
            return stream.write_all(&[&[0], proof.as_ref()].concat()).await.map(|()| true);
        }
        Some(_) => (
            STATUS_WRONG_ADDRESS,
            "it expects another node here: configure it with this node's `peer.advertise`",
        ),
        None => (STATUS_WRONG_SECRET, "it has another secret: give all nodes the same `peer.secret_file`"),
    };
    stream.write_u8(verdict).await?;
    Err(io::Error::other(problem))
}

fn hmac_key(candidate: &[u8]) -> Key {
    Key::new(HMAC_SHA256, candidate)
}

fn encode_address(address: SocketAddr) -> EncodedAddress {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    let mut bytes = [0; 18];
    bytes[..16].copy_from_slice(&ip.octets());
    bytes[16..].copy_from_slice(&address.port().to_be_bytes());
    bytes
}

/// Returns whether `reached`, the address that the client connected to, is a local IP address with this
/// node's `port`. If this node does not listen there, another local process has relayed the connection.
fn is_local_relay(reached: &EncodedAddress, port: u16) -> bool {
    let mut ip = [0; 16];
    ip.copy_from_slice(&reached[..16]);
    reached[16..] == port.to_be_bytes() && platform::is_local_address(Ipv6Addr::from(ip).to_canonical())
}

fn mac_input(claim: u8, nonces: &Nonces, reached: &EncodedAddress, name: &str) -> Vec<u8> {
    [&[claim], &nonces[..], &reached[..], name.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    struct HandshakeTestSetup {
        caller: &'static str,
        called: Option<&'static str>,
        /// The server's advertised address, if it differs from the address that the client dials.
        advertised: Option<&'static str>,
    }

    /// Runs one handshake. Returns the client's result and whether the server accepted the client.
    async fn run_handshake(case: HandshakeTestSetup) -> (Result<(), String>, bool) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let called = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let secret = case.called.map(|lines| PeerSecret::new(lines).unwrap());
            respond(&mut stream, secret.as_ref(), case.advertised.unwrap_or(&address)).await.is_ok()
        };
        let caller = async {
            let mut stream = TcpStream::connect(&address).await.unwrap();
            let secret = PeerSecret::new(case.caller).unwrap();
            initiate(&mut stream, &secret, &address).await.map_err(|error| error.to_string())
        };
        tokio::join!(caller, called)
    }

    #[tokio::test]
    async fn the_handshake_succeeds_only_if_the_server_knows_the_clients_secret() {
        for (caller, called, good) in [
            ("old", Some("old"), true),
            ("old\nnew", Some("new\nold"), true),
            ("new\nold", Some("old"), false),
            ("guess", Some("old"), false),
            ("old", None, false),
        ] {
            let (result, accepted) =
                run_handshake(HandshakeTestSetup { caller, called, advertised: None }).await;
            assert_eq!((result.is_ok(), accepted), (good, good), "{caller:?} {called:?}: {result:?}");
            assert!(good || result.unwrap_err().contains("another secret"));
        }
        // The client may dial another name than the advertised one, if it reaches the server's socket
        // directly.
        assert_eq!(
            run_handshake(HandshakeTestSetup { caller: "s", called: Some("s"), advertised: Some("n1:7170") })
                .await,
            (Ok(()), true)
        );
    }

    /// Runs a handshake through a TCP relay that listens at `relay`. Returns the results of the client and
    /// the server.
    async fn run_relayed_handshake(
        node: &TcpListener,
        relay: &str,
        called: &str,
        advertised: &str,
    ) -> (Result<(), String>, Result<(), String>) {
        let relay = TcpListener::bind(relay).await.unwrap();
        let secret = PeerSecret::new("s").unwrap();
        let own = async {
            let (mut stream, _) = node.accept().await.unwrap();
            respond(&mut stream, Some(&secret), advertised).await.map(drop).map_err(|error| error.to_string())
        };
        let between = async {
            let (mut caller, _) = relay.accept().await.unwrap();
            let mut called = TcpStream::connect(node.local_addr().unwrap()).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut caller, &mut called).await;
        };
        let caller = async {
            let mut stream = TcpStream::connect(relay.local_addr().unwrap()).await.unwrap();
            initiate(&mut stream, &secret, called).await.map_err(|error| error.to_string())
        };
        let (own, (), caller) = tokio::join!(own, between, caller);
        (caller, own)
    }

    #[tokio::test]
    async fn a_relayed_handshake_is_refused_unless_the_relay_is_the_advertised_address() {
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let own = node.local_addr().unwrap().to_string();
        let neighbour = format!("127.0.0.2:{}", node.local_addr().unwrap().port());
        // A relayed handshake must fail in both cases: the client intended to reach the relay's address, or
        // the server's host name resolved to the relay.
        for (called, advertised) in [(neighbour.as_str(), own.as_str()), ("n1:7170", "n1:7170")] {
            let (caller, own) = run_relayed_handshake(&node, &neighbour, called, advertised).await;
            assert!(own.unwrap_err().contains("another node"));
            assert!(caller.unwrap_err().contains("not the advertised address"));
        }
        // A relay is accepted if the server advertises the relay's address.
        assert_eq!(run_relayed_handshake(&node, &neighbour, &neighbour, &neighbour).await, (Ok(()), Ok(())));
    }

    #[tokio::test]
    async fn a_client_without_a_handshake_is_passed_through_unread() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(b"PRI").await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        let secret = PeerSecret::new("s").unwrap();
        assert!(!respond(&mut stream, Some(&secret), "n1:7170").await.unwrap());
        let mut first = [0; 3];
        stream.read_exact(&mut first).await.unwrap();
        assert_eq!(&first, b"PRI");
    }
}
