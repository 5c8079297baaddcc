//! Checks that no script in `.ci/` or `benches/` is forgotten, and that new scripts start their nodes with the harness.

use std::{collections::BTreeSet, fs, os::unix::fs::PermissionsExt, path::Path};

use regex::Regex;

use super::tidy::{files_below, root};

/// The scripts that `.ci/run` does not name, each with the file that runs it or explains when to run it.
const INDIRECT_SCRIPTS: [(&str, &str); 6] = [
    (".ci/released", "CONTRIBUTING.md"),
    (".ci/run", "CONTRIBUTING.md"),
    ("benches/control-start", ".ci/figures"),
    ("benches/control.py", ".ci/figures"),
    ("benches/rig-node", ".ci/figures"),
    ("benches/rig.py", ".ci/figures"),
];

/// The files that run `gogate serve` themselves, apart from the older scripts in `.ci/lint-exempt.txt`. Do not add to this list.
const NODE_STARTERS: [&str; 5] = [
    ".ci/lib/compose.py",
    ".ci/lib/machines.sh",
    ".ci/php-applications",
    "benches/api.py",
    "tests/e2e/harness/nodes.py",
];

fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap()
}

fn relative(file: &Path) -> String {
    file.strip_prefix(root()).unwrap().display().to_string()
}

/// Returns the executable files that are directly in `directory`.
fn scripts_in(directory: &str) -> BTreeSet<String> {
    let files = fs::read_dir(root().join(directory)).unwrap().map(|entry| entry.unwrap().path());
    let is_script =
        |file: &Path| file.is_file() && file.metadata().unwrap().permissions().mode() & 0o100 != 0;
    files.filter(|file| is_script(file)).map(|file| relative(&file)).collect()
}

/// Returns the scripts that the commands of `.ci/run` name, also in the form `.ci/{one,two}`.
fn scripts_with_a_step() -> BTreeSet<String> {
    let mention = Regex::new(r"(\.ci|benches)/\{?([\w.,-]+)").unwrap();
    let run = read(".ci/run");
    let commands = run.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mentions = commands.flat_map(|line| mention.captures_iter(line)).map(|found| found.extract().1);
    mentions
        .flat_map(|[directory, names]| names.split(',').map(move |name| format!("{directory}/{name}")))
        .collect()
}

#[test]
fn every_script_is_run_by_a_step() {
    let mut forgotten = &(&scripts_in(".ci") | &scripts_in("benches")) - &scripts_with_a_step();
    for (script, caller) in INDIRECT_SCRIPTS {
        let name = script.rsplit('/').next().unwrap();
        assert!(
            forgotten.remove(script) && read(caller).contains(name),
            "the entry for {script} is outdated"
        );
    }
    assert!(forgotten.is_empty(), "add these scripts to a step of .ci/run, or delete them: {forgotten:?}");
}

#[test]
fn the_readme_of_ci_describes_every_script() {
    let readme = read(".ci/README.md");
    let mut missing = scripts_in(".ci");
    missing.retain(|script| !readme.contains(&format!("]({})", script.trim_start_matches(".ci/"))));
    assert!(missing.is_empty(), "describe these scripts in .ci/README.md: {missing:?}");
}

#[test]
fn new_scripts_start_nodes_with_the_harness() {
    let (exempt, serve) = (read(".ci/lint-exempt.txt"), Regex::new(r#"["']serve["']| serve --"#).unwrap());
    let starters: BTreeSet<_> = [".ci", "benches", "tests/e2e"]
        .iter()
        .flat_map(|directory| files_below(&root().join(directory)))
        .filter(|file| fs::read_to_string(file).is_ok_and(|text| serve.is_match(&text)))
        .map(|file| relative(&file))
        // `benches/harness` is a link to the harness.
        .filter(|file| !file.starts_with("benches/harness/") && !exempt.lines().any(|line| line == file))
        .collect();
    assert_eq!(starters, NODE_STARTERS.map(str::to_owned).into(), "use `Node` from tests/e2e/harness");
}
