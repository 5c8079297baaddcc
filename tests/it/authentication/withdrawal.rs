//! Tests that access stays withdrawn, as the tables in docs/operations/security.md promise.

mod client_certificates;
mod events;
mod rollbacks;

use std::fs;

use regex::Regex;

use crate::project::tidy::root;

#[test]
fn every_row_of_the_tables_names_a_test_that_exists() {
    let page = fs::read_to_string(root().join("docs/operations/security.md")).unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with("Withdrawing access")).unwrap();
    let link = Regex::new(r#"\]\(\.\./\.\./(\S+) "(\w+)"\)"#).unwrap();
    let rows = section.lines().filter(|line| line.starts_with("| ") && !line.ends_with("| Tests |"));
    for row in rows {
        assert!(link.is_match(row), "no test: {row}");
        for (_, [file, name]) in link.captures_iter(row).map(|found| found.extract()) {
            let source = fs::read_to_string(root().join(file)).unwrap();
            assert!(source.contains(&format!(" {name}(")), "{file} has no test `{name}`");
        }
    }
}
