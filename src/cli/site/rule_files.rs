//! Checks the files `_redirects` and `_headers` of a site before it is published.

use std::{collections::BTreeSet, fs::File, io::Read};

use gogate_site::rules::{
    HEADERS_FILE, HeaderRules, IgnoredLine, REDIRECTS_FILE, RULES_BYTES_MAX, RedirectRules,
};

use super::directory::LocalFile;
use crate::cli::output::printable;

/// Prints a warning for each line that will have no effect.
pub(super) fn warn_of_ignored_lines(files: &[LocalFile]) {
    if let Some(bytes) = read(files, REDIRECTS_FILE) {
        let (rules, ignored) = RedirectRules::parse(&bytes);
        warn(REDIRECTS_FILE, ignored);
        warn_of_shadowed_rules(&rules, files);
    }
    if let Some(bytes) = read(files, HEADERS_FILE) {
        warn(HEADERS_FILE, HeaderRules::parse(&bytes).1);
    }
}

/// Returns `None` if the site lacks the file. A read error is ignored here, because the upload reports it.
fn read(files: &[LocalFile], path: &str) -> Option<Vec<u8>> {
    let (file, mut bytes) = (files.iter().find(|file| file.path == path)?, Vec::new());
    File::open(&file.source).ok()?.take(RULES_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

fn warn(file: &str, ignored: Vec<IgnoredLine>) {
    for IgnoredLine { line, problem } in ignored {
        match line {
            0 => eprintln!("warning: {file} is ignored: {problem}"),
            _ => eprintln!("warning: {file}:{line} is ignored: {problem}"),
        }
    }
}

/// Cloudflare Pages follows a redirect even if a file has the same path, so a site from there may depend on that.
fn warn_of_shadowed_rules(rules: &RedirectRules, files: &[LocalFile]) {
    let paths: BTreeSet<&str> = files.iter().map(|file| file.path.as_str()).collect();
    for source in BTreeSet::from_iter(rules.unforced_exact_paths()) {
        let candidates = ["", ".html", "/index.html"].map(|suffix| format!("{source}{suffix}"));
        if let Some(file) =
            candidates.iter().filter_map(|file| file.strip_prefix('/')).find(|file| paths.contains(file))
        {
            eprintln!(
                "warning: {REDIRECTS_FILE}: the file {} takes precedence over the rule for its path; to redirect anyway, write the status as 301!",
                printable(file)
            );
        }
    }
}
