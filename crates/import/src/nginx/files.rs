//! Translates `root`, `alias`, `index`, `autoindex` and `try_files`.

use gogate_config::spec::{FilesSpec, PolicySpec};

use super::{
    NginxTranslator,
    fallbacks::{REQUEST_FILES, parse_script_target, path_info_advice},
    file_tests::target_for_all_paths,
    scope::Scope,
};
use crate::{
    cases::{Action, PendingStep, RouteOutcome},
    changes::{PathRewrite, prepend_rewrite_to_outcome, replace_path},
    files::{
        FALLBACK_ADVICE, FILES_ADVICE, TRY_FILES_HINT, apply_clean_urls, is_html_file, is_php_file,
        parse_try_files,
    },
    output::Note,
    policies::Policy,
    syntax::Directive,
    values::{convert_rewrite_target, escape_regex, list_contains, percent_encode_path, rewrite_regex},
};

const ROOT_HINT: &str = "write `files` with an absolute `root`";

const PROTECTED_INDEX_HINT: &str =
    "nginx applies these access rules to the index file of a directory too; also match the directory's path";

const QUERY_ADVICE: &str =
    "PHP: index scripts also get the parameters that `try_files` adds for its fallback.";
const PAGE_CACHING_HINT: &str =
    "Cache-Control is left out, because the fallback page would get it too; set it on a route for the assets";
const INDEX_HINT: &str = "an index file is HTML, or a PHP script that a `fastcgi_pass` runs";

impl<'a> NginxTranslator<'a> {
    /// Notes the headers that nginx adds to the fallback page, for which it selects another location.
    fn note_headers_of_fallback(&mut self, fallback: &str, location: &Directive, scope: &Scope<'a>) {
        let headers = locations_of_fallback(fallback, location, scope)
            .flat_map(|other| other.children_named("add_header"));
        for header in headers.filter(|header| !is_default_caching(header)) {
            self.output.add_note(header.note("also add this header to the route that has the `fallback`"));
        }
    }

    /// Notes the headers of the locations that nginx selects for the index files within `location`.
    fn note_headers_of_index_files(&mut self, location: &Directive, scope: &Scope<'a>) {
        let own = matched_path(location);
        let of_index_files = scope.blocks.iter().copied().flatten().filter(|other| {
            let path = matched_path(other);
            other.name == "location" && path != own && path.starts_with(own) && path.ends_with("/index.html")
        });
        for header in of_index_files
            .flat_map(|other| other.children_named("add_header"))
            .filter(|header| !is_default_caching(header))
        {
            self.output
                .add_note(header.note("also add this header to a route for the directory of the index file"));
        }
    }

    /// Translates a location that serves files. `policies` are its access rules.
    pub(super) fn translate_files(
        &mut self,
        location: &Directive,
        scope: &Scope<'a>,
        try_files: Option<&Directive>,
        policies: Vec<Policy>,
    ) -> Result<RouteOutcome, Note> {
        let Some(try_files) = try_files else {
            return self.files_outcome(
                location,
                scope,
                None,
                index_names(scope, self.uses_fastcgi)?,
                policies,
            );
        };
        if let Some((last, tried)) = try_files.arguments.split_last()
            && let Some(target) = parse_script_target(&format!("/{}", last.trim_start_matches('/')))
                .filter(|_| self.uses_fastcgi)
            && try_files.has_argument("$uri")
            && tried.iter().all(|file| REQUEST_FILES.contains(&file.as_str()))
        {
            let mut outcome =
                self.translate_files_before_application(location, scope, try_files, policies)?;
            self.output.advice.extend(path_info_advice(last));
            self.output
                .advice
                .extend((target.query.is_some() && try_files.has_argument("$uri/")).then_some(QUERY_ADVICE));
            outcome.policies.extend(target.query_policy("^.*$"));
            let step = PendingStep::FindScripts { fallback: Some(target.script), note: try_files.note("") };
            return Ok(RouteOutcome { pending: Some(step.into()), ..outcome });
        }
        let (_, rewrite) = find_root(location, scope).ok_or_else(|| location_note(location, ROOT_HINT))?;
        let fallback = find_fallback(try_files, location, scope, rewrite.as_ref())
            .map_err(|hint| try_files.note(hint))?;
        if fallback.is_some()
            && let Some(path) = try_files.arguments.iter().find(|path| is_html_file(path))
        {
            self.note_headers_of_fallback(path, location, scope);
        }
        let mut index = index_names(scope, self.uses_fastcgi)?;
        if try_files.has_argument("$uri.html") && index.iter().flatten().any(|name| is_php_file(name)) {
            self.output.add_note(try_files.note("a route with `pages` runs no index scripts"));
        }
        if !try_files.has_argument("$uri/") {
            index.iter_mut().for_each(|names| names.retain(|name| !is_php_file(name)));
        }
        let has_page_headers = fallback.is_some()
            && try_files
                .arguments
                .last()
                .is_some_and(|page| locations_of_fallback(page, location, scope).next().is_some());
        let mut outcome = self.files_outcome(location, scope, fallback, index, policies)?;
        if has_page_headers
            && outcome.policies.iter_mut().map(remove_cache_control).filter(|was_set| *was_set).count() > 0
        {
            outcome.policies.retain(
                |policy| !matches!(policy, Policy::Inline { spec, .. } if **spec == PolicySpec::default()),
            );
            self.output.add_note(try_files.note(PAGE_CACHING_HINT));
        }
        if let Action::Files(files) = &mut outcome.action {
            apply_clean_urls(&mut self.output, &try_files.arguments, files);
        }
        Ok(outcome)
    }

