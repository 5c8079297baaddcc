//! How a connection without TLS begins between nodes that share a secret.
//!
//! Job: both ends prove that they know it, and neither shows it, before anything else is said. Whoever listens at the
//! address of a node that is down, as any user of the same machine can, learns neither the secret nor what the cluster
//! agrees on. Invariants: what is proven names whom the caller means and the address that it reached, so that nobody can
//! pass it on to a node and listen; who calls is asked again with every call, for secrets are replaced while connections
//! stay. What follows is not hidden from those between the nodes: that takes TLS. Neighbours: `stream` begins connections
//! with it, `peers` asks who calls.
//!
//! | from | bytes |
//! |---|---|
//! | the caller | [`HELLO`] |
//! | the called | 32 random ones |
//! | the caller | 32 random ones, the address that it reached, and the MAC of each of [`CLAIMS`] |
//! | the called | 0 and the MAC of [`ANSWER`]; or [`ANOTHER_SECRET`]; or [`ANOTHER_ADDRESS`] |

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

/// No HTTP/2 begins with its first byte.
const HELLO: &[u8; 16] = b"gogate proof v1\n";

/// "I know the secret", and "I mean who is told by this name".
const CLAIMS: [u8; 2] = [1, 2];
const ANSWER: u8 = 3;

const ANOTHER_SECRET: u8 = 1;
const ANOTHER_ADDRESS: u8 = 2;

const RANDOM_BYTES: usize = 32;
const MAC_BYTES: usize = 32;

/// Random bytes of both ends, the called one's first.
type Nonces = [u8; 2 * RANDOM_BYTES];

/// An address of IPv6, or one of IPv4 as it is mapped there, and the port.
type Reached = [u8; 18];

/// Why this node does not speak to another one.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unproven {
    #[error("the node at {0} has another secret: give all nodes the same `peer.secret_file`")]
    Secret(String),
    #[error("{0} is not the advertised address of the node there: use its `peer.advertise`")]
    Address(String),
}

/// Proves to whoever listens at `address` that this node knows the secret, and has it prove the same.
pub(super) async fn call(
    stream: &mut dyn Socket,
    secret: &PeerSecret,
    address: &str,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let shown = secret.shown();
    let key = key(shown.as_encoded_bytes());
    stream.write_all(HELLO).await?;
    let mut nonces: Nonces = platform::random();
    stream.read_exact(&mut nonces[..RANDOM_BYTES]).await?;
    // A build that proves nothing speaks HTTP/2 at once, and begins with its settings.
    if nonces[3] == 4 && nonces[4..9] == [0; 5] {
        return Err(io::Error::other("it cannot prove that it knows the secret").into());
    }
    let reached = bytes_of(stream.peer_addr()?);
    let mut message = [&nonces[RANDOM_BYTES..], &reached[..]].concat();
    for (claim, name) in CLAIMS.iter().zip(["", address]) {
        message.extend(hmac::sign(&key, &signed(*claim, &nonces, &reached, name)).as_ref());
    }
    stream.write_all(&message).await?;
    match stream.read_u8().await? {
        0 => {
            let mut reply = [0; MAC_BYTES];
            stream.read_exact(&mut reply).await?;
            let verified = hmac::verify(&key, &signed(ANSWER, &nonces, &reached, ""), &reply);
            verified.map_err(|_| Unproven::Secret(address.to_owned()).into())
        }
        ANOTHER_ADDRESS => Err(Unproven::Address(address.to_owned()).into()),
        _ => Err(Unproven::Secret(address.to_owned()).into()),
    }
}

/// Proves itself to a caller who begins as [`call`] does; any other may speak at once. `own` is the address that others
/// are told. Returns whether the caller proved itself.
pub(super) async fn respond(
    stream: &mut dyn Socket,
    secret: Option<&PeerSecret>,
    own: &str,
) -> io::Result<bool> {
    let mut hello = [0; HELLO.len()];
    let (first_byte, socket) = (&mut hello[..1], &mut *stream);
    let peeked = poll_fn(move |context| socket.poll_peek(context, &mut ReadBuf::new(first_byte))).await?;
    if peeked == 0 || hello[0] != HELLO[0] {
        return Ok(false);
    }
    stream.read_exact(&mut hello).await?;
    if hello != *HELLO {
        return Err(io::Error::other("it speaks another protocol"));
    }
    let mut nonces: Nonces = platform::random();
    stream.write_all(&nonces[..RANDOM_BYTES]).await?;
    stream.read_exact(&mut nonces[RANDOM_BYTES..]).await?;
    let mut reached: Reached = [0; 18];
    stream.read_exact(&mut reached).await?;
    let mut macs = [[0; MAC_BYTES]; CLAIMS.len()];
    stream.read_exact(macs.as_flattened_mut()).await?;
    let local = stream.local_addr()?;
    let says = |word: &[u8], claim: usize, name: &str| {
        let signed = signed(CLAIMS[claim], &nonces, &reached, name);
        hmac::verify(&key(word), &signed, &macs[claim]).is_ok()
    };
    let is_meant = |word: &[u8]| {
        // By another of its names; or, if its own name is meant, at the very address that it gives or through a
        // translation of addresses.
        let is_own = || own.parse().is_ok_and(|own| reached == bytes_of(own));
        reached == bytes_of(local)
            || (says(word, 1, own) && (is_own() || !is_neighbours(&reached, local.port())))
    };
    let (verdict, problem) = match secret.and_then(|secret| secret.find(|word| says(word, 0, ""))) {
        Some(word) if is_meant(word.as_encoded_bytes()) => {
            let proof = hmac::sign(&key(word.as_encoded_bytes()), &signed(ANSWER, &nonces, &reached, ""));
            return stream.write_all(&[&[0], proof.as_ref()].concat()).await.map(|()| true);
        }
        Some(_) => {
            (ANOTHER_ADDRESS, "it expects another node here: configure it with this node's `peer.advertise`")
        }
        None => (ANOTHER_SECRET, "it has another secret: give all nodes the same `peer.secret_file`"),
    };
    stream.write_u8(verdict).await?;
    Err(io::Error::other(problem))
}

