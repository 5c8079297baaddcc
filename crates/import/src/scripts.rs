//! Finds the end of nginx blocks that contain Lua or PHP code instead of directives.
//!
//! Braces inside strings and comments must not be counted. Otherwise the block could swallow the access rules that follow it.

#[derive(Clone, Copy, PartialEq)]
pub(super) enum ScriptLanguage {
    Lua,
    Php,
}

impl ScriptLanguage {
    /// Returns the language of a directive's block, or `None` if the block has nginx syntax.
    pub(super) fn from_block_directive(directive: &str) -> Option<Self> {
        match directive.rsplit_once("_by_")?.1 {
            "lua_block" => Some(Self::Lua),
            "php_block" => Some(Self::Php),
            _ => None,
        }
    }

    /// Returns the offset of the `}` that ends a block, given the text after its `{`, or `None` if the block is unterminated.
    pub(super) fn block_end(self, code: &str) -> Option<usize> {
        let (mut rest, mut depth) = (code, 0_usize);
        loop {
            let first = rest.chars().next()?;
            match first {
                '}' if depth == 0 => return Some(code.len() - rest.len()),
                '}' => depth -= 1,
                '{' => depth += 1,
                _ => {}
            }
            rest = match self.comment_or_string_terminator(rest) {
                Some(terminator) => rest.split_once(&terminator)?.1,
                None if matches!(first, '"' | '\'') => &rest[closing_quote(rest, first)? + 1..],
                None => &rest[first.len_utf8()..],
            };
        }
    }

    /// If `code` starts with a comment or a Lua long string such as `[==[`, returns the text that ends it.
    fn comment_or_string_terminator(self, code: &str) -> Option<String> {
        if self == Self::Php {
            let comments = [("/*", "*/"), ("//", "\n"), ("#", "\n")];
            return comments
                .into_iter()
                .find(|(start, _)| code.starts_with(start))
                .map(|(_, end)| end.into());
        }
        let comment = code.strip_prefix("--");
        let long_bracket = comment.unwrap_or(code).strip_prefix('[').and_then(|rest| {
            let (level, after) = rest.split_at(rest.find(|c| c != '=')?);
            after.starts_with('[').then(|| format!("]{level}]"))
        });
        long_bracket.or(comment.map(|_| "\n".into()))
    }
}

/// Returns the offset of the closing quote in `text`, which starts with `quote`. Backslashes escape, except between backticks.
pub(super) fn closing_quote(text: &str, quote: char) -> Option<usize> {
    let mut is_escaped = false;
    let length = text[1..].find(|c: char| {
        let is_end = c == quote && !is_escaped;
        is_escaped = c == '\\' && quote != '`' && !is_escaped;
        is_end
    });
    Some(length? + 1)
}
