//! Splits nginx configuration into directives.

/// Only a `location` within the snippet has a block.
const DEPTH_MAX: usize = 1;

#[derive(Default)]
pub(super) struct Directive {
    /// The name and the arguments, without their quotes.
    pub words: Vec<String>,
    pub block: Option<Vec<Directive>>,
}

type Characters<'a> = std::iter::Peekable<std::str::Chars<'a>>;

pub(super) fn parse(text: &str) -> Result<Vec<Directive>, String> {
    parse_block(&mut text.chars().peekable(), 0)
}

fn parse_block(input: &mut Characters<'_>, depth: usize) -> Result<Vec<Directive>, String> {
    let (mut directives, mut current) = (Vec::new(), Directive::default());
    loop {
        match input.next() {
            Some(c) if c.is_whitespace() => {}
            Some('#') => _ = input.find(|c| *c == '\n'),
            Some(';') => directives.push(std::mem::take(&mut current)),
            Some('{') if depth >= DEPTH_MAX => return Err("nested blocks are not supported".into()),
            Some('{') => {
                current.block = Some(parse_block(input, depth + 1)?);
                directives.push(std::mem::take(&mut current));
            }
            end @ (None | Some('}')) => {
                let is_complete = current.words.is_empty() && end.is_some() == (depth > 0);
                return if is_complete {
                    Ok(directives)
                } else {
                    Err("a semicolon or a brace is missing".into())
                };
            }
            Some(quote @ ('"' | '\'')) => current.words.push(parse_quoted(input, quote)?),
            Some(first) => {
                let rest =
                    std::iter::from_fn(|| input.next_if(|c| !c.is_whitespace() && !matches!(c, ';' | '{')));
                current.words.push(std::iter::once(first).chain(rest).collect());
            }
        }
    }
}

fn parse_quoted(input: &mut Characters<'_>, quote: char) -> Result<String, String> {
    let mut word = String::new();
    loop {
        match input.next().ok_or("a quote is not closed")? {
            c if c == quote => return Ok(word),
            // nginx keeps the backslash of other sequences, which regular expressions rely on.
            '\\' => word.push(match input.next_if(|c| matches!(c, '"' | '\'' | '\\' | 'n' | 'r' | 't')) {
                Some('n') => '\n',
                Some('r') => '\r',
                Some('t') => '\t',
                escaped => escaped.unwrap_or('\\'),
            }),
            c => word.push(c),
        }
    }
}
