//! `gogate top`: a live terminal view of the whole cluster.
//!
//! This module runs the event loop, with at most one API request in flight. `terminal` reads keys and writes
//! the screen, `state` handles keys, `lists` builds the rows and `draw` lays them out.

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

use gogate_api::internal as operations;
use tokio::signal::unix::{SignalKind, signal};

use self::{
    draw::draw,
    line::Styles,
    lists::{Snapshot, omitted_endpoint_count},
    state::{ExtraData, RefreshError, TopState},
    terminal::{Terminal, spawn_key_reader},
};
use super::{
    CliError, Environment, Format,
    client::{self, Client},
    fetch::{Request, get},
    output::time_of_day,
    stop::StopSignal,
};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout after which the queried node counts as unreachable. The node itself waits up to half a second for
/// its peers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of rows in the Failures view.
const FAILURES_MAX: usize = 200;

/// Shows the live view until the user quits.
pub(super) async fn run(client: &Client, output: Format, environment: &Environment) -> Result<(), CliError> {
    if output != Format::Table || !stdin().is_terminal() || !stdout().is_terminal() {
        return Err(CliError::Usage(
            "`gogate top` requires a terminal; in scripts, use `gogate backends -o json`, or `GET /v1/stats` of the admin API".into(),
        ));
    }
    let styles = Styles { has_colours: environment.get("NO_COLOR").is_none_or(String::is_empty) };
    let mut stop = StopSignal::listen()?;
    let terminal = Terminal::open();
    let mut terminal =
        terminal.map_err(|error| CliError::Failed(format!("cannot use the terminal: {error}")))?;
    let client = client.with_timeout(RESPONSE_TIMEOUT);
    tokio::select! {
        () = stop.received() => Ok(()),
        ended = run_event_loop(&client, &mut terminal, styles) => ended,
    }
}

/// Fetches data, redraws the screen and handles keys until the user quits.
async fn run_event_loop(client: &Client, terminal: &mut Terminal, styles: Styles) -> Result<(), CliError> {
    let mut state = TopState::new();
    let mut keys = spawn_key_reader();
    let resized = signal(SignalKind::window_change());
    let mut resized = resized.map_err(|error| CliError::Failed(format!("cannot handle signals: {error}")))?;
    let mut pending_fetch = Box::pin(fetch_snapshot(client, Duration::ZERO, state.extra_data_to_fetch()));
    loop {
        match terminal.redraw(draw(terminal.size(), &state, styles)) {
            Ok(()) => {}
            // The terminal was closed.
            Err(_) if !stdout().is_terminal() => return Ok(()),
            Err(error) => return Err(CliError::Failed(format!("cannot write to the terminal: {error}"))),
        }
        let needed = state.extra_data_to_fetch();
        tokio::select! {
            snapshot = &mut pending_fetch, if !state.is_paused => {
                state.update(snapshot);
                pending_fetch.set(fetch_snapshot(client, REFRESH_INTERVAL, needed.clone()));
            }
            key = keys.recv() => {
                if key.is_none_or(|key| !state.handle_key(key)) {
                    return Ok(());
                }
            }
            _ = resized.recv() => {}
        }
        if state.extra_data_to_fetch() != needed && state.extra_data_to_fetch() != ExtraData::Nothing {
            // Restart the fetch, because the request in flight lacks the data that the new view needs.
            pending_fetch.set(fetch_snapshot(client, Duration::ZERO, state.extra_data_to_fetch()));
        }
    }
}

/// Fetches the state of the cluster after a pause.
async fn fetch_snapshot(
    client: &Client,
    wait: Duration,
    extra_data: ExtraData,
) -> Result<Snapshot, RefreshError> {
    tokio::time::sleep(wait).await;
    let snapshot = async {
        let mut backends = get(client, &Request::new(operations::backends::LIST, [])).await?;
        if let ExtraData::Service(name) = &extra_data
            && omitted_endpoint_count(&backends, name) > 0
        {
            let own =
                get(client, &Request::new(operations::backends::LIST, []).query("service", name)).await?;
            backends.services.retain(|service| service.name != *name);
            backends.services.extend(own.services);
        }
        Ok(Snapshot {
            stats: get(client, &Request::new(operations::traffic::STATS, [])).await?,
            cluster: get(client, &Request::new(operations::cluster::STATUS, [])).await?,
            backends,
            // A node of an older release does not have this call.
            rollouts: get(client, &Request::new(operations::rollouts::GET, []).flag("stale", true))
                .await
                .unwrap_or_default(),
            failures: if extra_data == ExtraData::Failures {
                Some(
                    get(
                        client,
                        &Request::new(operations::traffic::FAILURES, []).query("limit", FAILURES_MAX),
                    )
                    .await?,
                )
            } else {
                None
            },
            at: time_of_day(),
        })
    };
    snapshot.await.map_err(|error: client::Error| RefreshError {
        is_refusal: matches!(error, client::Error::Refused { .. }),
        message: error.to_string(),
    })
}
