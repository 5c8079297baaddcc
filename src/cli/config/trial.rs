//! `gogate config apply --confirm-within` and `--watch`, `gogate config confirm` and `gogate config trials`.

use std::time::{Duration, Instant};

use clap::Args;
use gogate_api::{self as api, internal as operations};
use gogate_config::{format_duration, parse_duration};
use gogate_control::rollouts::secret_watches;
use serde_json::Value;

use crate::cli::{
    CliError, Format,
    client::Client,
    fetch::{Request, fetch, get, parse},
    output::{Table, or_dash, print, printable, show, text_or_dash},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a watch is followed without a response, for example during an election or a restart.
pub(in crate::cli) const OUTAGE_MAX: Duration = Duration::from_secs(60);

const PRINTED_DECISIONS_MAX: usize = 20;

#[derive(Args, Default, Clone, Copy)]
pub(in crate::cli) struct TrialOptions {
    /// Revert the change unless `gogate config confirm` follows within this time, such as 5m
    #[arg(long, value_name = "DURATION", value_parser = parse_trial_duration)]
    confirm_within: Option<Duration>,
    /// Compare the errors with those before the change for this long; if they rise, revert and exit with 1
    #[arg(long, value_name = "DURATION", value_parser = parse_trial_duration)]
    watch: Option<Duration>,
}

#[derive(Args)]
pub(in crate::cli) struct Confirm {
    /// Version to confirm [default: the only version on trial]
    version: Option<u64>,
    /// Confirm the version that changed this part
    #[arg(long, value_name = "NAME")]
    part: Option<String>,
}

pub(in crate::cli) fn parse_trial_duration(text: &str) -> Result<Duration, &'static str> {
    let duration = parse_duration(text).ok().filter(|duration| (1..=24 * 3600).contains(&duration.as_secs()));
    duration.ok_or("expected a duration from 1s to 24h, such as 5m")
}

impl TrialOptions {
    /// Adds the options to the query of a call that changes the document.
    pub(super) fn add_to(self, call: Request<api::Applied>) -> Request<api::Applied> {
        let in_ms = |duration: Duration| format!("{}ms", duration.as_millis());
        call.optional("confirm_within", self.confirm_within.map(in_ms))
            .optional("watch", self.watch.map(in_ms))
    }

    /// Follows the trial of an applied change. Progress goes to stderr, so that stdout stays valid JSON or YAML.
    pub(super) async fn follow(self, client: &Client, applied: &Value) -> Result<(), CliError> {
        let api::Applied { version, dry_run, changed, credentials_warning, .. } = parse(applied)?;
        if dry_run {
            return Ok(());
        }
        if !changed {
            return self.follow_earlier_trial(client, version).await;
        }
        if let Some(limit) = self.confirm_within.map(format_duration) {
            let exception = if credentials_warning.is_empty() {
                ""
            } else {
                " if it may (see the warning about credentials)"
            };
            eprintln!(
                "run `gogate config confirm {version}` within {limit}, or the cluster reverts the change{exception}"
            );
        }
        if self.watch.is_some() { follow_watch(client, version).await } else { Ok(()) }
    }

    /// Handles a document that was active already. An interrupted command may have put its `version` on trial.
    async fn follow_earlier_trial(self, client: &Client, version: u64) -> Result<(), CliError> {
        let rollouts = get(client, &Request::new(operations::rollouts::GET, [])).await.unwrap_or_default();
        match rollouts.trials.iter().find(|trial| trial.version == version) {
            Some(trial) if self.watch.is_some() && trial.watch_left_ms.is_some() => {
                return follow_watch(client, version).await;
            }
            Some(_) => eprintln!(
                "warning: version {version} is on trial, and may still be reverted; see `gogate config trials`"
            ),
            None if self.confirm_within.or(self.watch).is_some() => {
                eprintln!(
                    "warning: the document was active already, so this command did not put it on trial"
                );
            }
            None => {}
        }
        Ok(())
    }
}

async fn follow_watch(client: &Client, version: u64) -> Result<(), CliError> {
    let unknown = |why: &str| {
        CliError::Unknown(format!("{why}; `gogate config trials` shows whether version {version} stayed"))
    };
    let mut responded_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let api::Rollouts { trials, decisions, .. } =
            match get(client, &Request::new(operations::rollouts::GET, [])).await {
                Ok(rollouts) => rollouts,
                Err(_) if responded_at.elapsed() < OUTAGE_MAX => continue,
                Err(error) => return Err(unknown(&error.to_string())),
            };
        responded_at = Instant::now();
        if let Some(decision) =
            decisions.iter().find(|decision| decision.version == version && decision.route.is_none())
        {
            return report_result(client, decision).await;
        }
        let trial = trials
            .iter()
            .find(|trial| trial.version == version)
            .ok_or_else(|| unknown("the trial has ended"))?;
        eprintln!(
            "watching, {} left: {}",
            seconds_or_dash(trial.watch_left_ms),
            printable(&trial.comparison)
        );
        if trial.watch_left_ms == Some(0) && trial.confirm_left_ms > Some(0) && !trial.reverting {
            eprintln!(
                "the errors did not rise; version {version} still needs `gogate config confirm {version}`"
            );
            return Ok(());
        }
    }
}

