//! Completes clap's error for an unknown subcommand or option with what the user probably means.

use clap::error::{ContextKind, ContextValue};

/// The group, verbs and explanation of each resource that has no `create` or `delete` command.
const MISSING_VERBS: [(&str, &[&str], &str); 2] = [
    (
        "canary",
        &["create", "delete"],
        "a canary is the key `canary` of a route: add or remove it with `gogate config apply` or `gogate route create`",
    ),
    (
        "certificate account",
        &["delete"],
        "an account cannot be deleted, but `gogate certificate account import` replaces it",
    ),
];

/// Adds advice to `error` if it is about an unknown subcommand or option of `gogate`.
pub(super) fn add_to(error: &mut clap::Error, gogate: &clap::Command) {
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    // clap would suggest `--token`, which is the credential for the admin API.
    if usage.contains(" consumer credit ")
        && error.get(ContextKind::InvalidArg) == Some(&ContextValue::String("--tokens".into()))
    {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::Usage);
        let advice = "use --input-tokens or --output-tokens";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![advice.into()]));
    }
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return };
    let missing = MISSING_VERBS
        .iter()
        .find(|(group, verbs, _)| verbs.contains(&word.as_str()) && usage.contains(&format!(" {group} ")));
    if let Some((_, _, explanation)) = missing {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![explanation.into()]));
        return;
    }
    let commands = commands_for(word, gogate);
    if !commands.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(commands));
    }
}

/// Returns replacements for an unknown subcommand, such as `config apply` for `gogate apply`.
fn commands_for(word: &str, gogate: &clap::Command) -> Vec<String> {
    let meant: &[&str] = match word {
        "check" | "validate" => &["check"],
        "reload" => &["config apply"],
        "drain" => &["service disable", "cluster drain"],
        _ => &[],
    };
    if !meant.is_empty() {
        return meant.iter().map(ToString::to_string).collect();
    }
    let groups = gogate.get_subcommands().filter(|group| group.find_subcommand(word).is_some());
    groups.map(|group| format!("{} {word}", group.get_name())).collect()
}
