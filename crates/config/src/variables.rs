//! Fills in `${var:NAME}` and `${var:NAME:-default}` before a gateway document is submitted.
//!
//! A value is substituted into the parsed scalar, which is then written back in quotes, so that it can never add
//! YAML structure or become a reference. The rest of the text stays as it is.

mod file;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

pub use self::file::{Variables, parse_assignment, parse_file};
pub(crate) use self::file::{check_variable_name, is_explicit_null};
use crate::{
    merge::plain_scalar_to_json,
    problem::{Place, Problem, Refusal, Report, shown},
    redact::source_scalars,
    reference_syntax::{SECRET_OPENER, VARIABLE_OPENER, escape, find_unescaped, unescape},
    references::slots::Slot,
    saved_text,
    serialize::quoted_string,
    yaml::{self, Node, Style, TEXT_BYTES_MAX, Value},
};

/// Unicode noncharacters that replace the braces of a variable while the text is parsed. A variable then needs no
/// quotes inside `{ … }` and `[ … ]`.
const HIDDEN_OPEN: &str = "\u{fdd0}";
const HIDDEN_CLOSE: &str = "\u{fdd1}";

struct Substitution<'a> {
    variables: &'a Variables,
    report: Report,
    /// The new source text of each scalar that contains a variable.
    replacements: BTreeMap<Place, String>,
    inserted_bytes: usize,
    used_names: &'a mut BTreeSet<String>,
}

/// Returns `text` with its variables filled in.
///
/// # Errors
/// Returns every missing or malformed variable with its line.
pub fn substitute<'a>(text: &'a str, variables: &Variables) -> Result<Cow<'a, str>, Vec<Problem>> {
    substitute_and_record(text, variables, &mut BTreeSet::new())
}

/// Like [`substitute`], and adds the name of each variable in `text` to `used_names`.
///
/// # Errors
/// Returns every missing or malformed variable with its line.
pub fn substitute_and_record<'a>(
    text: &'a str,
    variables: &Variables,
    used_names: &mut BTreeSet<String>,
) -> Result<Cow<'a, str>, Vec<Problem>> {
    if find_unescaped(text, VARIABLE_OPENER).is_none() {
        return Ok(Cow::Borrowed(text));
    }
    let hidden = hide_braces(saved_text::without_mark(text));
    let hidden = yaml::joined(&hidden);
    let mut substitution = Substitution {
        variables,
        report: Report::default(),
        replacements: BTreeMap::new(),
        inserted_bytes: 0,
        used_names,
    };
    if let Some(root) = yaml::parse(&hidden).map_err(|problem| vec![problem])? {
        substitution.visit(&root, Slot::root());
    }
    if !substitution.report.is_empty() {
        return Err(substitution.report.into_problems());
    }
    Ok(Cow::Owned(replace_scalars(&hidden, &substitution.replacements)))
}

fn hide_braces(text: &str) -> String {
    let mut pieces = text.split(VARIABLE_OPENER);
    let mut hidden = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.split_once('}').filter(|(inside, _)| !inside.contains(['\n', '"'])) {
            Some((inside, rest)) => hidden.extend(["$", HIDDEN_OPEN, "var:", inside, HIDDEN_CLOSE, rest]),
            None => hidden.extend([VARIABLE_OPENER, piece]),
        }
    }
    hidden
}

fn restore_braces(text: &str) -> String {
    text.replace(HIDDEN_OPEN, "{").replace(HIDDEN_CLOSE, "}")
}

fn replace_scalars(text: &str, replacements: &BTreeMap<Place, String>) -> String {
    let (mut out, mut done) = (String::with_capacity(text.len()), 0);
    for scalar in source_scalars(text) {
        let gap = &text[done..scalar.start];
        let raw = scalar.split_comment().0.trim_end();
        let end = scalar.start + raw.len();
        match replacements.get(&scalar.place) {
            None => out.push_str(&restore_braces(&text[done..end])),
            Some(value) if scalar.is_block => {
                // Replace the `|` or `>` header too, and keep the line numbers of the following text.
                let header = block_header_offset(gap);
                let lines = text[done + header..end].matches('\n').count();
                out.extend([&restore_braces(&gap[..header]), value, &"\n".repeat(lines)].map(String::as_str));
            }
            Some(value) => out.extend([&restore_braces(gap), value].map(String::as_str)),
        }
        done = end;
    }
    out + &restore_braces(&text[done..])
}

