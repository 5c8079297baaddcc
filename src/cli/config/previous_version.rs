//! Chooses the version for `gogate config rollback --previous`.

use gogate_control::rollouts::trials::parse_revert_author;

use super::requests::newest_versions;
use crate::cli::{CliError, client::Client, output::printable};

/// Returns the version to restore and the newest version of `part`, or of the whole document. The choice is printed to stderr,
/// so that stdout stays valid JSON or YAML.
pub(super) async fn choose(client: &Client, part: Option<&str>) -> Result<(u64, u64), CliError> {
    let versions = newest_versions(client, part, false).await?;
    let [last, previous, ..] = &versions[..] else {
        return Err(CliError::Failed("there is no previous version; nothing was changed".into()));
    };
    if part.is_none() && last.source == "restore" {
        return Err(CliError::Failed(
            "the last change is a restore, which has replaced the history, so the previous document is no longer stored; \
             apply your copy of it, or name a version from `gogate config log`".into(),
        ));
    }
    // The versions before a revert are the reverted ones, back to the version whose content is active again.
    if let Some((reverted, restored)) = parse_revert_author(&last.by) {
        eprintln!(
            "version {reverted} was reverted automatically, so the last good version {restored} is active already, as version {}; \
             to go back further, name a version from `gogate config log`",
            last.version
        );
        return Ok((last.version, last.version));
    }
    eprintln!(
        "rolling back to version {} ({}, by {})",
        previous.version,
        previous.at,
        printable(&previous.by)
    );
    eprintln!("this undoes version {} ({}, by {})", last.version, last.at, printable(&last.by));
    Ok((previous.version, last.version))
}
