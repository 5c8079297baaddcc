//! Selects the TLS configuration of a QUIC connection by SNI.
//!
//! quinn starts a TLS session before it has decrypted the ClientHello. The session in this module therefore buffers
//! the ClientHello, and then starts the real session with the configuration of the server name.

use std::{any::Any, mem, sync::Arc};

use gogate_http::{
    framing::client_hello::{self, ClientHelloResult},
    head::headers::TlsSelection,
};
use quinn_proto::{
    Connection, ConnectionId, Side, TransportError, TransportErrorCode,
    crypto::{
        ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey, ServerConfig, Session,
        UnsupportedVersion, rustls::QuicServerConfig,
    },
    transport_parameters::TransportParameters,
};
use tokio_rustls::rustls::{self, AlertDescription};

use crate::routing::listener::{CompiledListener, Destination};

struct SniConfig {
    default: Arc<QuicServerConfig>,
    listener: Arc<CompiledListener>,
}

struct SniSession {
    /// The selected session. Until the ClientHello is complete, this is a placeholder that has received nothing.
    session: Box<dyn Session>,
    /// The listener's settings, which are released once the session is selected.
    listener: Option<Arc<CompiledListener>>,
    /// The incomplete ClientHello, whose size the parser limits.
    hello: Vec<u8>,
    version: u32,
    parameters: TransportParameters,
    selection: TlsSelection,
}

/// Adapts a listener's TLS configuration to HTTP/3.
pub(super) fn quic_config(tls: &rustls::ServerConfig) -> Option<Arc<QuicServerConfig>> {
    let mut tls = tls.clone();
    // 0-RTT stays off, because an attacker can replay early data.
    (tls.alpn_protocols, tls.max_early_data_size) = (vec![b"h3".to_vec()], 0);
    QuicServerConfig::try_from(tls).ok().map(Arc::new)
}

/// Extends the listener's `default` configuration with those of its server names.
pub(super) fn select_by_sni(
    default: Arc<QuicServerConfig>,
    listener: &Arc<CompiledListener>,
) -> Arc<dyn ServerConfig> {
    if listener.selects_by_sni {
        Arc::new(SniConfig { default, listener: Arc::clone(listener) })
    } else {
        default
    }
}

/// Returns the settings that the SNI of a connection selected.
pub(super) fn selection(connection: &Connection) -> TlsSelection {
    let selection = connection.crypto_session().handshake_data().and_then(|data| data.downcast().ok());
    selection.map_or_else(TlsSelection::default, |selection| *selection)
}

impl ServerConfig for SniConfig {
    fn initial_keys(&self, version: u32, id: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        self.default.initial_keys(version, id)
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.default.retry_tag(version, id, packet)
    }

    fn start_session(self: Arc<Self>, version: u32, parameters: &TransportParameters) -> Box<dyn Session> {
        Box::new(SniSession {
            session: Arc::clone(&self.default).start_session(version, parameters),
            listener: Some(Arc::clone(&self.listener)),
            hello: Vec::new(),
            version,
            parameters: *parameters,
            selection: TlsSelection::default(),
        })
    }
}

fn alert(description: AlertDescription, reason: &str) -> TransportError {
    TransportError {
        code: TransportErrorCode::crypto(description.into()),
        frame: None,
        reason: reason.to_owned(),
    }
}

impl Session for SniSession {
    fn read_handshake(&mut self, bytes: &[u8]) -> Result<bool, TransportError> {
        let Some(listener) = &self.listener else { return self.session.read_handshake(bytes) };
        self.hello.extend_from_slice(bytes);
        let server_name = match client_hello::read_message(&self.hello) {
            ClientHelloResult::More(_) => return Ok(false),
            ClientHelloResult::NotTls => {
                return Err(alert(AlertDescription::DecodeError, "invalid ClientHello"));
            }
            ClientHelloResult::Name(name) => name,
        };
        let refusal = || alert(AlertDescription::UnrecognisedName, "this name is not served over HTTP/3");
        let (Some(tls), Destination::Routes) = listener.select(server_name.as_deref()) else {
            return Err(refusal());
        };
        self.session =
            quic_config(&tls.config()).ok_or_else(refusal)?.start_session(self.version, &self.parameters);
        self.selection =
            TlsSelection { server_name, client_verification: tls.client_verification().cloned() };
        self.listener = None;
        self.session.read_handshake(&mem::take(&mut self.hello))
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.listener.is_none().then(|| Box::new(self.selection.clone()) as Box<dyn Any>)
    }

    fn initial_keys(&self, id: &ConnectionId, side: Side) -> Keys {
        self.session.initial_keys(id, side)
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.session.peer_identity()
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        self.session.early_crypto()
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.session.early_data_accepted()
    }

    fn is_handshaking(&self) -> bool {
        self.session.is_handshaking()
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        self.session.transport_parameters()
    }

    fn write_handshake(&mut self, buffer: &mut Vec<u8>) -> Option<Keys> {
        self.session.write_handshake(buffer)
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        self.session.next_1rtt_keys()
    }

    fn is_valid_retry(&self, id: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.session.is_valid_retry(id, header, payload)
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        self.session.export_keying_material(output, label, context)
    }
}
