//! `gogate top`: the live view of the whole cluster in the terminal.
//!
//! This file connects the parts, with one request at a time. Neighbours: `terminal` has the keys and the screen, `state`
//! decides what keys do, `lists` what is shown, `draw` where.

mod draw;
mod line;
mod lists;
mod row;
mod state;
mod terminal;
#[cfg(test)]
mod tests;

use std::{
    io::{IsTerminal, stdin, stdout},
    time::Duration,
};

use gogate_api::Backends;
use tokio::signal::unix::{SignalKind, signal};

use self::{
    draw::draw,
    line::Styles,
    lists::{Snapshot, omitted},
    state::{Needs, Problem, TopState},
    terminal::{Terminal, keys},
};
use super::{
    CliError, Environment, Format,
    client::{self, Client, encode},
    fetch::get,
    output::time_of_day,
    stop::Stop,
};

/// Between two looks at the cluster.
const PERIOD: Duration = Duration::from_secs(1);

/// A node that takes longer is lost: it waits half a second for the others.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Requested failures.
const FAILURES: &str = "/v1/failures?limit=200";

/// Shows the cluster until the user leaves.
pub(super) async fn run(client: &Client, output: Format, environment: &Environment) -> Result<(), CliError> {
    if output != Format::Table || !stdin().is_terminal() || !stdout().is_terminal() {
        return Err(CliError::Usage(
            "`gogate top` is for people at a terminal; programs use `gogate backends -o json`, or `GET /v1/stats` of the admin API".into(),
        ));
    }
    let styles = Styles { has_colours: environment.get("NO_COLOR").is_none_or(String::is_empty) };
    let mut stop = Stop::listen()?;
    let terminal = Terminal::open();
    let mut terminal =
        terminal.map_err(|error| CliError::Failed(format!("cannot use the terminal: {error}")))?;
    let client = client.with_timeout(RESPONSE_TIMEOUT);
    tokio::select! {
        () = stop.told() => Ok(()),
        ended = watch(&client, &mut terminal, styles) => ended,
    }
}

/// Fetches, draws and handles keys until one quits.
async fn watch(client: &Client, terminal: &mut Terminal, styles: Styles) -> Result<(), CliError> {
    let mut state = TopState::new();
    let mut keys = keys();
    let resized = signal(SignalKind::window_change());
    let mut resized = resized.map_err(|error| CliError::Failed(format!("cannot handle signals: {error}")))?;
    let mut looking = Box::pin(look(client, Duration::ZERO, state.needs()));
    loop {
        match terminal.show(draw(terminal.size(), &state, styles)) {
            Ok(()) => {}
            // It has gone away.
            Err(_) if !stdout().is_terminal() => return Ok(()),
            Err(error) => return Err(CliError::Failed(format!("cannot write to the terminal: {error}"))),
        }
        let needed = state.needs();
        tokio::select! {
            seen = &mut looking, if !state.is_paused => {
                state.update(seen);
                looking.set(look(client, PERIOD, needed.clone()));
            }
            key = keys.recv() => {
                if key.is_none_or(|key| !state.press(key)) {
                    return Ok(());
                }
            }
            _ = resized.recv() => {}
        }
        if state.needs() != needed && state.needs() != Needs::Nothing {
            // The request under way does not include it.
            looking.set(look(client, Duration::ZERO, state.needs()));
        }
    }
}

/// Fetches the state of the cluster after a pause.
async fn look(client: &Client, wait: Duration, needs: Needs) -> Result<Snapshot, Problem> {
    tokio::time::sleep(wait).await;
    let seen = async {
        let mut backends: Backends = get(client, "/v1/backends").await?;
        if let Needs::Service(name) = &needs
            && omitted(&backends, name) > 0
        {
            let own: Backends = get(client, &format!("/v1/backends?service={}", encode(name))).await?;
            backends.services.retain(|service| service.name != *name);
            backends.services.extend(own.services);
        }
        Ok(Snapshot {
            stats: get(client, "/v1/stats").await?,
            cluster: get(client, "/v1/cluster").await?,
            backends,
            failures: if needs == Needs::Failures { Some(get(client, FAILURES).await?) } else { None },
            at: time_of_day(),
        })
    };
    seen.await.map_err(|error: client::Error| Problem {
        is_refusal: matches!(error, client::Error::Refused { .. }),
        message: error.to_string(),
    })
}
