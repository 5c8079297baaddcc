//! Loads tokens, TLS certificates and secrets at startup. An invalid file prevents the node from starting.

use std::{path::Path, sync::Arc};

use arc_swap::ArcSwap;
use gogate_admin::{
    auth::{
        Access,
        hosts::{self, Hosts},
        login::AdminLogin,
    },
    credentials::{self, WatchedCredentialFiles},
};
use gogate_cluster::{PeerSecret, PeerTls};
use gogate_config::node::NodeConfig;
use gogate_control::secrets::{KeyFiles, KeySource};
use gogate_proxy::Proxy;
use tokio_rustls::rustls::ServerConfig;
use tracing::warn;

use super::error::NodeError;

pub(super) struct Credentials {
    pub(super) access: Arc<Access>,
    pub(super) admin_tls: Option<Arc<ArcSwap<ServerConfig>>>,
    pub(super) peer_secret: Option<Arc<PeerSecret>>,
    pub(super) peer_tls: Option<Arc<PeerTls>>,
    pub(super) keys: Arc<KeyFiles>,
    pub(super) files: Vec<WatchedCredentialFiles>,
}

/// Enables single sign-on for the admin API, if the node file has `admin.oidc`.
pub(super) fn enable_admin_login(
    config: &NodeConfig,
    access: &Access,
    proxy: &Proxy,
) -> Result<Option<Arc<AdminLogin>>, NodeError> {
    let Some(settings) = &config.admin_oidc else { return Ok(None) };
    let secret = settings.client_secret_file.as_deref().map(credentials::read_secret).transpose();
    let login =
        secret.and_then(|secret| AdminLogin::new(settings, secret.as_deref(), Arc::clone(proxy.sessions())));
    let login = Arc::new(login.map_err(|problem| NodeError::Credentials { key: "admin.oidc", problem })?);
    access.accept_sessions(Arc::clone(&login));
    Ok(Some(login))
}

/// Loads the CAs with which the admin API verifies its open connections again, and returns their watcher.
fn watch_client_cas(file: &Path, access: Arc<Access>) -> Result<WatchedCredentialFiles, String> {
    let path = file.to_owned();
    let load = move || {
        gogate_tls::optional_client_cas(&path).map(|cas| access.client_cas.store(Some(Arc::new(cas))))
    };
    load()?;
    Ok(WatchedCredentialFiles::new("admin.tls.client_ca", vec![file.to_owned()], load))
}

impl Credentials {
    pub(super) fn read(config: &NodeConfig) -> Result<Self, NodeError> {
        let failed = |key| move |problem| NodeError::Credentials { key, problem };
        let mut files = Vec::new();
        let accepts_client_certificates = config.admin_tls.as_ref().is_some_and(|tls| tls.ca.is_some());
        let tokens = config.admin_tokens_file.as_ref().map(|file| credentials::read_tokens(file));
        let tokens = tokens.transpose().map_err(failed("admin.tokens_file"))?;
        let own = [config.name.as_str(), &config.host, hosts::host_of(&config.peer_advertise)];
        let hosts = Hosts::new(own, &config.admin_hosts);
        let access =
            Arc::new(Access::new(tokens, accepts_client_certificates, config.admin_change_rate, hosts));
        if let Some(file) = &config.admin_tokens_file {
            files.push(WatchedCredentialFiles::tokens(file.clone(), access.clone()));
        }
        let mut admin_tls = None;
        if let Some(tls) = &config.admin_tls {
            let server = credentials::read_admin_tls(tls).map_err(failed("admin.tls"))?;
            let server = admin_tls.insert(Arc::new(ArcSwap::new(server)));
            files.push(WatchedCredentialFiles::admin_tls(tls.clone(), server.clone()));
            // A pipe cannot be read a second time.
            if let Some(file) = tls.ca.as_ref().filter(|file| file.is_file()) {
                files.push(watch_client_cas(file, access.clone()).map_err(failed("admin.tls"))?);
            }
        } else if config.has_tokens_in_the_clear() {
            warn!("admin.listen is not loopback and admin.tls is missing: tokens are sent unencrypted");
        }
        let keys = Arc::new(KeyFiles::new(&config.data_dir));
        for (key, file, source) in [
            ("secrets.key_file", &config.secrets.key_file, KeySource::KeyFile),
            ("secrets.old_key_file", &config.secrets.old_key_file, KeySource::Old),
        ] {
            let Some(file) = file else { continue };
            credentials::read_secret(file)
                .and_then(|text| keys.replace(source, &text))
                .map_err(failed(key))?;
            files.push(WatchedCredentialFiles::key_file(key, file.clone(), source, keys.clone()));
        }
        let mut peer_secret = None;
        if let Some(file) = &config.peer_secret_file {
            let secret = credentials::read_secret(file).and_then(|text| {
                let secret = PeerSecret::new(&text)?;
                keys.replace(KeySource::Peers, &text).map(|()| secret)
            });
            let secret = peer_secret.insert(Arc::new(secret.map_err(failed("peer.secret_file"))?));
            files.push(WatchedCredentialFiles::peer_secret(file.clone(), secret.clone(), keys.clone()));
        }
        let mut peer_tls = None;
        if let Some(tls) = &config.peer_tls {
            let advertise = config.peer_advertise.clone();
            let (client, server) = credentials::read_peer_tls(tls, &advertise).map_err(failed("peer.tls"))?;
            let ends = peer_tls.insert(Arc::new(PeerTls::new(client, server)));
            files.push(WatchedCredentialFiles::peer_tls(tls.clone(), advertise, ends.clone()));
        }
        Ok(Self { access, admin_tls, peer_secret, peer_tls, keys, files })
    }
}
