//! Detects changes that remove so much that they are probably mistakes, such as a truncated file or a team's file
//! that is applied without `--part`.

use super::entries::Entries;
use crate::{
    document::DEFAULT_PART,
    field::is_null,
    problem::Problem,
    yaml::{self, Value},
};

/// Describes the sweeping removals in a change from the document or part `before` to `after`.
#[must_use]
pub fn sweeping_removals(before: &str, after: &str) -> Vec<String> {
    let (Ok(before), Ok(after)) = (Entries::parse(before), Entries::parse(after)) else { return Vec::new() };
    let kept = after.by_name();
    let mut warnings = Vec::new();
    if before.in_section("listeners").next().is_some() && after.in_section("listeners").next().is_none() {
        warnings.push("this change removes all listeners".to_owned());
    }
    let routes = before.in_section("routes").count();
    let removed =
        before.in_section("routes").filter(|route| !kept.contains_key(&("routes", &*route.name))).count();
    // Replacing the only route is an ordinary edit.
    if removed * 2 > routes && (removed > 1 || after.in_section("routes").next().is_none()) {
        warnings.push(format!("this change removes {removed} of {routes} routes"));
    }
    let mut lost = before.parts();
    let survivors = before.all.iter().filter(|entry| kept.contains_key(&(entry.section, &*entry.name)));
    for part in survivors.chain(&after.all).map(|entry| entry.owner()).chain([DEFAULT_PART]) {
        lost.remove(part);
    }
    warnings.extend(lost.keys().map(|part| format!("this change removes the part `{part}`")));
    warnings
}

/// Returns a problem if `routes:` has no value, or if the text ends with another bare key before any routes.
#[must_use]
pub fn truncation(text: &str) -> Option<Problem> {
    let Value::Map(sections) = yaml::parse(text).ok()??.value else { return None };
    let (key, value) =
        sections.iter().find(|(key, _)| key.scalar_text() == Some("routes")).or(sections.last())?;
    let name = key.scalar_text()?;
    (is_null(value) && value.scalar_text() != Some("null")).then(|| {
        let problem = format!("nothing follows `{name}:`, so the file may have been cut off");
        Problem::at(key.place, "", problem, Some("to serve no routes, write `routes: []`".into()))
    })
}
