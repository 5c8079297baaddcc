//! The rules for static files that the translations of nginx and Caddy share.

pub(super) const FASTCGI_HINT: &str = "gogate runs no scripts: write the `service` of a server that does";
pub(super) const TRY_FILES_HINT: &str =
    "`files` tries the path, its index files, and then one HTML `fallback`";
pub(super) const FILES_ADVICE: &str =
    "Files: each `root` must exist on every node. Dot files and links that leave the root are not served.";

/// Returns whether `path` is the literal name of an HTML file. Other index and fallback files may be scripts,
/// whose source code must not be served.
pub(super) fn is_html_file(path: &str) -> bool {
    [".html", ".htm"].iter().any(|extension| path.ends_with(extension)) && !path.contains(['$', '{'])
}

/// Parses the arguments of `try_files`, in which one of `variables` represents the request's path. Returns the
/// fallback file if there is one, or an error if the arguments cannot be translated.
pub(super) fn parse_try_files<'a>(
    arguments: &'a [String],
    variables: &[&str],
) -> Result<Option<&'a str>, &'static str> {
    let suffix =
        |argument: &'a String| variables.iter().find_map(|variable| argument.strip_prefix(*variable));
    if arguments.first().and_then(suffix) != Some("") {
        return Err(TRY_FILES_HINT);
    }
    let others =
        arguments.iter().skip_while(|argument| matches!(suffix(argument), Some("" | "/" | "/index.html")));
    let others: Vec<&str> =
        others.filter_map(|other| other.trim_end_matches("$is_args$args").split('?').next()).collect();
    match others[..] {
        [] | ["=404"] => Ok(None),
        [fallback] | [fallback, "=404"] if is_html_file(fallback) => Ok(Some(fallback)),
        _ => Err(TRY_FILES_HINT),
    }
}
