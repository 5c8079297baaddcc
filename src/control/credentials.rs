//! Reloads the files with tokens, TLS certificates and secrets when they change, and on SIGHUP.
//!
//! If a file is invalid, the error is logged and the previous credentials stay in use. No message quotes a
//! file's content.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwap;
use gogate_cluster::{PeerSecret, PeerTls, certificate_is_for};
use tokio::signal::unix::Signal;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};
use tracing::{error, info, warn};

use super::{
    admin::auth::Access,
    secrets::{KeyFiles, KeySource},
};
use crate::{
    config::{
        self,
        named_file::{FileChangeDebouncer, LOOK, LOST_ITS_NAME, Stamp, stamp},
        node::TlsFiles,
        permissions,
        tokens::{self, Credential},
    },
    tls::{self, Clients},
};

/// A set of credential files that are watched and reloaded together.
pub struct WatchedCredentialFiles {
    /// The configuration key that names the files, such as `admin.tokens_file`, for log messages.
    key: &'static str,
    files: Vec<PathBuf>,
    seen: Vec<Option<Stamp>>,
    changing: FileChangeDebouncer,
    load: Box<dyn FnMut() -> Result<(), String> + Send>,
}

/// A deprecated alias of [`WatchedCredentialFiles`].
#[deprecated(since = "0.4.0", note = "renamed to `WatchedCredentialFiles`")]
pub type Watched = WatchedCredentialFiles;

/// Reads and parses a tokens file.
///
/// # Errors
/// Returns all problems of the file, one per line.
pub fn read_tokens(file: &Path) -> Result<Vec<Credential>, String> {
    warn_of_permissions(file);
    let problems = match config::read(file) {
        Ok(text) => match tokens::parse(&text) {
            Ok(credentials) => return Ok(credentials),
            Err(problems) => problems,
        },
        Err(problem) => vec![problem],
    };
    let shown = file.display().to_string();
    let lines: Vec<String> = problems.iter().map(|problem| problem.in_file(&shown)).collect();
    Err(lines.join("\n"))
}

/// Reads a file that contains the peer secret or encryption keys.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_secret(file: &Path) -> Result<String, String> {
    warn_of_permissions(file);
    config::read(file).map_err(|problem| problem.in_file(&file.display().to_string()))
}

/// Builds the TLS configuration of the admin API. A client certificate is optional in the handshake, because
/// only some calls need one, but it must be signed by the configured CA.
///
/// # Errors
/// Fails if a file is unreadable or invalid.
pub fn read_admin_tls(files: &TlsFiles) -> Result<Arc<ServerConfig>, String> {
    warn_of_permissions(&files.key);
    let clients = files.ca.as_deref().map_or(Clients::Unasked, Clients::Asked);
    tls::server(&files.cert, &files.key, clients, &["h2", "http/1.1"])
}

/// Builds the client and server TLS configurations for peer connections.
///
/// # Errors
/// Fails if a file is unreadable or invalid, or if the certificate does not cover the host in `advertise`.
pub fn read_peer_tls(
    files: &TlsFiles,
    advertise: &str,
) -> Result<(Arc<ClientConfig>, Arc<ServerConfig>), String> {
    warn_of_permissions(&files.key);
    let TlsFiles { cert, key, ca } = files;
    let ca = ca.as_deref().ok_or("`ca` is missing")?;
    if let Some(certificate) = tls::certified(cert, key)?.key.cert.first() {
        let fits = certificate_is_for(certificate, advertise);
        fits.map_err(|problem| format!("{}: {problem}, which peer.advertise has", cert.display()))?;
    }
    let client = tls::client(ca, Some((cert, key)), &["h2"])?;
    Ok((client, tls::server(cert, key, Clients::Required(ca), &["h2"])?))
}

/// Logs a warning if a credential file has loose permissions, because write access to it gives full control
/// of the node.
pub fn warn_of_permissions(file: &Path) {
    if let Some(problem) = permissions::open_file(file) {
        warn!(file = %file.display(), "insecure credential file permissions: {problem}");
    }
}

