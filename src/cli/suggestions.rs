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

/// A group, a verb that other groups have, and this group's verb for the same action.
const OWN_VERBS: [(&str, &str, &str); 4] = [
    ("service", "add", "register"),
    ("service", "remove", "deregister"),
    ("route", "add", "create"),
    ("route", "remove", "delete"),
];

/// The sections of the gateway document that have no commands, each with the commands that show them.
const SECTIONS_WITHOUT_COMMANDS: [(&[&str], &str); 2] = [
    (
        &["policy", "policies"],
        "`gogate route list` shows the policies of each route, and `gogate config get` their settings",
    ),
    (
        &["listener", "listeners"],
        "`gogate config get` shows the listeners, and `gogate explain URL` the one that receives a request",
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
    let section = SECTIONS_WITHOUT_COMMANDS.iter().find(|(words, _)| words.contains(&word.as_str()));
    if let Some(explanation) = missing.map(|own| own.2).or(section.map(|own| own.1)) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![explanation.into()]));
        return;
    }
    // A verb of another group is less likely than this group's own word for it.
    let own = OWN_VERBS.iter().find(|(group, verb, _)| verb == word && usage.contains(&format!(" {group} ")));
    let commands =
        own.map_or_else(|| commands_for(word, gogate), |(group, _, verb)| vec![format!("{group} {verb}")]);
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
