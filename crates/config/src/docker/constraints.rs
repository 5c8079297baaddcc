//! `discovery.docker.constraints`: an expression in Traefik's syntax that selects containers by their labels.

use std::collections::BTreeMap;

use crate::{
    problem::Refusal,
    traefik_expression::{self, Expression, Parser},
    value_regex::ValueRegex,
};

const SYNTAX_HINT: &str =
    "combine Label(`key`, `value`) and LabelRegex(`key`, `regex`) with &&, ||, ! and parentheses";

/// A condition on the labels of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Constraint {
    /// The label has this value.
    Label(String, String),
    /// The label's value matches this expression.
    LabelRegex(String, ValueRegex),
    /// The inner condition does not hold.
    Not(Box<Self>),
    /// All inner conditions hold.
    All(Vec<Self>),
    /// At least one inner condition holds.
    Any(Vec<Self>),
}

impl Constraint {
    pub(super) fn parse(text: &str) -> Result<Self, Refusal> {
        traefik_expression::parse(text, Some(SYNTAX_HINT), &parse_matcher)
    }

    /// Returns whether the labels meet the condition. As in Traefik, a missing label counts as empty.
    #[must_use]
    pub fn accepts(&self, labels: &BTreeMap<String, String>) -> bool {
        let label = |key: &String| labels.get(key).map_or("", String::as_str);
        match self {
            Self::Label(key, value) => label(key) == value,
            Self::LabelRegex(key, regex) => regex.is_match(label(key).as_bytes()),
            Self::Not(inner) => !inner.accepts(labels),
            Self::All(all) => all.iter().all(|inner| inner.accepts(labels)),
            Self::Any(any) => any.iter().any(|inner| inner.accepts(labels)),
        }
    }
}

#[doc(hidden)]
impl Expression for Constraint {
    fn negation(operand: Self) -> Self {
        Self::Not(Box::new(operand))
    }

    fn conjunction(operands: Vec<Self>) -> Self {
        Self::All(operands)
    }

    fn disjunction(operands: Vec<Self>) -> Self {
        Self::Any(operands)
    }
}

fn parse_matcher(parser: &mut Parser<'_>) -> Result<Constraint, Refusal> {
    let constraint = if parser.consume("LabelRegex") {
        let (key, regex) = (parse_argument(parser, "(")?, parse_argument(parser, ",")?);
        Constraint::LabelRegex(key, ValueRegex::new(&format!(".*(?:{regex}).*"), false)?)
    } else if parser.consume("Label") {
        Constraint::Label(parse_argument(parser, "(")?, parse_argument(parser, ",")?)
    } else {
        return Err(parser.expected("`Label` or `LabelRegex`"));
    };
    parser.require(")")?;
    Ok(constraint)
}

/// Parses `separator` and the quoted string that follows it.
fn parse_argument(parser: &mut Parser<'_>, separator: &str) -> Result<String, Refusal> {
    parser.require(separator)?;
    parser.string(&["`", "\""])
}