    /// Translates the files that `try_files` looks for before it passes the request to an application.
    pub(super) fn translate_files_before_application(
        &mut self,
        location: &Directive,
        scope: &Scope<'a>,
        try_files: &Directive,
        policies: Vec<Policy>,
    ) -> Result<RouteOutcome, Note> {
        let index = if try_files.has_argument("$uri/") {
            index_names(scope, self.uses_fastcgi)?.unwrap_or_else(|| vec!["index.html".into()])
        } else {
            try_files.has_argument("$uri/index.html").then(|| "index.html".into()).into_iter().collect()
        };
        self.files_outcome(location, scope, None, Some(index), policies)
    }

    /// Translates a `try_files` whose `named` location rewrites all paths to one page. Returns `None` for other named locations.
    pub(super) fn translate_page_fallback(
        &mut self,
        location: &Directive,
        scope: &Scope<'a>,
        [try_files, named]: [&Directive; 2],
        policies: &[Policy],
    ) -> Option<RouteOutcome> {
        let ([rewrite], (_, tried)) = (named.children(), try_files.arguments.split_last()?) else {
            return None;
        };
        let target =
            scope.expand_variables(&target_for_all_paths(rewrite).filter(|_| rewrite.name == "rewrite")?)?;
        let index = scope.directive_value("index").unwrap_or("index.html");
        let page = Some(if target == "/" { target + index } else { target })
            .filter(|page| page.starts_with('/') && is_html_file(page))?;
        let equivalent = try_files.derive("try_files", tried.iter().chain([&page]));
        let has_own_root =
            scope.blocks.iter().skip(2).copied().flatten().any(|one| list_contains("root alias", &one.name));
        let outcome = match rewrite.argument(2) {
            _ if !scope.subdirectory.is_empty() || try_files.has_argument("$uri.html") => return None,
            "break" if !has_own_root && parse_try_files(&equivalent.arguments, &["$uri"]).is_ok() => {
                self.files_outcome(location, scope, Some(page), None, policies.to_vec())
            }
            "" | "last" => self.translate_files(location, scope, Some(&equivalent), policies.to_vec()),
            _ => return None,
        };
        outcome.ok().inspect(|_| named.mark_with_block())
    }

    fn files_outcome(
        &mut self,
        location: &Directive,
        scope: &Scope<'a>,
        fallback: Option<String>,
        index: Option<Vec<String>>,
        mut policies: Vec<Policy>,
    ) -> Result<RouteOutcome, Note> {
        let no_root = || location_note(location, ROOT_HINT);
        let (root, rewrite) = find_root(location, scope).ok_or_else(no_root)?;
        policies.extend(self.translate_expires(scope));
        if let Some(etag) = scope.last_directive_named("etag").filter(|etag| etag.argument(0) == "off") {
            self.output.add_note(etag.note("files get an `ETag`, which is the same on all nodes"));
        }
        let media_types = self.translate_types(scope);
        let tries_directories = location.children_named("try_files").all(|own| own.has_argument("$uri/"));
        let browse = (scope.directive_value("autoindex") == Some("on") && tries_directories).then_some(true);
        let pages: Option<Vec<String>> =
            index.as_ref().map(|names| names.iter().filter(|name| is_html_file(name)).cloned().collect());
        let has_pages = pages.as_ref().is_none_or(|names| !names.is_empty());
        if let Some(other) = find_protected_index(pages.as_deref(), location, scope).filter(|_| has_pages) {
            return Err(other.note(PROTECTED_INDEX_HINT));
        }
        if has_pages && fallback.is_none() {
            self.note_headers_of_index_files(location, scope);
        }
        self.output.advice.extend(fallback.as_ref().map(|_| FALLBACK_ADVICE));
        let pending = (pages != index)
            .then(|| PendingStep::FindScripts { fallback: None, note: location_note(location, "") }.into());
        let files =
            FilesSpec { root: Some(root), index, fallback, browse, media_types, ..FilesSpec::default() };
        policies.extend(self.response_policies(scope, "proxy_hide_header"));
        self.output.advice.insert(FILES_ADVICE);
        let outcome = RouteOutcome { policies, pending, ..RouteOutcome::new(Action::Files(Box::new(files))) };
        rewrite.iter().try_fold(outcome, prepend_rewrite_to_outcome).ok_or_else(no_root)
    }
}

