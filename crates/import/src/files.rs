//! The rules for static files that the translations of nginx and Caddy share.

use gogate_config::spec::{FilesSpec, HeaderEditSpec, PolicySpec};

use super::{
    output::{Note, Translation},
    policies::{Policy, body_limit_policy},
};

pub(super) const SCRIPTS_ONLY_HINT: &str = "`files.php` runs only files that end in .php";
const SHARED_HEADERS_HINT: &str =
    "files and the application share a route, so both get the headers of the files, except for Cache-Control";
const SHARED_ACCESS_HINT: &str =
    "the access rules of the application also apply to these files; give public files a route of their own";
pub(super) const TRY_FILES_HINT: &str =
    "`files` tries the path, its index files, and then one HTML `fallback`";
pub(super) const EXPIRES_ADVICE: &str = "Caching: `expires` is not translated for routes that reach an application, because its errors would be cached too.";
pub(super) const SHARED_CACHING_ADVICE: &str = "Caching: on a route that also reaches an application, HTML files get `no-cache` in addition to the imported `Cache-Control`.";
pub(super) const FILES_ADVICE: &str = "Files: each `root` must exist on every node. Dot files and links that leave the root are not served. A directory without an index file counts as missing.";
pub(super) const FALLBACK_ADVICE: &str =
    "Files: an HTML `fallback` replaces only missing pages. A missing script or image gets 404.";
const PAGES_ADVICE: &str = "Files: `pages` finds /about.html for /about. It also applies a site's 404.html, _redirects and _headers.";

/// Enables `pages` if the arguments of `try_files` append `.html` to the request's path.
pub(super) fn apply_clean_urls(output: &mut Translation, arguments: &[String], files: &mut FilesSpec) {
    if arguments.iter().any(|file| matches!(file.as_str(), "$uri.html" | "{path}.html" | "{uri}.html")) {
        files.pages = Some(true);
        files.index.iter_mut().for_each(|names| names.retain(|name| is_html_file(name)));
        output.advice.insert(PAGES_ADVICE);
    }
}

/// Returns whether `path` is the literal name of an HTML file. Other index and fallback files may be scripts,
/// whose source code must not be served.
pub(super) fn is_html_file(path: &str) -> bool {
    [".html", ".htm"].iter().any(|extension| path.ends_with(extension)) && !path.contains(['$', '{'])
}

/// Returns whether `path` is the literal name of a script that `files.php` runs.
pub(super) fn is_php_file(path: &str) -> bool {
    path.rsplit_once('.').is_some_and(|(_, extension)| extension == "php") && !path.contains(['$', '{'])
}

fn is_cache_control(name: &str) -> bool {
    name.eq_ignore_ascii_case("cache-control")
}

/// Returns whether one of the `policies` adds a `Cache-Control` to the files and to the responses of an application alike.
pub(super) fn shares_cache_control(files: &FilesSpec, policies: &[Policy]) -> bool {
    let adds = |policy: &Policy| {
        matches!(policy, Policy::Inline { spec, .. }
            if spec.response_headers.iter().flat_map(|edit| edit.add.keys()).any(|name| is_cache_control(name)))
    };
    (files.php.is_some() || files.fallback_service.is_some()) && policies.iter().any(adds)
}

/// Returns whether a `Cache-Control` that one of the `policies` adds can meet no other value than gogate's default for pages.
pub(super) fn has_default_caching(files: &FilesSpec, policies: &[Policy]) -> bool {
    let edits = policies.iter().filter_map(|policy| match policy {
        Policy::Inline { spec, .. } => spec.response_headers.as_ref(),
        Policy::External(_) => None,
    });
    let names = edits.flat_map(|edit| edit.set.keys().chain(edit.add.keys()));
    files.php.is_none()
        && files.fallback_service.is_none()
        && names.filter(|name| is_cache_control(name)).count() == 1
}

/// Sets `Cache-Control` instead of adding it, because the default `no-cache` of pages would override an added lifetime.
pub(super) fn replace_default_caching(edit: &mut HeaderEditSpec) {
    edit.set.extend(edit.add.clone().into_iter().filter(|(name, _)| is_cache_control(name)));
    edit.add.retain(|name, _| !is_cache_control(name));
}

