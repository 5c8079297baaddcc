//! Reloads the files with tokens, TLS certificates and secrets when they change, and on SIGHUP.
//!
//! If a file is invalid, the previous credentials stay in use, and the failure is logged and recorded for the
//! admin API. No message quotes a secret.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwap;
use gogate_cluster::{PeerSecret, PeerTls, certificate_is_for};
use gogate_config::{
    Problem,
    named_file::{LOOK, stamp},
    node::TlsFiles,
    permissions,
    saved_text::significant_lines,
    tokens::{self, Credential, Proof},
};
use gogate_control::secrets::{KeyFiles, KeySource};
use gogate_proxy::reloading::{FileState, ReloadStatus, ReloadTrigger, poll_on_blocking_thread};
use gogate_tls::Clients;
use tokio::signal::unix::Signal;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};
use tracing::{error, info, warn};

use crate::{auth::Access, node_certificate::NodeCertificate};

/// A set of credential files that are watched and reloaded together.
pub struct WatchedCredentialFiles {
    /// The configuration key that names the files, such as `admin.tokens_file`.
    key: &'static str,
    trigger: ReloadTrigger,
    status: Arc<ReloadStatus>,
    load: Box<dyn FnMut() -> Result<(), LoadError> + Send>,
    /// The latest error in the log, which retries do not repeat.
    logged_error: Option<String>,
    certificate: Option<Arc<NodeCertificate>>,
}

/// The reason why credential files cannot be loaded.
struct LoadError {
    /// The complete error, for the node's log.
    detail: String,
    /// The text that readers of the admin API see.
    summary: String,
}

/// Reads and parses a tokens file, which may have no entries.
///
/// # Errors
/// Returns all problems of the file, one per line.
pub fn read_tokens(file: &Path) -> Result<Vec<Credential>, String> {
    let text = read_tokens_text(file)?;
    parse_tokens(file, &text).map_err(|error| error.detail)
}

fn read_tokens_text(file: &Path) -> Result<String, String> {
    warn_of_permissions(file);
    let text = gogate_config::yaml::read_tokens_file(file)
        .map_err(|problem| problem.in_file(&file.display().to_string()))?;
    // A pipe is empty once it has been read, which is no request to revoke all tokens.
    if text.is_empty() && !file.is_file() {
        return Err(format!("{}: it is empty and not a regular file", file.display()));
    }
    Ok(text)
}

fn parse_tokens(file: &Path, text: &str) -> Result<Vec<Credential>, LoadError> {
    let credentials = tokens::parse(text).map_err(|problems| LoadError::of_tokens_file(file, &problems))?;
    if credentials.is_empty() {
        warn!(file = %file.display(), "admin.tokens_file has no entries, so the admin API accepts no token");
    }
    Ok(credentials)
}

/// Revokes the credentials that an invalid tokens file no longer mentions, so that an error in one entry does
/// not keep a removed token valid.
///
/// Nothing is revoked if the text ends within a line or mentions no credential at all, because the file was
/// then cut off or overwritten by mistake.
fn revoke_unmentioned_credentials(text: &str, access: &Access) {
    let lines = significant_lines(text).collect::<Vec<_>>().join("\n").to_ascii_lowercase();
    let is_mentioned = |credential: &Credential| {
        let proof: String = match &credential.proof {
            Proof::Token(hash) => hash.iter().map(|byte| format!("{byte:02x}")).collect(),
            Proof::Certificate(name) => name.to_ascii_lowercase(),
        };
        lines.contains(&proof)
    };
    let (mentioned, removed): (Vec<_>, Vec<_>) = access.credentials().into_iter().partition(is_mentioned);
    if mentioned.is_empty() || !text.ends_with('\n') {
        return;
    }
    access.replace(mentioned);
    for credential in removed {
        info!(name = %credential.name, "token revoked, because the invalid admin.tokens_file no longer lists it");
    }
}

/// Reads a file that contains the peer secret or encryption keys.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_secret(file: &Path) -> Result<String, String> {
    warn_of_permissions(file);
    gogate_config::read(file).map_err(|problem| problem.in_file(&file.display().to_string()))
}

/// Builds the TLS configuration of the admin API. A client certificate is optional in the handshake, because
/// only some calls need one, but it must be signed by the configured CA.
///
/// # Errors
/// Fails if a file is unreadable or invalid.
pub fn read_admin_tls(files: &TlsFiles) -> Result<Arc<ServerConfig>, String> {
    warn_of_permissions(&files.key);
    let clients = files.ca.as_deref().map_or(Clients::Unasked, Clients::Asked);
    gogate_tls::server(&files.cert, &files.key, clients, &["h2", "http/1.1", "http/1.0"])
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
    if let Some(certificate) = gogate_tls::certified(cert, key)?.key.cert.first() {
        let fits = certificate_is_for(certificate, advertise);
        fits.map_err(|problem| format!("{}: {problem}, which peer.advertise has", cert.display()))?;
    }
    let client = gogate_tls::client(ca, Some((cert, key)), &["h2"])?;
    Ok((client, gogate_tls::server(cert, key, Clients::Required(ca), &["h2"])?))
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
    let statuses: Vec<_> = all.iter().map(WatchedCredentialFiles::key_and_status).collect();
    let report = |reason: String| {
        error!("credential files are not reloaded: {reason}");
        for (_, status) in &statuses {
            status.record_failure(&reason);
        }
    };
    loop {
        let is_forced = tokio::select! {
            () = tokio::time::sleep(LOOK) => false,
            _ = hangup.recv() => true,
        };
        let poll = move || {
            all.iter_mut().for_each(|watched| watched.reload_if_changed(is_forced));
            all
        };
        let Some(polled) = poll_on_blocking_thread(poll, report).await else {
            error!("credential files are no longer reloaded: restart the node");
            return std::future::pending().await;
        };
        all = polled;
    }
}

