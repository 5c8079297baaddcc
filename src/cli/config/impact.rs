//! Shows the effect of a document on protections and on recent requests, for the commands that change or compare it.

use gogate_api as api;
use gogate_config::named_parts::{DEFAULT_PART, has_named_parts};
use http::HeaderName;

use super::requests::apply_call;
use crate::cli::{
    client::{Client, Error},
    fetch::{Request, fetch},
    output::printable,
};

/// Maximum number of differences that are printed. `--output json` has all of them.
const PRINTED_CHANGES_MAX: usize = 10;

/// Makes a change of the document report its impact, as a dry run does.
pub(super) fn request_with(call: Request<api::Applied>) -> Request<api::Applied> {
    call.header(HeaderName::from_static("x-gogate-impact"), "true")
}

/// Returns the access that a change opens as lines of text.
pub(super) fn describe_openings(openings: &[api::Opening]) -> String {
    let listed = openings.iter().take(PRINTED_CHANGES_MAX).map(|opening| printable(&opening.summary));
    let others = openings.len().saturating_sub(PRINTED_CHANGES_MAX);
    let rest = (others > 0).then(|| format!("{others} more, which `--output json` lists"));
    listed.chain(rest).map(|line| format!("opens: {line}\n")).collect()
}

/// Returns the impact as lines of text. There are none if no request was sampled.
pub(super) fn describe(impact: Option<api::Impact>) -> String {
    let Some(api::Impact { sampled: sampled @ 1.., changed, untested_routes, missing }) = impact else {
        return String::new();
    };
    let mut lines: Vec<String> =
        changed.iter().take(PRINTED_CHANGES_MAX).map(|change| change.summary.clone()).collect();
    if changed.is_empty() {
        lines.push(format!(
            "none of {sampled} sampled requests would change its route or service (weights are not previewed)"
        ));
    } else if changed.len() > lines.len() {
        lines.push(format!("and {} smaller differences", changed.len() - lines.len()));
    }
    if !untested_routes.is_empty() {
        lines.push(format!(
            "assuming that no request meets the new conditions of {}",
            untested_routes.join(", ")
        ));
    }
    if !missing.is_empty() {
        lines.push(format!("without the requests of {}, which did not respond", missing.join(", ")));
    }
    lines.iter().map(|line| format!("impact: {}\n", printable(line))).collect()
}

/// Returns the result of a dry run of the file `content`, and warns if the file is invalid. Returns `None` if the dry run
/// fails, because a diff is also useful for an invalid file or without a quorum.
pub(super) async fn of_file(client: &Client, part: Option<&str>, content: &str) -> Option<api::Applied> {
    let part = part.or((!has_named_parts(content)).then_some(DEFAULT_PART));
    let call = apply_call(part, content, true).query("timeout", "3s");
    let applied = fetch(client, &call).await;
    if let Err(Error::Refused { status: 422, detail, .. }) = &applied {
        let problems: Vec<String> = detail.lines().map(printable).collect();
        eprintln!("warning: `gogate config apply` would refuse this file: {}", problems.join("\n"));
    }
    applied.ok().map(|(applied, _)| applied)
}