/// Returns whether a header is needless for a page, because `files` already makes browsers revalidate pages.
fn is_default_caching(header: &Directive) -> bool {
    list_contains("cache-control expires pragma", &header.argument(0).to_ascii_lowercase())
        && !header.argument(1).contains("no-store")
}

/// Removes `Cache-Control` from the headers that a policy sets, and returns whether it was among them.
fn remove_cache_control(policy: &mut Policy) -> bool {
    let Policy::Inline { hint, spec } = &*policy else { return false };
    let Some(mut edit) = spec.response_headers.clone() else { return false };
    for headers in [&mut edit.set, &mut edit.add] {
        headers.retain(|name, _| !name.eq_ignore_ascii_case("cache-control"));
    }
    let was_set = Some(&edit) != spec.response_headers.as_ref();
    let response_headers =
        Some(edit).filter(|edit| !(edit.set.is_empty() && edit.add.is_empty() && edit.remove.is_empty()));
    *policy = Policy::new(hint, PolicySpec { response_headers, ..Default::default() });
    was_set
}

/// Returns a note that quotes a location without its block.
fn location_note(location: &Directive, hint: &str) -> Note {
    let text = format!("{} {}", location.name, location.arguments.join(" "));
    Note::new(&location.position, text.trim(), hint)
}

fn matched_path(location: &Directive) -> &str {
    location.arguments.last().map_or("", String::as_str)
}

/// Returns the directory of the innermost `root` or `alias`, and the rewrite that maps paths into it.
pub(super) fn find_root(location: &Directive, scope: &Scope<'_>) -> Option<(String, Option<PathRewrite>)> {
    let directive =
        scope.blocks.iter().rev().copied().flatten().find(|one| one.name == "root" || one.name == "alias")?;
    if directive.name == "alias" && location.argument(0).starts_with('~') {
        return split_regex_alias(location, scope);
    }
    let root = scope.expand_variables(directive.argument(0)).filter(|root| root.starts_with('/'))?;
    if directive.name == "root" {
        let root = if scope.subdirectory.is_empty() {
            root
        } else {
            [root.trim_end_matches('/'), &scope.subdirectory].concat()
        };
        return Some((root, scope.rewrite.clone().map(PathRewrite::Replace)));
    }
    // An inherited alias replaces the prefix of an enclosing location, which is not known here.
    location.children_named("alias").next().filter(|_| scope.rewrite.is_none())?;
    let prefix = matched_path(location).trim_end_matches('/');
    // A location with a dot may be an alias for a file, such as `/favicon.ico`, or for a directory, such as `/v1.2`.
    let may_be_file = !root.ends_with('/')
        && matched_path(location).rsplit('/').next()?.trim_start_matches('.').contains('.');
    match location.argument(0) {
        modifier if modifier.starts_with('@') => None,
        "=" => {
            let (directory, name) = root.split_at(root.rfind('/')?);
            Some((directory.into(), Some(replace_path("^.*$", &percent_encode_path(name)))))
        }
        _ if may_be_file => {
            let (directory, name) = root.split_at(root.rfind('/')?);
            // The expression matches every path of the location, so that no other file of `directory` is served.
            let regex = format!("^(?:{}(/.*)|.*)$", escape_regex(&percent_encode_path(prefix)));
            let target = format!("{}${{1}}", percent_encode_path(name));
            Some((directory.into(), Some(replace_path(&regex, &target))))
        }
        _ => {
            Some((root, (!prefix.is_empty()).then(|| PathRewrite::StripPrefix(percent_encode_path(prefix)))))
        }
    }
}

