//! Connects certificate orders to this node's clock, the cluster's secrets and the network.

use std::{path::PathBuf, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use gogate_telemetry::clock::wall_clock_s;
use gogate_tls::http_client::{CertificateError, FetchError, UrlClient, fetch_with_cause, url_client};
use http::{Request, Response};
use http_body_util::Full;
use tokio::sync::OnceCell;

use super::{environment::Environment, failure::CONNECTION_REMEDY, serving::Certificates};
use crate::secrets::SecretError;

/// Maximum size of a CA's response. A certificate chain takes a few KiB.
const RESPONSE_BYTES_MAX: usize = 256 << 10;
/// Timeout for the challenge responses to reach all live nodes.
const CHALLENGE_REPLICATION_TIMEOUT: Duration = Duration::from_secs(15);

/// The environment of one attempt. Each attempt reads `ca_file` again, so that a replaced file takes effect.
pub(super) struct NodeEnvironment {
    certificates: Certificates,
    ca_file: Option<PathBuf>,
    /// The clients for HTTP and for HTTPS, created on first use.
    clients: [OnceCell<UrlClient<Full<Bytes>>>; 2],
}

fn with_remedy(FetchError { message, certificate }: FetchError) -> String {
    let remedy = match certificate {
        Some(CertificateError::UnknownIssuer) => "set `ca_file` to the CA of its own certificate",
        Some(_) => "check `ca_file` and this machine's clock",
        None => CONNECTION_REMEDY,
    };
    format!("{message}; {remedy}")
}

impl NodeEnvironment {
    pub(super) fn new(certificates: &Certificates, ca_file: Option<PathBuf>) -> Self {
        Self { certificates: certificates.clone(), ca_file, clients: Default::default() }
    }
}

impl Environment for NodeEnvironment {
    fn now(&self) -> i64 {
        wall_clock_s()
    }

    fn read(&self, name: &str) -> Option<(u64, Bytes)> {
        self.certificates.secrets().get(name)
    }

    fn write<'a>(
        &'a self,
        name: &'a str,
        value: &'a [u8],
        expected: u64,
    ) -> BoxFuture<'a, Result<u64, SecretError>> {
        Box::pin(self.certificates.secrets().put(name, value, Some(expected)))
    }

    fn remove<'a>(&'a self, name: &'a str, expected: u64) -> BoxFuture<'a, Result<(), SecretError>> {
        Box::pin(self.certificates.secrets().remove(name, Some(expected)))
    }

    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, String>> {
        Box::pin(async move {
            let is_https = request.uri().scheme_str() == Some("https");
            let client = self.clients[usize::from(is_https)]
                .get_or_try_init(|| url_client(is_https, self.ca_file.clone()))
                .await
                .map_err(|error| format!("{error}; correct `ca_file`, which every node needs"))?;
            fetch_with_cause(client, request, RESPONSE_BYTES_MAX).await.map_err(with_remedy)
        })
    }

    fn nodes_behind<'a>(&'a self, certificate: &'a str, revision: u64) -> BoxFuture<'a, Vec<String>> {
        Box::pin(self.certificates.nodes_behind(certificate, revision, CHALLENGE_REPLICATION_TIMEOUT))
    }
}
