//! Parses the expressions of Traefik's rules and constraints, which combine matchers with `&&`, `||`, `!` and parentheses.
//!
//! The caller parses the matchers, such as ``Host(`example.com`)``, because each kind of expression has its own.

use crate::problem::{Refusal, shown};

const DEPTH_MAX: usize = 32;

/// The result of parsing an expression, which is built from the results of its operands.
pub trait Expression: Sized {
    /// Builds `!operand`.
    fn negation(operand: Self) -> Self;

    /// Builds `a && b`. There may be a single operand.
    fn conjunction(operands: Vec<Self>) -> Self;

    /// Builds `a || b`. There may be a single operand.
    fn disjunction(operands: Vec<Self>) -> Self;
}

/// A function that parses one matcher, from its name to its closing parenthesis.
pub type MatcherParser<'a, E> = dyn Fn(&mut Parser<'_>) -> Result<E, Refusal> + 'a;

/// The part of an expression that has not been parsed yet.
#[derive(Debug)]
pub struct Parser<'a> {
    rest: &'a str,
    hint: Option<&'a str>,
}

/// Parses a whole expression, in which `&&` binds more tightly than `||`. `hint` accompanies syntax errors.
pub fn parse<E: Expression>(
    text: &str,
    hint: Option<&str>,
    matcher: &MatcherParser<'_, E>,
) -> Result<E, Refusal> {
    let mut parser = Parser { rest: text, hint };
    let expression = parser.expression(0, matcher)?;
    if parser.rest.trim().is_empty() { Ok(expression) } else { Err(parser.expected("`&&` or `||`")) }
}

impl<'a> Parser<'a> {
    /// Returns the error for a missing `what` at the current position.
    #[must_use]
    pub fn expected(&self, what: &str) -> Refusal {
        let place = match self.rest.trim() {
            "" => "at the end".to_owned(),
            rest => format!("before \"{}\"", shown(rest)),
        };
        (format!("expected {what} {place}"), self.hint.map(str::to_owned))
    }

    /// Skips `token` and the whitespace before it. Returns `false` if something else follows.
    pub fn consume(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Like [`Self::consume`], but fails if something else follows.
    pub fn require(&mut self, token: &str) -> Result<(), Refusal> {
        if self.consume(token) { Ok(()) } else { Err(self.expected(&format!("`{token}`"))) }
    }

    /// Returns the text before the next `end`, and skips both.
    pub fn take_until(&mut self, end: &str) -> Result<&'a str, Refusal> {
        let (text, rest) = self.rest.split_once(end).ok_or_else(|| self.expected(&format!("`{end}`")))?;
        self.rest = rest;
        Ok(text)
    }

    /// Parses a string in one of the `quotes`. Within double quotes, `\\` stands for a backslash.
    pub fn string(&mut self, quotes: &[&str]) -> Result<String, Refusal> {
        let quote = quotes.iter().copied().find(|quote| self.consume(quote));
        let text = quote.and_then(|quote| self.take_until(quote).ok());
        let text = text.ok_or_else(|| self.expected("a quoted string"))?;
        Ok(if quote == Some("\"") { text.replace(r"\\", r"\") } else { text.to_owned() })
    }

    fn expression<E: Expression>(
        &mut self,
        depth: usize,
        matcher: &MatcherParser<'_, E>,
    ) -> Result<E, Refusal> {
        let mut any = Vec::new();
        loop {
            let mut all = vec![self.operand(depth, matcher)?];
            while self.consume("&&") {
                all.push(self.operand(depth, matcher)?);
            }
            any.push(E::conjunction(all));
            if !self.consume("||") {
                return Ok(E::disjunction(any));
            }
        }
    }

    fn operand<E: Expression>(&mut self, depth: usize, matcher: &MatcherParser<'_, E>) -> Result<E, Refusal> {
        if depth > DEPTH_MAX {
            Err((format!("the expression is nested more than {DEPTH_MAX} levels deep"), None))
        } else if self.consume("!") {
            self.operand(depth + 1, matcher).map(E::negation)
        } else if self.consume("(") {
            let group = self.expression(depth + 1, matcher)?;
            self.require(")").map(|()| group)
        } else {
            matcher(self)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Expression for String {
        fn negation(operand: Self) -> Self {
            format!("not {operand}")
        }

        fn conjunction(operands: Vec<Self>) -> Self {
            operands.join(" and ")
        }

        fn disjunction(operands: Vec<Self>) -> Self {
            format!("{operands:?}").replace('"', "")
        }
    }

    fn describe(text: &str) -> Result<String, String> {
        parse::<String>(text, None, &|parser| parser.string(&["`"])).map_err(|(problem, _)| problem)
    }

    #[test]
    fn a_conjunction_binds_more_tightly_than_a_disjunction() {
        assert_eq!(describe("`a` || `b` && !(`c` || `d`)").unwrap(), "[a, b and not [c, d]]");
    }

    #[test]
    fn a_malformed_or_deeply_nested_expression_is_refused() {
        assert_eq!(describe("(`a`").unwrap_err(), "expected `)` at the end");
        assert_eq!(describe("`a` b").unwrap_err(), "expected `&&` or `||` before \"b\"");
        assert!(describe(&"!".repeat(10_000)).unwrap_err().contains("nested"));
    }
}