/// Returns the policies of a route that serves files with the policies `files`, and passes other requests to an
/// application with the policies `application`. `note` quotes the setting that joins the two.
pub(super) fn join_policies(
    output: &mut Translation,
    files: &[Policy],
    application: &[Policy],
    note: &Note,
) -> Vec<Policy> {
    let specs = || {
        application
            .iter()
            .filter_map(|policy| if let Policy::Inline { spec, .. } = policy { Some(spec) } else { None })
    };
    // A response of the application must not be cached for as long as a file, or get a header twice.
    let is_shared = |name: &String| {
        let mut added = specs().flat_map(|spec| &spec.response_headers).flat_map(|edit| edit.add.keys());
        !is_cache_control(name) && !added.any(|other| other.eq_ignore_ascii_case(name))
    };
    let restricts = |spec: &PolicySpec| {
        spec.ip_allow.is_some()
            || spec.ip_deny.is_some()
            || spec.basic_auth.is_some()
            || spec.forward_auth.is_some()
    };
    if application.iter().any(|policy| {
        !files.contains(policy) && matches!(policy, Policy::Inline { spec, .. } if restricts(spec))
    }) {
        output.add_note(Note { hint: SHARED_ACCESS_HINT.into(), ..note.clone() });
    }
    let mut joined = Vec::new();
    for policy in files.iter().filter(|policy| !application.contains(policy)) {
        match policy {
            _ if policy.body_limit().is_some() => {}
            Policy::Inline { hint, spec } if spec.response_headers.is_some() => {
                let mut edit = spec.response_headers.clone().unwrap_or_default();
                let is_repeated = |(name, value): (&String, &String)| {
                    specs()
                        .flat_map(|spec| &spec.response_headers)
                        .any(|own| own.add.get(name) == Some(value))
                };
                output
                    .advice
                    .extend(edit.set.keys().any(|name| is_cache_control(name)).then_some(EXPIRES_ADVICE));
                edit.set.retain(|name, _| !is_cache_control(name));
                if !edit.set.is_empty() || !edit.add.iter().all(is_repeated) {
                    output.add_note(Note { hint: SHARED_HEADERS_HINT.into(), ..note.clone() });
                }
                edit.add.retain(|name, _| is_shared(name));
                if !edit.set.is_empty() || !edit.add.is_empty() {
                    joined.push(Policy::new(
                        hint,
                        PolicySpec { response_headers: Some(edit), ..Default::default() },
                    ));
                }
            }
            _ => joined.push(policy.clone()),
        }
    }
    let limit = lower_body_limit(output, files, application);
    joined.extend(limit.clone().filter(|limit| !application.contains(limit)));
    let applies = |policy: &&Policy| policy.body_limit().is_none() || Some(*policy) == limit.as_ref();
    joined.extend(application.iter().filter(applies).cloned());
    joined
}

/// Returns a policy with the lower body limit of two locations, because nginx checks a request in both. A location without
/// a `body_limit` policy has the limit of the document. Returns `None` if neither location has such a policy.
fn lower_body_limit(output: &Translation, files: &[Policy], application: &[Policy]) -> Option<Policy> {
    let own = [application, files].map(|policies| policies.iter().find(|one| one.body_limit().is_some()));
    own.iter().flatten().next()?;
    let default = output.document.limits.as_ref().and_then(|limits| limits.body_bytes.clone());
    let default = default.map(|limit| Policy::new("body-limit", body_limit_policy(limit)));
    own.into_iter().filter_map(|own| own.or(default.as_ref())).min_by_key(|one| one.body_limit()).cloned()
}

/// Parses the arguments of `try_files`, in which one of `variables` represents the request's path. Returns the
/// fallback file if there is one, or an error if the arguments cannot be translated.
pub(super) fn parse_try_files<'a>(
    arguments: &'a [String],
    variables: &[&str],
) -> Result<Option<&'a str>, &'static str> {
    let suffix =
        |argument: &'a String| variables.iter().find_map(|variable| argument.strip_prefix(*variable));
    let tried_count = arguments
        .iter()
        .take_while(|argument| matches!(suffix(argument), Some("" | "/" | "/index.html" | ".html")))
        .count();
    let (tried, others) = arguments.split_at(tried_count);
    // Caddy keeps the request's path if it finds none of the files.
    let keeps_path = variables.contains(&"{path}") && !tried.is_empty() && others.is_empty();
    if !keeps_path && !tried.iter().any(|argument| suffix(argument) == Some("")) {
        return Err(TRY_FILES_HINT);
    }
    let others: Vec<&str> =
        others.iter().filter_map(|other| other.trim_end_matches("$is_args$args").split('?').next()).collect();
    match others[..] {
        [] | ["=404"] => Ok(None),
        ["/"] if variables.contains(&"{path}") => Ok(Some("/index.html")),
        [fallback] | [fallback, "=404"] if is_html_file(fallback) => Ok(Some(fallback)),
        _ => Err(TRY_FILES_HINT),
    }
}
