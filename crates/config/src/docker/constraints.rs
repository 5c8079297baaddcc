//! `discovery.docker.constraints`: an expression in Traefik's syntax that selects containers by their labels.

use std::collections::BTreeMap;

use crate::{
    problem::{Refusal, shown},
    value_regex::ValueRegex,
};

const DEPTH_MAX: usize = 32;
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

struct Parser<'a> {
    rest: &'a str,
}

impl Constraint {
    pub(super) fn parse(text: &str) -> Result<Self, Refusal> {
        let mut parser = Parser { rest: text };
        let constraint = parser.expression(0)?;
        if parser.rest.trim().is_empty() { Ok(constraint) } else { Err(parser.expected("`&&` or `||`")) }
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

impl Parser<'_> {
    fn expected(&self, what: &str) -> Refusal {
        let place = match self.rest.trim() {
            "" => "at the end".to_owned(),
            rest => format!("before \"{}\"", shown(rest)),
        };
        (format!("expected {what} {place}"), Some(SYNTAX_HINT.into()))
    }

    fn consume(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn require(&mut self, token: &str) -> Result<(), Refusal> {
        if self.consume(token) { Ok(()) } else { Err(self.expected(&format!("`{token}`"))) }
    }

    fn expression(&mut self, depth: usize) -> Result<Constraint, Refusal> {
        let mut any = Vec::new();
        loop {
            let mut all = vec![self.operand(depth)?];
            while self.consume("&&") {
                all.push(self.operand(depth)?);
            }
            any.push(Constraint::All(all));
            if !self.consume("||") {
                return Ok(Constraint::Any(any));
            }
        }
    }

    fn operand(&mut self, depth: usize) -> Result<Constraint, Refusal> {
        if depth > DEPTH_MAX {
            return Err((format!("the expression is nested more than {DEPTH_MAX} levels deep"), None));
        } else if self.consume("!") {
            return Ok(Constraint::Not(Box::new(self.operand(depth + 1)?)));
        }
        let constraint = if self.consume("(") {
            self.expression(depth + 1)?
        } else if self.consume("LabelRegex") {
            let (key, regex) = (self.argument("(")?, self.argument(",")?);
            Constraint::LabelRegex(key, ValueRegex::new(&format!(".*(?:{regex}).*"), false)?)
        } else if self.consume("Label") {
            Constraint::Label(self.argument("(")?, self.argument(",")?)
        } else {
            return Err(self.expected("`Label` or `LabelRegex`"));
        };
        self.require(")")?;
        Ok(constraint)
    }

    /// Parses `separator` and the quoted string that follows it.
    fn argument(&mut self, separator: &str) -> Result<String, Refusal> {
        self.require(separator)?;
        let quote = ["`", "\""].into_iter().find(|quote| self.consume(quote));
        let quoted = quote.and_then(|quote| self.rest.split_once(quote));
        let (text, rest) = quoted.ok_or_else(|| self.expected("a quoted string"))?;
        self.rest = rest;
        Ok(if quote == Some("`") { text.to_owned() } else { text.replace(r"\\", r"\") })
    }
}