impl LoadError {
    /// The summary has only the position of the first problem, because a problem may quote a misplaced token.
    fn of_tokens_file(file: &Path, problems: &[Problem]) -> Self {
        let file = file.display().to_string();
        let lines: Vec<String> = problems.iter().map(|problem| problem.in_file(&file)).collect();
        let position = problems.first().map_or_else(|| file.clone(), |first| first.place_in(&file));
        let summary =
            format!("{position}: the file is invalid (`gogate check` and the node's log list the errors)");
        Self { detail: lines.join("\n"), summary }
    }
}

impl From<String> for LoadError {
    fn from(detail: String) -> Self {
        Self { summary: detail.clone(), detail }
    }
}

impl WatchedCredentialFiles {
    /// Watches files that the caller has already loaded once. The callback `load` reads and applies them
    /// after each change.
    pub fn new(
        key: &'static str,
        files: Vec<PathBuf>,
        mut load: impl FnMut() -> Result<(), String> + Send + 'static,
    ) -> Self {
        Self::with_loader(key, files, Box::new(move || load().map_err(LoadError::from)))
    }

    fn with_loader(
        key: &'static str,
        files: Vec<PathBuf>,
        load: Box<dyn FnMut() -> Result<(), LoadError> + Send>,
    ) -> Self {
        let stamps = files.iter().map(|file| stamp(file)).collect();
        Self {
            key,
            trigger: ReloadTrigger::new(files, stamps),
            status: Arc::default(),
            load,
            logged_error: None,
            certificate: None,
        }
    }

    /// Returns the configuration key that names the files, and the outcome of their latest reload.
    pub(crate) fn key_and_status(&self) -> (&'static str, Arc<ReloadStatus>) {
        (self.key, Arc::clone(&self.status))
    }

    /// Watches `admin.tokens_file` and updates the tokens in `access`.
    pub fn tokens(file: PathBuf, access: Arc<Access>) -> Self {
        let path = file.clone();
        let load = move || -> Result<(), LoadError> {
            let text = read_tokens_text(&path)?;
            let parsed = parse_tokens(&path, &text);
            access.replace(parsed.inspect_err(|_| revoke_unmentioned_credentials(&text, &access))?);
            Ok(())
        };
        Self::with_loader("admin.tokens_file", vec![file], Box::new(load))
    }

    fn of_tls(
        key: &'static str,
        files: TlsFiles,
        load: impl FnMut() -> Result<(), String> + Send + 'static,
    ) -> Self {
        let watched = Self::new(key, tls_file_paths(&files), load);
        Self { certificate: Some(Arc::new(NodeCertificate::read(key, files))), ..watched }
    }

    pub(crate) fn certificate(&self) -> Option<Arc<NodeCertificate>> {
        self.certificate.clone()
    }

    /// Watches the TLS files of the admin API.
    pub fn admin_tls(files: TlsFiles, server: Arc<ArcSwap<ServerConfig>>) -> Self {
        Self::of_tls("admin.tls", files.clone(), move || {
            server.store(read_admin_tls(&files)?);
            Ok(())
        })
    }

    /// Watches the files for mutual TLS between peers.
    pub fn peer_tls(files: TlsFiles, advertise: String, peer_tls: Arc<PeerTls>) -> Self {
        Self::of_tls("peer.tls", files.clone(), move || {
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
        let outcome = match self.trigger.poll(&self.status, is_forced) {
            FileState::NotDue => return,
            FileState::Due => (self.load)(),
            FileState::Unusable(reason) => Err(reason.into()),
        };
        match outcome {
            Ok(()) => {
                self.status.record_success();
                self.certificate.iter().for_each(|certificate| certificate.reload());
                self.logged_error = None;
                info!(key = self.key, "credential files reloaded");
            }
            Err(LoadError { detail, summary }) => {
                self.status.record_failure(&summary);
                if is_forced || self.logged_error.as_ref() != Some(&detail) {
                    error!(
                        key = self.key,
                        "credential files cannot be reloaded, the previous content stays in use: {detail}"
                    );
                }
                self.logged_error = Some(detail);
            }
        }
    }
}

fn tls_file_paths(files: &TlsFiles) -> Vec<PathBuf> {
    [&files.cert, &files.key].into_iter().chain(&files.ca).cloned().collect()
}
