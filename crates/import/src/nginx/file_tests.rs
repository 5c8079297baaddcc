//! Reduces the many ways in which configurations test for a file to a `try_files` for the request's own path.

use super::{
    fallbacks::{REQUEST_FILES, parse_script_target},
    rewrite_targets::parse_location_target,
    scope::Scope,
};
use crate::{output::Translation, syntax::Directive, values::list_contains};

/// The names that configurations try only because `try_files` needs two arguments.
const MISSING_FILES: [&str; 5] = ["_", "/dev/null", "/nonexistent", "/non-existent", "/does_not_exist"];

/// Replaces each `if (!-e $request_filename)` that rewrites the missing paths of a location to scripts with the equivalent `try_files`.
pub(super) fn convert_to_try_files(block: &mut [Directive]) {
    for directive in block {
        let Some(children) = &mut directive.block else { continue };
        if directive.name == "server" {
            move_test_into_locations(children);
        }
        convert_to_try_files(children);
        let is_step = |one: &Directive| {
            list_contains("if rewrite return try_files", &one.name) || one.name.ends_with("_pass")
        };
        let is_only_test = children.iter().all(|one| one.name != "try_files" && !one.name.ends_with("_pass"));
        if let Some(last) =
            children.iter().rposition(is_step).filter(|_| directive.name == "location" && is_only_test)
            && let Some(equivalent) = equivalent_directives(&children[last])
        {
            children.splice(last..=last, equivalent);
        }
    }
}

/// Moves a server's test for missing files into its locations, if each location uses the server's root.
fn move_test_into_locations(server: &mut Vec<Directive>) {
    let Some(last) = server.iter().rposition(|one| list_contains("if rewrite return", &one.name)) else {
        return;
    };
    let has = |location: &Directive, names: &str| {
        location.children().iter().any(|one| list_contains(names, &one.name))
    };
    let is_plain = |location: &Directive| {
        !has(location, "root alias proxy_pass location")
            && (has(location, "fastcgi_pass") || !has(location, "try_files rewrite if"))
    };
    if equivalent_directives(&server[last]).is_none()
        || !server.iter().filter(|one| one.name == "location").all(is_plain)
    {
        return;
    }
    let test = server.remove(last);
    if !server.iter().any(|one| one.name == "location" && one.arguments == ["/"]) {
        server.push(Directive { block: Some(Vec::new()), ..test.derive("location", ["/"]) });
    }
    for location in server.iter_mut().filter(|one| one.name == "location" && !has(one, "fastcgi_pass return"))
    {
        location.block.get_or_insert_default().push(test.clone());
    }
}

/// Returns a `try_files` and the named location that it needs, if any.
fn equivalent_directives(test: &Directive) -> Option<Vec<Directive>> {
    let tried: &[&str] = match (test.name.as_str(), test.arguments.concat().as_str()) {
        ("if", "(!-e$request_filename)") => &["$uri", "$uri/"],
        ("if", "(!-f$request_filename)") => &["$uri"],
        _ => return None,
    };
    let try_files = |last: &str| test.derive("try_files", tried.iter().copied().chain([last]));
    let leads_to_script = |one: &Directive| {
        one.name == "rewrite"
            && matches!(one.argument(2), "" | "last")
            && parse_script_target(one.argument(1)).is_some()
    };
    let mut rewrites: Vec<_> =
        test.children().iter().take_while(|one| one.name != "break").cloned().collect();
    let last = rewrites.len().checked_sub(1).filter(|_| rewrites.iter().all(leads_to_script))?;
    if let [rewrite] = &rewrites[..]
        && let Some(target) = target_for_all_paths(rewrite)
    {
        return Some(vec![try_files(&target)]);
    }
    rewrites[last].arguments.resize(3, "last".into());
    rewrites.push(test.derive("return", ["404"]));
    let name = "@(missing files)";
    Some(vec![try_files(name), Directive { block: Some(rewrites), ..test.derive("location", [name]) }])
}

/// Returns the target of a `rewrite` in terms of `$uri`, if the rewrite applies to every path.
pub(super) fn target_for_all_paths(rewrite: &Directive) -> Option<String> {
    match rewrite.argument(0).trim_start_matches('^').trim_end_matches('$') {
        "(.*)" | "(.+)" => Some(rewrite.argument(1).replace("$1", "$uri")),
        "" | "." | ".*" | "/(.*)" if !rewrite.argument(1).contains("$1") => {
            Some(rewrite.argument(1).to_owned())
        }
        _ => None,
    }
}

/// Removes the files that cannot exist from a `try_files`. If the directive looks elsewhere than at the request's path, as in
/// `/public$uri` or `/files/$1`, that difference moves into the returned scope.
pub(super) fn simplify_try_files<'a>(
    output: &mut Translation,
    try_files: &Directive,
    location: &Directive,
    scope: &Scope<'a>,
) -> (Directive, Scope<'a>) {
    let mut tried: Vec<_> = try_files
        .arguments
        .iter()
        .map(|file| scope.expand_known_variables(file).replace("/$uri", "$uri"))
        .collect();
    let (mut last, mut scope) = (tried.pop().unwrap_or_default(), scope.clone());
    if is_unreachable_script(&last, &scope) {
        last = "=404".into();
    }
    tried.retain(|file| !file.starts_with('@') && !MISSING_FILES.contains(&file.as_str()));
    // Files that precede the request's own path are overrides, such as a page cache, a maintenance page or `$uri$webp_suffix`.
    let overrides =
        tried.iter().take_while(|file| !file.starts_with("$uri") || file.starts_with("$uri$")).count();
    if overrides > 0 && tried.iter().any(|file| file == "$uri") {
        let skipped: Vec<_> = tried.drain(..overrides).collect();
        output.add_note(try_files.note(&format!("gogate does not look for {}", skipped.join(" or "))));
    }
    let has_plain_root = scope.rewrite.is_none() && scope.directive_value("alias").is_none();
    if let Some(first) =
        tried.first().filter(|first| first.starts_with('/') && has_plain_root && last.starts_with(['=', '@']))
    {
        let directory = first.strip_suffix("$uri").filter(|directory| !directory.contains('$'));
        let below = |file: &String| {
            file.strip_prefix(directory?).filter(|rest| REQUEST_FILES.contains(rest)).map(str::to_owned)
        };
        if let Some(files) = tried.iter().map(below).collect::<Option<Vec<_>>>() {
            scope.subdirectory.extend(directory);
            tried = files;
        } else if let Some(rewrite) =
            parse_location_target(location, first).filter(|_| tried.len() == 1 && last == "=404")
        {
            (scope.rewrite, tried) = (Some(rewrite), vec!["$uri".into()]);
        }
    }
    (try_files.derive("try_files", tried.into_iter().chain([last])), scope)
}

/// Returns whether `target` is a script without its leading slash, which nginx appends to the root and therefore never finds.
fn is_unreachable_script(target: &str, scope: &Scope<'_>) -> bool {
    let names_script = |one: &&Directive| one.name == "fastcgi_param" && one.argument(0) == "SCRIPT_FILENAME";
    !target.starts_with('/')
        && parse_script_target(&format!("/{target}")).is_some()
        && Directive::descendants(scope.blocks[1])
            .into_iter()
            .filter(names_script)
            .all(|one| one.argument(1).contains("_root$"))
}
