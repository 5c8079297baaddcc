//! A full TLS handshake, to see which certificate a proxy shows and whether it has the key for it.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};

use crate::history::{Outcome, Seen, content_hash};

/// In the name of the cluster's own CA, and so in what it has issued.
const ISSUER: &[u8] = b"gogate internal CA";

/// Verifies the name and the key, and neither issuer nor time: a node's clock may be wrong.
#[derive(Debug)]
struct AnyIssuer(WebPkiSupportedAlgorithms);

pub(super) fn shake_hands(address: SocketAddr, host: &str, patience: Duration) -> Outcome {
    let error = match shown(address, host, patience) {
        Ok(seen) => return Outcome::Ok { seen },
        Err(error) => error,
    };
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(refusal) => Outcome::Ok { seen: Seen::BadHandshake { reason: refusal.to_string() } },
        None => Outcome::Fail { status: None, reason: error.to_string() },
    }
}

fn shown(address: SocketAddr, host: &str, patience: Duration) -> io::Result<Seen> {
    let verifier = AnyIssuer(aws_lc_rs::default_provider().signature_verification_algorithms);
    // New settings have no session to resume.
    let config = ClientConfig::builder().dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let name = ServerName::try_from(host.to_owned()).expect("it is a name");
    let mut tls =
        ClientConnection::new(Arc::new(config.with_no_client_auth()), name).expect("the defaults fit");
    let mut stream = TcpStream::connect_timeout(&address, patience)?;
    stream.set_read_timeout(Some(patience))?;
    stream.set_write_timeout(Some(patience))?;
    while tls.is_handshaking() {
        tls.complete_io(&mut stream)?;
    }
    let own = tls.peer_certificates().and_then(<[_]>::first).expect("it was verified");
    let hex: String = own.iter().map(|byte| format!("{byte:02x}")).collect();
    let is_issued = own.windows(ISSUER.len()).any(|bytes| bytes == ISSUER);
    Ok(Seen::Certificate { fingerprint: content_hash([&*hex]), is_issued })
}

impl ServerCertVerifier for AnyIssuer {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_server_name(&ParsedCertificate::try_from(own)?, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, own, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, own, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::{net::TcpListener, thread};

    use rustls::{
        ServerConfig, ServerConnection,
        pki_types::PrivatePkcs8KeyDer,
        sign::{CertifiedKey, SingleCertAndKey},
    };

    use super::*;

    #[test]
    fn a_key_or_a_name_that_does_not_match_is_seen() {
        let make = || rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let (own, other) = (make(), make());
        for (key, host, is_good) in
            [(&own, "a.test", true), (&other, "a.test", false), (&own, "b.test", false)]
        {
            let key = PrivatePkcs8KeyDer::from(key.signing_key.serialize_der()).into();
            let key = aws_lc_rs::sign::any_supported_type(&key).unwrap();
            let shown = SingleCertAndKey::from(CertifiedKey::new(vec![own.cert.der().clone()], key));
            let config = ServerConfig::builder().with_no_client_auth().with_cert_resolver(Arc::new(shown));
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            thread::spawn(move || {
                ServerConnection::new(Arc::new(config)).unwrap().complete_io(&mut listener.accept()?.0)
            });
            match shake_hands(address, host, Duration::from_secs(60)) {
                Outcome::Ok { seen: Seen::Certificate { is_issued: false, .. } } if is_good => {}
                Outcome::Ok { seen: Seen::BadHandshake { .. } } if !is_good => {}
                other => panic!("{host}, {is_good}: {other:?}"),
            }
        }
    }
}