/// Splits an alias with captures, such as `/srv/images/$1`, into its fixed directory and a rewrite for the rest.
fn split_regex_alias(location: &Directive, scope: &Scope<'_>) -> Option<(String, Option<PathRewrite>)> {
    let alias = location.children_named("alias").next().filter(|_| scope.rewrite.is_none())?.argument(0);
    let alias = scope.expand_known_variables(alias);
    let (directory, rest) = alias.split_at(alias.split('$').next()?.rfind('/')?);
    let flags = if location.argument(0) == "~*" { "(?i)" } else { "" };
    let regex = format!("{flags}{}", rewrite_regex(location.argument(1))?);
    let rewrite = replace_path(&regex, &convert_rewrite_target(rest)?);
    directory.starts_with('/').then(|| (directory.into(), Some(rewrite)))
}

/// Returns the names of the index files, or `None` if they are gogate's default.
fn index_names(scope: &Scope<'_>, allows_scripts: bool) -> Result<Option<Vec<String>>, Note> {
    let mut names = Vec::new();
    for directive in scope.directives_named("index") {
        // A last entry such as `/index.php$request_uri` is for directories without an index file, which get the fallback.
        let own =
            directive.arguments.iter().filter(|name| !allows_scripts || parse_script_target(name).is_none());
        // A name without an extension comes from the next line, after a missing semicolon.
        let own = own.filter(|name| name.contains(['.', '$']) || *name == directive.argument(0));
        if !own.clone().all(|name| is_html_file(name) || allows_scripts && is_php_file(name)) {
            return Err(directive.note(INDEX_HINT));
        }
        names.extend(own.cloned());
    }
    Ok(Some(names).filter(|names| !names.is_empty() && *names != ["index.html"]))
}

/// Returns a location with access rules that nginx may select for the index file of a directory in `location`.
fn find_protected_index<'a>(
    index: Option<&[String]>,
    location: &Directive,
    scope: &Scope<'a>,
) -> Option<&'a Directive> {
    let own = matched_path(location);
    if location.argument(0).starts_with('~') || (location.argument(0) == "=" && !own.ends_with('/')) {
        return None;
    }
    let is_index = |path: &str| {
        index.map_or(path.ends_with("/index.html"), |names| names.iter().any(|name| path.ends_with(name)))
    };
    let restricts = |rule: &Directive| {
        list_contains("auth_request auth_basic deny", &rule.name) && rule.argument(0) != "off"
    };
    let locations = scope.blocks.iter().copied().flatten().filter(|other| other.name == "location");
    // The proxy applies a protection to the index file by itself, but not the 503 of a location that cannot be translated.
    let always_translates = |other: &Directive| {
        other.argument(0) == "="
            && matches!(other.children(), [only] if only.name == "deny" && only.arguments == ["all"])
    };
    locations.filter(|other| other.children().iter().any(restricts) && !always_translates(other)).find(
        |other| {
            let path = matched_path(other);
            match other.argument(0) {
                // `phtml` is common in the lists of denied extensions, and matches no index file.
                "~" | "~*" => location.argument(0) != "^~" && path.replace("phtml", "").contains("htm"),
                _ => path.len() > own.len() && path.starts_with(own) && is_index(path),
            }
        },
    )
}

/// Returns the fallback of `try_files` as a path below the root. nginx selects a location for the fallback
/// again, so the fallback must not belong to a location with other content or access rules.
fn find_fallback(
    try_files: &Directive,
    location: &Directive,
    scope: &Scope<'_>,
    rewrite: Option<&PathRewrite>,
) -> Result<Option<String>, &'static str> {
    let Some(fallback) = parse_try_files(&try_files.arguments, &["$uri"])? else { return Ok(None) };
    let only_sets_headers =
        |other: &Directive| other.children().iter().all(|one| list_contains("add_header expires", &one.name));
    if !fallback.starts_with(matched_path(location))
        || !locations_of_fallback(fallback, location, scope).all(only_sets_headers)
    {
        return Err("the fallback belongs to another location");
    }
    let below_root = match rewrite {
        None => Some(fallback),
        Some(PathRewrite::StripPrefix(prefix)) => fallback.strip_prefix(prefix.as_str()),
        Some(_) => None,
    };
    below_root.map(|path| Some(path.into())).ok_or(TRY_FILES_HINT)
}

/// Returns the locations that nginx may select for `fallback` instead of `location`.
fn locations_of_fallback<'a>(
    fallback: &str,
    location: &Directive,
    scope: &Scope<'a>,
) -> impl Iterator<Item = &'a Directive> {
    let locations = scope.blocks.iter().copied().flatten().filter(|other| other.name == "location");
    locations.filter(move |other| {
        let path = matched_path(other);
        match other.argument(0) {
            "~" | "~*" => path.contains("htm"),
            _ => path.len() > matched_path(location).len() && fallback.starts_with(path),
        }
    })
}