/// Logs a warning if the data directory has loose permissions, because the stored documents contain secrets.
pub fn warn_of_open_folder(folder: &Path) {
    if let Some(problem) = permissions::open_folder(folder) {
        warn!(folder = %folder.display(), "insecure data directory permissions: {problem}");
    }
}

/// Polls the credential files and reloads those that changed. SIGHUP reloads all of them.
pub async fn keep(mut all: Vec<WatchedCredentialFiles>, mut hangup: Signal) {
    loop {
        let is_forced = tokio::select! {
            () = tokio::time::sleep(LOOK) => false,
            _ = hangup.recv() => true,
        };
        let polled = tokio::task::spawn_blocking(move || {
            all.iter_mut().for_each(|watched| watched.reload_if_changed(is_forced));
            all
        });
        match polled.await {
            Ok(polled) => all = polled,
            Err(error) => {
                error!(%error, "credential files are no longer reloaded: restart the node");
                return std::future::pending().await;
            }
        }
    }
}

impl WatchedCredentialFiles {
    /// Watches files that the caller has already loaded once. The callback `load` reads and applies them
    /// after each change.
    pub fn new(
        key: &'static str,
        files: Vec<PathBuf>,
        load: impl FnMut() -> Result<(), String> + Send + 'static,
    ) -> Self {
        let seen = files.iter().map(|file| stamp(file)).collect();
        Self { key, files, seen, changing: FileChangeDebouncer::default(), load: Box::new(load) }
    }

    /// Watches `admin.tokens_file` and updates the tokens in `access`.
    pub fn tokens(file: PathBuf, access: Arc<Access>) -> Self {
        let path = file.clone();
        Self::new("admin.tokens_file", vec![file], move || {
            access.replace(read_tokens(&path)?);
            Ok(())
        })
    }

    /// Watches the TLS files of the admin API.
    pub fn admin_tls(files: TlsFiles, server: Arc<ArcSwap<ServerConfig>>) -> Self {
        Self::new("admin.tls", tls_file_paths(&files), move || {
            server.store(read_admin_tls(&files)?);
            Ok(())
        })
    }

    /// Watches the files for mutual TLS between peers.
    pub fn peer_tls(files: TlsFiles, advertise: String, peer_tls: Arc<PeerTls>) -> Self {
        Self::new("peer.tls", tls_file_paths(&files), move || {
            let (client, server) = read_peer_tls(&files, &advertise)?;
            peer_tls.replace(client, server);
            Ok(())
        })
    }

    /// Watches the file with the shared secret that authenticates peers.
    pub fn peer_secret(file: PathBuf, secret: Arc<PeerSecret>, keys: Arc<KeyFiles>) -> Self {
        let path = file.clone();
        Self::new("peer.secret_file", vec![file], move || {
            let text = read_secret(&path)?;
            secret.replace(&text)?;
            keys.replace(KeySource::Peers, &text)
        })
    }

    /// Watches a key file that protects the cluster's secrets.
    pub fn key_file(key: &'static str, file: PathBuf, source: KeySource, keys: Arc<KeyFiles>) -> Self {
        let path = file.clone();
        Self::new(key, vec![file], move || {
            keys.replace(source, &read_secret(&path)?)
                .map_err(|problem| format!("{}: {problem}", path.display()))
        })
    }

    fn reload_if_changed(&mut self, is_forced: bool) {
        let now: Vec<Option<Stamp>> = self.files.iter().map(|file| stamp(file)).collect();
        if !self.changing.is_done(&self.seen, &now) && !is_forced {
            return;
        }
        let before = std::mem::replace(&mut self.seen, now);
        if before.iter().zip(&self.seen).any(|(before, now)| Stamp::lost_its_name(*before, *now)) {
            return error!(key = self.key, "cannot reload a credential file: {LOST_ITS_NAME}");
        }
        match (self.load)() {
            Ok(()) => info!(key = self.key, "credential files reloaded"),
            Err(problem) => {
                error!(
                    key = self.key,
                    "credential files cannot be reloaded, the previous content stays in use: {problem}"
                );
            }
        }
    }
}

fn tls_file_paths(files: &TlsFiles) -> Vec<PathBuf> {
    [&files.cert, &files.key].into_iter().chain(&files.ca).cloned().collect()
}
