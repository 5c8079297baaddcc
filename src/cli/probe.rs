//! `gogate ready`: the health check of a container, by the binary itself.

use std::path::Path;

use super::{
    CliError, Environment,
    client::{Call, Client},
};
use crate::{config::node_file, node, tls};

/// A client of the node that has the same variables, wherever its admin API listens.
pub(super) fn own_node(environment: &Environment) -> Result<Client, CliError> {
    let file = environment.get("GOGATE_CONFIG").filter(|file| !file.is_empty()).map(Path::new);
    let failed =
        |problems: Vec<_>| CliError::Failed(format!("{} of the node's settings are wrong", problems.len()));
    // Whether it may do without credentials is the node's question.
    let config = node_file::load(file, environment.clone(), &[], true).map_err(failed)?;
    let url = node::admin_url(&config);
    if !url.starts_with("https:") {
        return Ok(Client::new([url], None)?);
    }
    // Its certificate is for the name that others use. Nothing secret is sent.
    let tls = tls::for_service(false, None, None, &["http/1.1"]);
    Ok(Client::with_tls([url], None, tls.map_err(|(problem, _)| CliError::Failed(problem))?)?)
}

/// Fails unless the node says that it can serve traffic.
pub(super) async fn ready(client: &Client) -> Result<(), CliError> {
    let reply = client.send(&Call::get("/readyz")).await?;
    if reply.status.is_success() {
        return Ok(());
    }
    // A second call, because the reasons take longer to find than whether there are any.
    let reply = client.send(&Call::get("/readyz?verbose")).await?;
    Err(CliError::Failed(String::from_utf8_lossy(&reply.body).trim().to_owned()))
}
