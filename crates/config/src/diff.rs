//! Unified diffs between documents.

use std::time::Duration;

/// Time limit for finding a minimal diff. After the limit, the diff is correct but may be larger.
const MINIMAL_DIFF_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the unified diff from `old` to `new`, or an empty string if they are equal.
#[must_use]
pub fn diff(old_name: &str, old: &str, new_name: &str, new: &str) -> String {
    let mut config = similar::TextDiff::configure();
    let diff = config.timeout(MINIMAL_DIFF_TIMEOUT).diff_lines(old, new);
    diff.unified_diff().context_radius(3).header(old_name, new_name).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_uses_the_unified_format() {
        let (old, new) = ("a\nb\nc\n", "a\nB\nc\n");
        assert_eq!(diff("1", old, "2", new), "--- 1\n+++ 2\n@@ -1,3 +1,3 @@\n a\n-b\n+B\n c\n");
        assert_eq!(diff("1", old, "2", old), "");
    }
}