fn key(word: &[u8]) -> Key {
    Key::new(HMAC_SHA256, word)
}

fn bytes_of(address: SocketAddr) -> Reached {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    let mut bytes = [0; 18];
    bytes[..16].copy_from_slice(&ip.octets());
    bytes[16..].copy_from_slice(&address.port().to_be_bytes());
    bytes
}

/// Whether it is this port at another address of this machine: somebody else listens there, and passed the call on.
fn is_neighbours(reached: &Reached, port: u16) -> bool {
    let mut ip = [0; 16];
    ip.copy_from_slice(&reached[..16]);
    reached[16..] == port.to_be_bytes() && platform::is_local_address(Ipv6Addr::from(ip).to_canonical())
}

fn signed(claim: u8, nonces: &Nonces, reached: &Reached, name: &str) -> Vec<u8> {
    [&[claim], &nonces[..], &reached[..], name.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    struct Ends {
        caller: &'static str,
        called: Option<&'static str>,
        /// By which the called one is told, if not by the address that is called.
        told: Option<&'static str>,
    }

    /// What the caller is told, and whether the called one lets it go on.
    async fn meet(ends: Ends) -> (Result<(), String>, bool) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let called = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let secret = ends.called.map(|lines| PeerSecret::new(lines).unwrap());
            respond(&mut stream, secret.as_ref(), ends.told.unwrap_or(&address)).await.is_ok()
        };
        let caller = async {
            let mut stream = TcpStream::connect(&address).await.unwrap();
            let secret = PeerSecret::new(ends.caller).unwrap();
            call(&mut stream, &secret, &address).await.map_err(|error| error.to_string())
        };
        tokio::join!(caller, called)
    }

    #[tokio::test]
    async fn who_shares_a_secret_is_let_in_and_nobody_else() {
        for (caller, called, good) in [
            ("old", Some("old"), true),
            ("old\nnew", Some("new\nold"), true),
            ("new\nold", Some("old"), false),
            ("guess", Some("old"), false),
            ("old", None, false),
        ] {
            let (told, let_in) = meet(Ends { caller, called, told: None }).await;
            assert_eq!((told.is_ok(), let_in), (good, good), "{caller:?} {called:?}: {told:?}");
            assert!(good || told.unwrap_err().contains("another secret"));
        }
        // Called by another of its names, which leads to the same address.
        assert_eq!(
            meet(Ends { caller: "s", called: Some("s"), told: Some("n1:7170") }).await,
            (Ok(()), true)
        );
    }

    /// Somebody listens at `relay` and passes on what comes to a node: what its caller and the node make of it.
    async fn relayed(
        node: &TcpListener,
        relay: &str,
        called: &str,
        told: &str,
    ) -> (Result<(), String>, Result<(), String>) {
        let relay = TcpListener::bind(relay).await.unwrap();
        let secret = PeerSecret::new("s").unwrap();
        let own = async {
            let (mut stream, _) = node.accept().await.unwrap();
            respond(&mut stream, Some(&secret), told).await.map(drop).map_err(|error| error.to_string())
        };
        let between = async {
            let (mut caller, _) = relay.accept().await.unwrap();
            let mut called = TcpStream::connect(node.local_addr().unwrap()).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut caller, &mut called).await;
        };
        let caller = async {
            let mut stream = TcpStream::connect(relay.local_addr().unwrap()).await.unwrap();
            call(&mut stream, &secret, called).await.map_err(|error| error.to_string())
        };
        let (own, (), caller) = tokio::join!(own, between, caller);
        (caller, own)
    }

    #[tokio::test]
    async fn a_proof_that_is_passed_on_is_refused_unless_the_node_is_told_by_that_address() {
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let own = node.local_addr().unwrap().to_string();
        let neighbour = format!("127.0.0.2:{}", node.local_addr().unwrap().port());
        // Of a caller who means another node; from another address of this machine that the node's name leads to as well.
        for (called, told) in [(neighbour.as_str(), own.as_str()), ("n1:7170", "n1:7170")] {
            let (caller, own) = relayed(&node, &neighbour, called, told).await;
            assert!(own.unwrap_err().contains("another node"));
            assert!(caller.unwrap_err().contains("not the advertised address"));
        }
        // A relay that its owner has put before it.
        assert_eq!(relayed(&node, &neighbour, &neighbour, &neighbour).await, (Ok(()), Ok(())));
    }

    #[tokio::test]
    async fn whoever_speaks_at_once_is_not_kept_from_it() {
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
