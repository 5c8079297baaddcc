//! Converts a `route` that serves existing files with `pass_thru` before `php_fastcgi`, as Nextcloud's Caddyfile does, to the usual
//! order, in which a plain `file_server` follows `php_fastcgi`.

use super::matchers::translate_path_pattern;
use crate::{cases::Condition, output::Translation, syntax::Directive, values::list_contains};

/// The paths that can run a script other than the fallback.
const SCRIPT_PATTERNS: [&str; 3] = ["*.php", "*.php/*", "*/"];
const HEADERS_HINT: &str = "these files get the later directives, such as `redir`, instead of their headers, because a route cannot test whether a file exists";

pub(super) fn move_file_servers_behind_php(output: &mut Translation, block: &mut [Directive]) {
    for directive in block {
        let Some(children) = &mut directive.block else { continue };
        move_file_servers_behind_php(output, children);
        if let Some(position) = find_file_server(children).filter(|_| directive.name == "route") {
            move_file_server(output, children, position);
        }
    }
}

/// Returns the definition of the named matcher that `directive` uses.
fn matcher_of<'a>(directive: &Directive, block: &'a [Directive]) -> Option<&'a Directive> {
    block.iter().find(|one| one.name.starts_with('@') && one.name == directive.argument(0))
}

/// Returns the position of a file server that passes only scripts, directories and missing files on to `php_fastcgi`.
fn find_file_server(block: &[Directive]) -> Option<usize> {
    let position = block.iter().position(|one| {
        one.name == "file_server" && matches!(one.children(), [only] if only.name == "pass_thru")
    })?;
    let [server, between @ .., php] = &block[position..] else { return None };
    let serves_all_files = matcher_of(server, block).is_some_and(|matcher| {
        let mut patterns = matcher.arguments.iter().skip(2);
        [matcher.argument(0), matcher.argument(1)] == ["not", "path"]
            && patterns.all(|pattern| pattern.contains(".php") || pattern == "/" || pattern.ends_with("*/"))
    });
    let leads_to_front_controller =
        |one: &Directive| one.name == "rewrite" && one.argument(1) == "/index.php{path}";
    let is_convertible = serves_all_files
        && server.arguments.len() == 1
        && php.name == "php_fastcgi"
        && php.arguments.len() == 1
        && between.iter().all(|one| one.name.starts_with('@') || leads_to_front_controller(one));
    is_convertible.then_some(position)
}

fn move_file_server(output: &mut Translation, block: &mut Vec<Directive>, position: usize) {
    let server = block.remove(position);
    matcher_of(&server, block).inspect(|matcher| matcher.mark());
    let redirect = redirect_for_final_slash(&server, block, position);
    // Existing files must no longer be rewritten, and missing files reach the front controller anyway.
    for rewrite in block[position..].iter_mut().filter(|one| one.name == "rewrite") {
        let scripts = rewrite.derive("@(scripts)", ["path"].into_iter().chain(SCRIPT_PATTERNS));
        let children = vec![rewrite.derive("rewrite", [scripts.name.as_str(), rewrite.argument(1)]), scripts];
        *rewrite = Directive { block: Some(children), ..rewrite.derive("route", [rewrite.argument(0)]) };
    }
    block.splice(position..position, redirect);
    for index in (0..position).rev() {
        let step = &block[index];
        if let Some(matcher) =
            matcher_of(step, block).filter(|matcher| only_adds_headers_to_files(step, matcher))
        {
            output.add_note(matcher.note(HEADERS_HINT));
            matcher.mark_with_block();
            block.remove(index);
        } else if step.name == "try_files" && step.arguments == ["{path}", "{path}/"] {
            block.remove(index);
        }
    }
    block.push(server.derive("file_server", [""; 0]));
}

/// Caddy's file server redirects `/a/b.php/` to `/a/b.php` if that file exists. Returns a `route` that does so for the scripts
/// that are exempt from a `rewrite` after `position`, because those are known to exist.
fn redirect_for_final_slash(server: &Directive, block: &[Directive], position: usize) -> Option<Directive> {
    let skipped = matcher_of(server, block)?.arguments.get(2..)?;
    let reaches_server = |path: &&str| {
        !skipped.iter().any(|pattern| {
            matches!(translate_path_pattern(pattern, &server.note("")), Condition::Is(when) if when.path.matches_path(path))
        })
    };
    let matchers =
        block[position..].iter().filter(|one| one.name == "rewrite").filter_map(|one| matcher_of(one, block));
    let paths: Vec<&str> = matchers
        .filter(|matcher| [matcher.argument(0), matcher.argument(1)] == ["not", "path"])
        .flat_map(|matcher| &matcher.arguments)
        .filter_map(|pattern| pattern.strip_suffix('*'))
        .filter(|path| path.starts_with('/') && path.ends_with(".php/"))
        .filter(reaches_server)
        .collect();
    let children = vec![
        server.derive("@(listed)", std::iter::once("path").chain(paths.iter().copied())),
        server.derive("@(captures)", ["path_regexp", "(script)", "^(.*)/$"]),
        server.derive("redir", ["@(listed)", "{re.(script).1}?{query}", "308"]),
    ];
    (!paths.is_empty()).then(|| Directive { block: Some(children), ..server.derive("route", [""; 0]) })
}

fn only_adds_headers_to_files(step: &Directive, matcher: &Directive) -> bool {
    let is_plain_server = |one: &Directive| {
        one.name == "file_server" && one.children().iter().all(|option| option.name == "precompressed")
    };
    step.name == "route"
        && matcher.children_named("file").any(|test| test.arguments == ["{path}"])
        && step
            .children()
            .iter()
            .all(|one| is_plain_server(one) || list_contains("header log_skip skip_log", &one.name))
}
