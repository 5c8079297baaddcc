//! The files that say who may talk to this node, read again when they change.
//!
//! Job: looks at each set of files every second and at SIGHUP, and hands what was read to whoever uses it.
//! Invariants: files that cannot be used change nothing, and that is logged; no message repeats what is in them.
//! Neighbours: `node` reads them for the first time and refuses to start; `admin::auth` uses the tokens.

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
        named_file::{Changing, LOOK, LOST_ITS_NAME, Stamp, stamp},
        node::TlsFiles,
        permissions,
        tokens::{self, Credential},
    },
    tls::{self, Clients},
};

/// Files that are used together.
pub struct Watched {
    /// The key of the node file.
    key: &'static str,
    files: Vec<PathBuf>,
    seen: Vec<Option<Stamp>>,
    changing: Changing,
    load: Box<dyn FnMut() -> Result<(), String> + Send>,
}

/// The content of a tokens file.
///
/// # Errors
/// Every problem, a line each.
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

/// The text of a file with the peers' secret, or with keys.
///
/// # Errors
/// That it cannot be read.
pub fn read_secret(file: &Path) -> Result<String, String> {
    warn_of_permissions(file);
    config::read(file).map_err(|problem| problem.in_file(&file.display().to_string()))
}

/// What the admin API is served with. Whoever shows a certificate has to show one of the CA; whether one is needed
/// depends on the call.
///
/// # Errors
/// What is wrong with the files.
pub fn read_admin_tls(files: &TlsFiles) -> Result<Arc<ServerConfig>, String> {
    warn_of_permissions(&files.key);
    let clients = files.ca.as_deref().map_or(Clients::Unasked, Clients::Asked);
    tls::server(&files.cert, &files.key, clients, &["h2", "http/1.1"])
}

/// Both ends of connections between peers; `advertise` is by which this node is reached.
///
/// # Errors
/// What is wrong with the files, also that the certificate is for another host.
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

/// Whoever may write such a file may do everything, and whoever may read it is closer to that than need be.
pub fn warn_of_permissions(file: &Path) {
    if let Some(problem) = permissions::open_file(file) {
        warn!(file = %file.display(), "{problem}");
    }
}

/// Documents lie there with their secrets.
pub fn warn_of_open_folder(folder: &Path) {
    if let Some(problem) = permissions::open_folder(folder) {
        warn!(folder = %folder.display(), "{problem}");
    }
}

/// Looks at files until it is dropped.
pub async fn keep(mut all: Vec<Watched>, mut hangup: Signal) {
    loop {
        let is_told = tokio::select! {
            () = tokio::time::sleep(LOOK) => false,
            _ = hangup.recv() => true,
        };
        let looked = tokio::task::spawn_blocking(move || {
            all.iter_mut().for_each(|watched| watched.look(is_told));
            all
        });
        match looked.await {
            Ok(looked) => all = looked,
            Err(error) => {
                error!(%error, "credential files are no longer reloaded: restart the node");
                return std::future::pending().await;
            }
        }
    }
}

// === impl Watched ===

impl Watched {
    /// `load` reads the files, and puts what they say to use. They were read for the first time before.
    pub fn new(
        key: &'static str,
        files: Vec<PathBuf>,
        load: impl FnMut() -> Result<(), String> + Send + 'static,
    ) -> Self {
        let seen = files.iter().map(|file| stamp(file)).collect();
        Self { key, files, seen, changing: Changing::default(), load: Box::new(load) }
    }

    /// The tokens file of `access`.
    pub fn tokens(file: PathBuf, access: Arc<Access>) -> Self {
        let path = file.clone();
        Self::new("admin.tokens_file", vec![file], move || {
            access.replace(read_tokens(&path)?);
            Ok(())
        })
    }

    /// What the admin API is served with.
    pub fn admin_tls(files: TlsFiles, server: Arc<ArcSwap<ServerConfig>>) -> Self {
        Self::new("admin.tls", paths(&files), move || {
            server.store(read_admin_tls(&files)?);
            Ok(())
        })
    }

    /// What peers prove to each other.
    pub fn peer_tls(files: TlsFiles, advertise: String, ends: Arc<PeerTls>) -> Self {
        Self::new("peer.tls", paths(&files), move || {
            let (client, server) = read_peer_tls(&files, &advertise)?;
            ends.replace(client, server);
            Ok(())
        })
    }

    /// The word that all peers know.
    pub fn peer_secret(file: PathBuf, secret: Arc<PeerSecret>, keys: Arc<KeyFiles>) -> Self {
        let path = file.clone();
        Self::new("peer.secret_file", vec![file], move || {
            let text = read_secret(&path)?;
            secret.replace(&text)?;
            keys.replace(KeySource::Peers, &text)
        })
    }

    /// Keys of the cluster's secrets.
    pub fn key_file(key: &'static str, file: PathBuf, source: KeySource, keys: Arc<KeyFiles>) -> Self {
        let path = file.clone();
        Self::new(key, vec![file], move || {
            keys.replace(source, &read_secret(&path)?)
                .map_err(|problem| format!("{}: {problem}", path.display()))
        })
    }

    fn look(&mut self, is_told: bool) {
        let now: Vec<Option<Stamp>> = self.files.iter().map(|file| stamp(file)).collect();
        if !self.changing.is_done(&self.seen, &now) && !is_told {
            return;
        }
        let before = std::mem::replace(&mut self.seen, now);
        if before.iter().zip(&self.seen).any(|(before, now)| Stamp::lost_its_name(*before, *now)) {
            return error!(key = self.key, "{LOST_ITS_NAME}");
        }
        match (self.load)() {
            Ok(()) => info!(key = self.key, "files reloaded"),
            Err(problem) => {
                error!(
                    key = self.key,
                    "files cannot be reloaded, the previous content stays in use: {problem}"
                );
            }
        }
    }
}

fn paths(files: &TlsFiles) -> Vec<PathBuf> {
    [&files.cert, &files.key].into_iter().chain(&files.ca).cloned().collect()
}