/// Waits for the decision about the watched rotation of `secret`.
pub(in crate::cli) async fn follow_secret_watch(
    client: &Client,
    secret: &api::StoredSecret,
    watch: Duration,
) -> Result<(), CliError> {
    eprintln!("watching the errors for {}", format_duration(watch));
    let (end, prefix) = (
        Instant::now() + watch + secret_watches::EXTENSION_MAX + OUTAGE_MAX,
        secret_watches::reason_prefix(secret.version),
    );
    // A deleted secret of the same name may have had the same version.
    let is_own = |own: &&api::Decision| {
        own.secret.as_ref() == Some(&secret.name)
            && own.reason.starts_with(&prefix)
            && own.at >= secret.created_at
    };
    while Instant::now() < end {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(api::Rollouts { decisions, .. }) =
            get(client, &Request::new(operations::rollouts::GET, [])).await
        else {
            continue;
        };
        let Some(api::Decision { verdict, reason, .. }) = decisions.iter().find(is_own) else { continue };
        let (name, outcome) = (&secret.name, verdict.replace("revert_failed", "not reverted"));
        let result =
            printable(&format!("the rotation of `{name}` was {outcome}: {}", &reason[prefix.len()..]));
        if verdict != "accepted" {
            return Err(CliError::Failed(result));
        }
        eprintln!("{result}");
        return Ok(());
    }
    Err(CliError::Unknown(
        "the watch has no result yet; `gogate config trials` shows whether the new value stayed".into(),
    ))
}

async fn report_result(client: &Client, decision: &api::Decision) -> Result<(), CliError> {
    let result = printable(&format!(
        "version {} {}: {}",
        decision.version,
        decision.verdict.replace('_', " "),
        decision.reason
    ));
    if decision.verdict == "accepted" {
        eprintln!("{result}");
        return Ok(());
    }
    // Wait for the nodes, so that the caller's next request is served by the restored version. The result of
    // the watch is the same if that fails. The revert need not be the version after the watched one, because
    // other parts can change during the watch.
    if let Ok(api::DocumentStatus { version, .. }) =
        get(client, &Request::new(operations::config::STATUS, [])).await
    {
        let call = Request::new(operations::config::STATUS, []).query("wait", version).query("timeout", "3s");
        let _ = client.call(&call).await;
    }
    Err(CliError::Failed(result))
}

impl Confirm {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let call = Request::new(operations::rollouts::CONFIRM, [])
            .query("part", self.part.unwrap_or_default())
            .optional("version", self.version);
        let (api::Confirmation { version }, json) = fetch(client, &call.once()).await?;
        match output {
            Format::Table => print(&format!("version {version} is confirmed\n")),
            Format::Json | Format::Yaml => show(output, &json, || Table::new(&[])),
        }
    }
}

/// `gogate config trials`
pub(super) async fn list(client: &Client, output: Format) -> Result<(), CliError> {
    let (api::Rollouts { trials, regressions, decisions }, json) =
        fetch(client, &Request::new(operations::rollouts::GET, [])).await?;
    show(output, &json, || {
        let mut table =
            Table::new(&["VERSION", "PREVIOUS", "PARTS", "CONFIRM WITHIN", "WATCH", "COMPARISON"]);
        for trial in trials {
            let [confirm, watch] = [trial.confirm_left_ms, trial.watch_left_ms].map(seconds_or_dash);
            let comparison = text_or_dash(if trial.reverting { "reverting" } else { &trial.comparison });
            table.row([
                trial.version.to_string(),
                trial.previous.to_string(),
                trial.parts.join(","),
                confirm,
                watch,
                comparison,
            ]);
        }
        table
    })?;
    for regression in &regressions {
        eprintln!("warning: {}", printable(&describe_regression(regression).join("; ")));
    }
    print_decisions(output, decisions)
}

/// Returns a line with the figures of a regression, and a line with the command that undoes it.
pub(in crate::cli) fn describe_regression(
    api::Regression { version, previous, part, reason, .. }: &api::Regression,
) -> [String; 2] {
    let part = part.as_ref().map(|part| format!(" --part {part}")).unwrap_or_default();
    [reason.clone(), format!("to undo version {version}: gogate config rollback {previous}{part}")]
}

/// Prints the newest decisions as an additional table. JSON and YAML output already include them.
pub(super) fn print_decisions(output: Format, decisions: Vec<api::Decision>) -> Result<(), CliError> {
    if output != Format::Table || decisions.is_empty() {
        return Ok(());
    }
    print("\n")?;
    show(output, &Value::Null, || {
        let mut table = Table::new(&["AT", "SUBJECT", "DECISION", "REASON"]);
        for api::Decision { at, version, route, secret, verdict, reason, .. } in
            decisions.into_iter().take(PRINTED_DECISIONS_MAX)
        {
            let subject = match (secret, route) {
                (Some(secret), _) => format!("secret {secret}"),
                (None, Some(route)) => format!("canary of {route}"),
                (None, None) => format!("version {version}"),
            };
            table.row([at, subject, verdict, reason]);
        }
        table
    })
}

fn seconds_or_dash(ms: Option<u64>) -> String {
    or_dash(&ms.map(|ms| format!("{}s", ms.div_ceil(1000))))
}