/// Finds the `|` or `>` in the text between a block scalar's content and the preceding scalar.
fn block_header_offset(gap: &str) -> usize {
    let mut is_comment = false;
    let is_header = |c: char| {
        is_comment = c == '#' || (is_comment && c != '\n');
        !is_comment && matches!(c, '|' | '>')
    };
    gap.find(is_header).unwrap_or(gap.len())
}

impl Substitution<'_> {
    fn visit(&mut self, node: &Node, slot: Slot) {
        match &node.value {
            Value::Scalar { .. } => self.visit_scalar(node, Some(slot)),
            Value::List(items) => items.iter().for_each(|item| self.visit(item, slot)),
            Value::Map(pairs) => {
                for (key, value) in pairs {
                    let name = key.scalar_text().unwrap_or_default();
                    if slot.has_fixed_keys() && name.contains(HIDDEN_OPEN) {
                        let suggestion = "use variables in values and names only";
                        self.report.add(
                            key.place,
                            "",
                            "a variable cannot select a key",
                            Some(suggestion.into()),
                        );
                    }
                    self.visit_scalar(key, None);
                    self.visit(value, slot.child(name));
                }
            }
        }
    }

    /// `slot` is `None` for the key of a mapping.
    fn visit_scalar(&mut self, node: &Node, slot: Option<Slot>) {
        let Value::Scalar { text, style } = &node.value else { return };
        let text = restore_braces(text);
        // An alias has the position of its anchor, which has been visited already.
        if !text.contains(VARIABLE_OPENER) || self.replacements.contains_key(&node.place) {
            return;
        }
        let value = self.fill(&text, node.place).unwrap_or_else(|(problem, suggestion)| {
            self.report.add(node.place, "", problem, suggestion);
            String::new()
        });
        // The key determines the type, because JSON has no way to write a variable without quotes.
        let typed = plain_scalar_to_json(&value);
        let is_typed = (typed.is_number() || typed.is_boolean())
            && slot.is_some_and(|slot| {
                ["integer", "number", "boolean"].iter().any(|wanted| slot.accepts_type(wanted))
                    && (*style == Style::Plain || !slot.accepts_type("string"))
            });
        self.replacements.insert(node.place, if is_typed { value } else { quoted_string(&escape(&value)) });
    }

    /// Returns the literal text of a scalar, and reports each missing variable.
    fn fill(&mut self, mut text: &str, place: Place) -> Result<String, Refusal> {
        if find_unescaped(text, SECRET_OPENER).is_some() {
            let suggestion = "use the same name in every environment; each cluster stores its own value";
            return Err((
                "a reference to a secret cannot be combined with a variable".into(),
                Some(suggestion.into()),
            ));
        }
        let mut filled = String::new();
        while let Some(offset) = find_unescaped(text, VARIABLE_OPENER) {
            let inside = text[offset + VARIABLE_OPENER.len()..].split_once('}');
            let Some((inside, rest)) = inside.filter(|(inside, _)| !inside.contains(VARIABLE_OPENER)) else {
                let suggestion = "write ${var:NAME} or ${var:NAME:-default}";
                return Err((
                    "a variable is not closed, or contains another".into(),
                    Some(suggestion.into()),
                ));
            };
            let (name, default) =
                inside.split_once(":-").map_or((inside, None), |(name, text)| (name, Some(text)));
            check_variable_name(name)?;
            self.used_names.insert(name.to_owned());
            // As in a shell, the default also replaces an empty value.
            let given = self.variables.get(name).filter(|value| !value.is_empty() || default.is_none());
            let value = given.map(String::as_str).or(default).unwrap_or_else(|| {
                self.report_missing(name, place);
                ""
            });
            self.inserted_bytes += value.len();
            if self.inserted_bytes > TEXT_BYTES_MAX {
                return Err((format!("the variables add more than {TEXT_BYTES_MAX} bytes"), None));
            }
            filled.extend([unescape(&text[..offset]).as_str(), value]);
            text = rest;
        }
        Ok(filled + &unescape(text))
    }

    fn report_missing(&self, name: &str, place: Place) {
        let name = shown(name);
        let suggestion = match self.report.nearest(&name, self.variables.keys().map(String::as_str)) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("pass --var {name}=VALUE or --vars FILE; for `gateway.file`, set `gateway.vars`"),
        };
        self.report.add(place, "", format!("the variable `{name}` is not set"), Some(suggestion));
    }
}
