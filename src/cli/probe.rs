//! `gogate ready`: a container health check that needs no external HTTP client.

use std::path::Path;

use gogate_config::node_file;

use super::{
    CliError, Environment,
    client::{Call, Client},
};
use crate::node;

/// Returns a client for the node on this machine. Its admin address is found by loading the node's settings
/// from `environment`.
pub(super) fn local_node_client(environment: &Environment) -> Result<Client, CliError> {
    let file = environment.get("GOGATE_CONFIG").filter(|file| !file.is_empty()).map(Path::new);
    let failed =
        |problems: Vec<_>| CliError::Failed(format!("{} of the node's settings are invalid", problems.len()));
    // Load the node's settings without checking that authentication is configured, because the node may have
    // been started with `--insecure`.
    let config = node_file::load(file, environment.clone(), &[], true).map_err(failed)?;
    let url = node::admin_url(&config);
    if !url.starts_with("https:") {
        return Ok(Client::new([url], None)?);
    }
    // Skip TLS certificate verification, because the node's certificate covers only its external name. No
    // secret is sent.
    let tls = gogate_tls::for_service(false, None, None, &["http/1.1"]);
    Ok(Client::with_tls([url], None, tls.map_err(|(problem, _)| CliError::Failed(problem))?)?)
}

/// Returns an error unless the node reports that it is ready for traffic.
pub(super) async fn ready(client: &Client) -> Result<(), CliError> {
    let reply = client.send(&Call::get("/readyz")).await?;
    if reply.status.is_success() {
        return Ok(());
    }
    // Request the reasons why the node is not ready only after a failure, because the verbose readiness check
    // is slower.
    let reply = client.send(&Call::get("/readyz?verbose")).await?;
    Err(CliError::Failed(String::from_utf8_lossy(&reply.body).trim().to_owned()))
}
