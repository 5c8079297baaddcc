//! TLS session tickets that every node of the cluster accepts.
//!
//! A ticket is valid for [`LIFETIME`], and only at a listener with the same name and client authentication
//! settings. Without cluster keys, sessions resume only on the issuing node.
//!
//! A ticket consists of the key id and a random salt, followed by the encrypted issue time and session.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use arc_swap::ArcSwapOption;
use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest::{self, Digest, SHA256},
    hmac,
};
use gogate_telemetry::clock::wall_clock;
use tokio_rustls::rustls::{ServerConfig, server::ProducesTickets};
use x509_parser::prelude::{FromDer, X509Certificate};

/// How long a TLS session ticket is valid.
pub const LIFETIME: Duration = Duration::from_secs(6 * 3600);

const KEY_ID_BYTES: usize = 8;
const SALT_BYTES: usize = 16;

/// The cluster-wide keys for TLS session tickets.
pub struct TicketKeys(
    /// The keys with their ids. The first key encrypts new tickets.
    Vec<([u8; KEY_ID_BYTES], hmac::Key)>,
);

/// The node's current ticket keys, shared by its listeners.
pub(crate) type SharedTicketKeys = Arc<ArcSwapOption<TicketKeys>>;

/// The listener's name and the node's ticket keys, which are set when the listener opens.
pub(super) type TicketScope = Arc<OnceLock<(Arc<str>, SharedTicketKeys)>>;

/// Encrypts and decrypts the tickets of one listener. It is recreated when the client CAs change.
#[derive(Debug)]
pub(super) struct ClusterTicketer {
    scope: TicketScope,
    /// A hash of the client CAs and of whether a certificate is required.
    client_auth: Digest,
    asks_for_certificates: bool,
    local: Arc<dyn ProducesTickets>,
}

impl TicketKeys {
    /// Creates a key set that encrypts with `current`, and decrypts with `current` or any of `others`.
    #[must_use]
    pub fn new(current: &[u8; 32], others: &[[u8; 32]]) -> Self {
        let with_id = |secret: &[u8; 32]| {
            let (key, mut id) = (hmac::Key::new(hmac::HMAC_SHA256, secret), [0; KEY_ID_BYTES]);
            id.copy_from_slice(&hmac::sign(&key, b"id").as_ref()[..KEY_ID_BYTES]);
            (id, key)
        };
        Self([current].into_iter().chain(others).map(with_id).collect())
    }
}

impl fmt::Debug for TicketKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("TicketKeys(…)")
    }
}

impl ClusterTicketer {
    /// Installs the cluster-wide ticketer in `config`. `clients` holds the client CAs and whether a
    /// certificate is required.
    pub(super) fn install_ticketer(
        config: Arc<ServerConfig>,
        scope: &TicketScope,
        clients: Option<(&str, bool)>,
    ) -> Arc<ServerConfig> {
        let client_auth =
            clients.map_or_else(String::new, |(cas, is_required)| format!("{is_required} {cas}"));
        let client_auth = digest::digest(&SHA256, client_auth.as_bytes());
        let mut config = Arc::unwrap_or_clone(config);
        config.ticketer = Arc::new(Self {
            scope: Arc::clone(scope),
            client_auth,
            asks_for_certificates: clients.is_some(),
            local: config.ticketer,
        });
        Arc::new(config)
    }

