//! Handles `if (!-e $request_filename)`, which older configurations use in place of `try_files`.

use super::fallbacks::parse_script_target;
use crate::{syntax::Directive, values::list_contains};

/// Replaces each test that sends all missing paths of a location to a script with the equivalent `try_files`.
pub(super) fn convert_to_try_files(block: &mut [Directive]) {
    for directive in block {
        let Some(children) = &mut directive.block else { continue };
        let steps = children.iter().filter(|one| {
            list_contains("if rewrite return try_files", &one.name) || one.name.ends_with("_pass")
        });
        if directive.name == "location" && steps.count() == 1 {
            for child in children.iter_mut() {
                if let Some(arguments) = try_files_arguments(child) {
                    (child.name, child.arguments, child.block) = ("try_files".into(), arguments, None);
                }
            }
        }
        convert_to_try_files(children);
    }
}

fn try_files_arguments(test: &Directive) -> Option<Vec<String>> {
    let tried: &[&str] = match (test.name.as_str(), test.arguments.concat().as_str()) {
        ("if", "(!-e$request_filename)") => &["$uri", "$uri/"],
        ("if", "(!-f$request_filename)") => &["$uri"],
        _ => return None,
    };
    let [rewrite] = test.children() else { return None };
    let target = match rewrite.argument(0).trim_start_matches('^').trim_end_matches('$') {
        "(.*)" | "(.+)" => rewrite.argument(1).replace("$1", "$uri"),
        "" | "." | ".*" | "/(.*)" if !rewrite.argument(1).contains("$1") => rewrite.argument(1).to_owned(),
        _ => return None,
    };
    let is_internal = rewrite.name == "rewrite" && matches!(rewrite.argument(2), "" | "last");
    (is_internal && parse_script_target(&target).is_some())
        .then(|| tried.iter().map(ToString::to_string).chain([target]).collect())
}
