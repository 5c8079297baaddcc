//! Replaces widely copied sequences of directives, which cannot be translated one by one, with simpler equivalents.

use super::conditions::test_words;
use crate::{output::Translation, syntax::Directive, values::list_contains};

/// The optional name of a site, with which the rules of a WordPress network in subdirectories begin.
const OPTIONAL_SITE: &str = "^(/[^/]+)?";
/// A first segment that does not begin with `wp-`, and is therefore no directory of WordPress itself.
const REQUIRED_SITE: &str = "^(/(?:[^w/][^/]*|w(?:[^p/][^/]*)?|wp(?:[^/-][^/]*)?))";
const NETWORK_HINT: &str =
    "these rules also apply to existing files, unless their top directory begins with `wp-`";
/// The variables that `set` can change although nginx itself gives them a value.
const BUILT_IN_VARIABLES: &str =
    "arg_ args cookie_ http_ invalid_referer limit_rate proxy_ sent_ ssl_ upstream_";
const DEFAULT_VALUE_HINT: &str =
    "this default is always used; if another file sets the variable, import that file too";

pub(super) fn simplify(output: &mut Translation, block: &mut Vec<Directive>) {
    remove_raw_path_rewrite(block);
    remove_needless_query_test(block);
    unwrap_wordpress_network(output, block);
    block.iter_mut().filter_map(|one| one.block.as_mut()).for_each(|children| simplify(output, children));
}

/// Replaces a server's `if ($name = "") { set $name VALUE; }` with the `set`, if nothing else gives the variable a value.
pub(super) fn apply_default_values(output: &mut Translation, http: &mut [Directive]) {
    let outside = http.iter().filter(|one| one.name != "server").cloned().collect::<Vec<_>>();
    for server in http.iter_mut().filter(|one| one.name == "server").filter_map(|one| one.block.as_mut()) {
        for index in 0..server.len() {
            let test = &server[index];
            let [assignment] = test.children() else { continue };
            let variable = assignment.argument(0);
            if test.name != "if" || assignment.name != "set" || test_words(test) != [variable, "="] {
                continue;
            }
            let all = Directive::descendants(&outside).into_iter().chain(Directive::descendants(server));
            if all.filter(|one| defines_variable(one, variable)).count() == 1
                && !list_contains(BUILT_IN_VARIABLES, variable.trim_start_matches('$'))
            {
                output.add_note(test.note(DEFAULT_VALUE_HINT));
                server[index] = assignment.clone();
            }
        }
    }
}

/// Returns whether a directive may define a variable, as `set`, `map`, a line of `geoip2` and a named capture do.
fn defines_variable(directive: &Directive, variable: &str) -> bool {
    let is_it = |word: &str| word.eq_ignore_ascii_case(variable);
    let capture = format!("<{}>", variable.trim_start_matches('$'));
    let words = || std::iter::once(&directive.name).chain(&directive.arguments);
    is_it(&directive.name)
        || directive.name.contains("set") && is_it(directive.argument(0))
        || directive.name != "if"
            && directive.block.is_some()
            && words().next_back().is_some_and(|word| is_it(word))
        || words().any(|word| word.contains(&capture))
}

/// `rewrite ^ $request_uri` with `proxy_pass …$uri` keeps nginx from decoding a rewritten path. gogate never decodes the path.
fn remove_raw_path_rewrite(block: &mut Vec<Directive>) {
    let position = block.windows(2).position(|pair| {
        pair.iter().all(|one| one.name == "rewrite")
            && pair[0].arguments == ["^", "$request_uri"]
            && pair[1].argument(2) == "break"
    });
    let pass = block.iter_mut().find(|one| one.name == "proxy_pass");
    if let Some((position, pass)) = position.zip(pass)
        && let Some(origin) =
            pass.argument(0).strip_suffix("$uri").filter(|origin| origin.matches('/').count() == 2)
    {
        pass.arguments = vec![origin.to_owned()];
        block.remove(position);
    }
}

/// Removes an `if` that only repeats the next `rewrite` with `&$args`. A `rewrite` appends the client's query anyway.
fn remove_needless_query_test(block: &mut Vec<Directive>) {
    let position = block.windows(2).position(|pair| {
        let (test, plain) = (&pair[0], &pair[1]);
        let with_query = format!("{}&$args", plain.argument(1));
        test.name == "if"
            && plain.name == "rewrite"
            && test_words(test).first().is_some_and(|variable| variable == "$is_args" || variable == "$args")
            && matches!(test.children(), [only] if only.name == "rewrite" && only.arguments == [plain.argument(0), &with_query, plain.argument(2)])
    });
    if let Some(position) = position {
        block.remove(position);
    }
}

/// A WordPress network removes the name of a site from the paths of missing files. All existing directories begin with `wp-`, so the
/// path alone shows whether it has such a name.
fn unwrap_wordpress_network(output: &mut Translation, block: &mut Vec<Directive>) {
    let is_rule = |one: &Directive| {
        one.name == "rewrite"
            && (one.argument(0) == "/wp-admin$"
                || (one.argument(0).starts_with(OPTIONAL_SITE) && one.argument(1) == "$2"))
    };
    let position = block.iter().position(|test| {
        test.name == "if"
            && test_words(test) == ["!-e", "$request_filename"]
            && test.children().iter().all(is_rule)
            && test.children().iter().any(|one| one.argument(0).contains("/wp-"))
    });
    let Some(position) = position else { return };
    output.add_note(block[position].note(NETWORK_HINT));
    let mut rules = block[position].block.take().unwrap_or_default();
    for regex in rules.iter_mut().filter_map(|rule| rule.arguments.first_mut()) {
        *regex = regex.replace(OPTIONAL_SITE, REQUIRED_SITE);
    }
    block.splice(position..=position, rules);
}