    /// Derives a separate key for each ticket, so that AES-GCM's usage limit per key is never reached.
    fn derive_ticket_cipher(
        &self,
        key: &hmac::Key,
        salt: &[u8; SALT_BYTES],
        listener: &str,
    ) -> Option<(LessSafeKey, Nonce)> {
        let mut derived = hmac::Context::with_key(key);
        for part in [salt, self.client_auth.as_ref(), listener.as_bytes()] {
            derived.update(part);
        }
        let key = UnboundKey::new(&AES_256_GCM, derived.sign().as_ref()).ok()?;
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN])))
    }

    fn encrypt_ticket(&self, session: &[u8], now_s: u64) -> Option<Vec<u8>> {
        let (listener, keys) = self.scope.get()?;
        let keys = keys.load();
        let (id, key) = keys.as_ref()?.0.first()?;
        let salt: [u8; SALT_BYTES] = rand::random();
        let (cipher, nonce) = self.derive_ticket_cipher(key, &salt, listener)?;
        let mut ticket =
            Vec::with_capacity(KEY_ID_BYTES + SALT_BYTES + 8 + session.len() + AES_256_GCM.tag_len());
        for part in [&id[..], &salt, &now_s.to_be_bytes(), session] {
            ticket.extend_from_slice(part);
        }
        let tag =
            cipher.seal_in_place_separate_tag(nonce, Aad::empty(), &mut ticket[KEY_ID_BYTES + SALT_BYTES..]);
        ticket.extend_from_slice(tag.ok()?.as_ref());
        Some(ticket)
    }

    fn decrypt_ticket(&self, ticket: &[u8], now_s: u64) -> Option<Vec<u8>> {
        let (listener, keys) = self.scope.get()?;
        let (id, rest) = ticket.split_first_chunk::<KEY_ID_BYTES>()?;
        let (salt, sealed) = rest.split_first_chunk::<SALT_BYTES>()?;
        let keys = keys.load();
        let (_, key) = keys.as_ref()?.0.iter().find(|(known, _)| known == id)?;
        let (cipher, nonce) = self.derive_ticket_cipher(key, salt, listener)?;
        let mut bytes = sealed.to_vec();
        let (issued_s, session) =
            cipher.open_in_place(nonce, Aad::empty(), &mut bytes).ok()?.split_first_chunk()?;
        // Use the absolute difference, because the issuing node's clock may be ahead.
        (now_s.abs_diff(u64::from_be_bytes(*issued_s)) <= LIFETIME.as_secs()).then(|| session.to_vec())
    }
}

impl ProducesTickets for ClusterTicketer {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        u32::try_from(LIFETIME.as_secs()).unwrap_or(u32::MAX)
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        self.encrypt_ticket(session, unix_time_seconds()).or_else(|| self.local.encrypt(session))
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let session = self.decrypt_ticket(ticket, unix_time_seconds()).or_else(|| self.local.decrypt(ticket));
        session.filter(|session| !(self.asks_for_certificates && has_expired_certificate(session)))
    }
}

/// Returns whether the session's client certificate has expired. Resumption issues a new ticket without
/// verification, so a client could otherwise outlast its certificate indefinitely. The session format is
/// private to rustls, so this scans for the first certificate, which is the client's.
fn has_expired_certificate(session: &[u8]) -> bool {
    /// The first byte of every DER certificate.
    const DER_SEQUENCE: u8 = 0x30;
    let mut starts = memchr::memchr_iter(DER_SEQUENCE, session);
    let first = starts.find_map(|start| X509Certificate::from_der(&session[start..]).ok());
    first.is_some_and(|(_, certificate)| !certificate.validity().is_valid())
}

fn unix_time_seconds() -> u64 {
    wall_clock().as_secs()
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::crypto::aws_lc_rs::Ticketer;

    use super::*;

    fn ticketer_with_keys(current: u8, others: &[u8]) -> ClusterTicketer {
        let others: Vec<_> = others.iter().map(|other| [*other; 32]).collect();
        let keys = ArcSwapOption::from_pointee(TicketKeys::new(&[current; 32], &others));
        let scope = Arc::new(OnceLock::from(("web".into(), Arc::new(keys))));
        ClusterTicketer {
            scope,
            client_auth: digest::digest(&SHA256, b""),
            asks_for_certificates: false,
            local: Ticketer::new().unwrap(),
        }
    }

    #[test]
    fn a_ticket_decrypts_until_it_expires_or_its_key_is_removed() {
        let (issued, last) = (1_000_000, 1_000_000 + LIFETIME.as_secs());
        let ticket = ticketer_with_keys(1, &[]).encrypt_ticket(b"session", issued).unwrap();
        assert_eq!(ticketer_with_keys(2, &[3, 1]).decrypt_ticket(&ticket, last).unwrap(), b"session");
        assert_eq!(ticketer_with_keys(2, &[3, 1]).decrypt_ticket(&ticket, last + 1), None);
        assert_eq!(ticketer_with_keys(2, &[3]).decrypt_ticket(&ticket, issued), None);
    }

    #[test]
    fn a_modified_or_truncated_ticket_is_rejected() {
        let tickets = ticketer_with_keys(1, &[]);
        let ticket = tickets.encrypt(b"session").unwrap();
        assert!(tickets.decrypt(&ticket).is_some());
        for at in 0..ticket.len() {
            let mut changed = ticket.clone();
            changed[at] ^= 1;
            assert!(tickets.decrypt(&changed).is_none() && tickets.decrypt(&ticket[..at]).is_none());
        }
    }
}
