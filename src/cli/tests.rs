//! Tests of clap's command tree: its examples, its verbs, and the advice for unknown commands.

use super::*;

/// Returns every command with its path, beginning with `command` itself.
fn walk(command: &clap::Command, path: &[String]) -> Vec<(Vec<String>, clap::Command)> {
    let below =
        command.get_subcommands().flat_map(|own| walk(own, &[path, &[own.get_name().to_owned()]].concat()));
    [(path.to_vec(), command.clone())].into_iter().chain(below).collect()
}

/// Returns the arguments that a shell passes to `gogate` for an example, which may have quotes, pipes and `>`.
fn gogate_arguments(example: &str) -> Vec<&str> {
    let words = example.split('\'').enumerate().flat_map(|(index, text)| {
        if index % 2 == 1 { vec![text] } else { text.split_whitespace().collect() }
    });
    words.skip_while(|word| *word != "gogate").take_while(|word| !["|", ">"].contains(word)).collect()
}

#[test]
fn the_clap_definition_is_valid() {
    definition().debug_assert();
}

#[test]
fn every_command_has_examples_that_parse_and_run_that_command() {
    for (path, command) in walk(&definition(), &[]) {
        let help = command.get_after_help().unwrap().to_string();
        let examples: Vec<&str> = help.lines().skip(1).filter(|line| !line.trim().is_empty()).collect();
        assert!(!examples.is_empty(), "add an example for {path:?} to src/cli/examples.rs");
        for example in examples {
            let matches = definition().try_get_matches_from(gogate_arguments(example));
            let matches = matches.unwrap_or_else(|error| panic!("{example}: {error}"));
            let invoked = std::iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand());
            let invoked: Vec<String> = invoked.map(|(name, _)| name.to_owned()).collect();
            assert!(invoked.starts_with(&path), "{example} is no example of {path:?}");
        }
    }
}

#[test]
fn every_resource_has_the_four_verbs_or_explains_the_alternative() {
    for (path, group) in walk(&definition(), &[]) {
        // Cached responses can only be removed, because each node stores its own.
        if path.is_empty() || path == ["cache"] || !group.has_subcommands() {
            continue;
        }
        for verb in ["list", "get", "create", "delete"]
            .into_iter()
            .filter(|verb| group.find_subcommand(verb).is_none())
        {
            let line = format!("gogate {} {verb}", path.join(" "));
            let error = parse(line.split(' ').map(OsString::from)).err().unwrap().to_string();
            assert!(
                error.contains("tip: ") && error.contains("`gogate "),
                "add `{line}`, or explain its alternative in `MISSING_VERBS`: {error}"
            );
        }
    }
}

#[test]
fn an_unknown_subcommand_suggests_the_full_command() {
    let found = |line: &str| {
        let error = parse(line.split(' ').map(OsString::from)).err().unwrap();
        error.get(clap::error::ContextKind::SuggestedSubcommand).map(ToString::to_string).unwrap_or_default()
    };
    assert_eq!(found("gogate apply f"), "config apply");
    assert_eq!(found("gogate status"), "config status, cluster status");
    assert_eq!(found("gogate config check f"), "check");
    assert_eq!(found("gogate service drain a"), "service disable, cluster drain");
    assert_eq!(found("gogate xyzzy"), "");
}

#[test]
fn man_renders_known_commands_and_rejects_unknown_commands() {
    let man_page = |path: &[&str]| man_page(&path.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
    assert!(man_page(&[]).unwrap().contains("config"));
    let apply = man_page(&["config", "apply"]).unwrap();
    assert!(apply.contains("if\\-version") && apply.contains("Add the shop"), "{apply}");
    assert!(matches!(man_page(&["config", "nothing"]), Err(CliError::Usage(_))));
}

/// Returns the text of every file below `directory` that has one of the `extensions`.
fn read_files(directory: &std::path::Path, extensions: &[&str]) -> Vec<String> {
    let mut texts = Vec::new();
    for path in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !path.ends_with("tests") {
            texts.extend(read_files(&path, extensions));
        } else if !path.ends_with("tests.rs")
            && path.extension().is_some_and(|own| extensions.iter().any(|wanted| own == *wanted))
        {
            texts.push(std::fs::read_to_string(&path).unwrap());
        }
    }
    texts
}

#[test]
fn every_command_that_a_message_or_the_manual_suggests_exists_with_its_options() {
    use clap::error::ErrorKind;
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let texts = ["src", "crates", "client/src", "cluster/src", "docs"]
        .map(|name| read_files(&root.join(name), &["rs", "js", "md"]));
    let suggestion = regex::Regex::new(r#"`gogate ([a-z-][^`|>]*)|(?:\{gogate\}|: gogate) ((?:config|cluster|service|certificate|sample|--admin) [^|>;&"'\\]*)"#).unwrap();
    let placeholder = regex::Regex::new(r"\$?\{[^}]*\}|\.\.\.|…").unwrap();
    let mut commands = std::collections::BTreeSet::new();
    for line in texts
        .iter()
        .flatten()
        .flat_map(|text| text.lines())
        .filter(|line| !line.trim_start().starts_with("//"))
    {
        let found = suggestion.captures_iter(line).filter_map(|found| found.get(1).or(found.get(2)));
        commands.extend(
            found.map(|own| placeholder.replace_all(own.as_str().trim_end_matches('\\'), "1").into_owned()),
        );
    }
    // A synopsis ends at its first optional argument, and a variable verb cannot be checked.
    let commands: Vec<_> = commands
        .iter()
        .filter_map(|own| own.split(['[', ',']).next())
        .map(|own| own.trim_end_matches(" 1"))
        .collect();
    let mut definition = definition();
    // A message may name a command without its arguments, but never a command or an option that does not exist.
    let is_unknown = |command: &&str| {
        let words = ["gogate".to_owned()].into_iter().chain(shlex::split(command).unwrap_or_default());
        let kind = definition.try_get_matches_from_mut(words).err().map(|error| error.kind());
        matches!(kind, Some(ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument))
    };
    assert!(commands.len() > 150, "only {} commands were found", commands.len());
    assert_eq!(commands.into_iter().filter(is_unknown).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn natural_guesses_parse_or_name_the_right_command() {
    let parse =
        |line: &str| parse(line.split(' ').map(OsString::from)).map(drop).map_err(|error| error.to_string());
    for line in
        ["gogate serve gateway.yaml", "gogate config apply -f gateway.yaml", "gogate config apply --file -"]
    {
        assert_eq!(parse(line), Ok(()), "{line}");
    }
    for (line, advice) in [
        ("gogate apply -f gateway.yaml", "config apply"),
        ("gogate policy list", "`gogate route list`"),
        ("gogate listener list", "`gogate config get`"),
    ] {
        assert!(parse(line).unwrap_err().contains(advice), "{line}");
    }
}
