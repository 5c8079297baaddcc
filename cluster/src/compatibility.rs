//! Compatibility checks against the cluster's data format version.
//!
//! [`check_joining_node_supports_format`] decides whether a node may join. [`check_command_format`] is the
//! only check that keeps new commands out of the log until every member supports them.

use crate::state::Command;

/// The format version that is assumed for an old build which does not report one.
const DEFAULT_PEER_FORMAT_VERSION: u8 = 2;

/// Checks that a build which supports the formats `oldest..=format` can join a cluster that uses format
/// `current`.
pub(crate) fn check_joining_node_supports_format(format: u8, oldest: u8, current: u8) -> Result<(), String> {
    let advice = if format < current {
        "install the gogate that the other nodes run"
    } else if oldest > current {
        "update the other nodes first, or install a gogate in between"
    } else {
        return Ok(());
    };
    Err(format!(
        "the cluster writes format {current}, and its build understands formats {oldest} to {format}: {advice}"
    ))
}

/// Returns an error if `command` needs a newer data format version than `format`, which the cluster uses.
pub(crate) fn check_command_format(format: u8, command: &Command) -> Result<(), String> {
    let needed = command.format();
    // Always allow `RaiseFormat`, the command that upgrades the data format. It is proposed only after all
    // members were found to support the new format.
    if needed <= format || matches!(command, Command::RaiseFormat { .. }) {
        return Ok(());
    }
    Err(format!("this needs format {needed}, and the cluster still writes {format}: update all nodes first"))
}

/// Converts the format version in a peer's message. Old builds leave the field at 0.
pub(crate) fn format_version_from_message(format: u32) -> u8 {
    match format {
        0 => DEFAULT_PEER_FORMAT_VERSION,
        format => u8::try_from(format).unwrap_or(u8::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_may_join_only_if_it_supports_the_cluster_format() {
        assert_eq!(check_joining_node_supports_format(5, 3, 3), Ok(()));
        assert_eq!(check_joining_node_supports_format(5, 3, 5), Ok(()));
        let newer = check_joining_node_supports_format(5, 3, 6).unwrap_err();
        assert!(newer.contains("writes format 6") && newer.contains("formats 3 to 5"), "{newer}");
        let older = check_joining_node_supports_format(5, 3, 2).unwrap_err();
        assert!(older.contains("update the other nodes first"), "{older}");
    }

    #[test]
    fn a_missing_format_defaults_to_2_and_an_oversized_one_saturates() {
        assert_eq!([0, 3, 1000].map(format_version_from_message), [2, 3, u8::MAX]);
    }
}
