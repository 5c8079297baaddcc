//! Parses nginx and Caddy files into directives with source positions, and expands includes.
//!
//! The lexer emits a `;` at the end of each Caddy line, so that one parser handles both formats. Nesting
//! depth and total size are bounded.

use std::{cell::Cell, collections::BTreeMap};

use super::{
    Reader, Source,
    cases::RouteOutcome,
    output::Note,
    scripts::{ScriptLanguage, closing_quote},
    values::list_contains,
    variables::Variables,
};

/// The maximum nesting depth of blocks, and of included files.
const DEPTH_MAX: usize = 32;
/// The maximum total size of all directives. Each use of a snippet counts again.
const EXPANDED_BYTES_MAX: usize = 20_000_000;
/// Directives that restrict access. One of these words at the start of a continuation line is reported as a
/// missing `;`, so that the rule is not silently lost.
const ACCESS_DIRECTIVES: &str = "allow auth_basic_ auth_request deny if include internal limit_except return rewrite satisfy ssl_verify_client";
/// nginx blocks that contain keys and values, in which a word such as `deny` is not a directive.
pub(super) const KEY_VALUE_BLOCK_NAMES: &str = "charset_map geo map split_clients types";
const UNCLOSED_BLOCK_MESSAGE: &str = "a block that begins here has no `}`";

#[derive(Debug, Clone)]
pub(super) struct Directive {
    pub(super) name: String,
    pub(super) arguments: Vec<String>,
    pub(super) block: Option<Vec<Self>>,
    /// The source position, such as `line 3`. The file name comes first if there are several files.
    pub(super) position: String,
    /// Whether the directive was translated or deliberately dropped. Every other directive gets a note.
    pub(super) is_marked: Cell<bool>,
}

type ParseResult = Result<Vec<Directive>, String>;

struct Token {
    text: String,
    line: usize,
    /// Whether the token is an unquoted `;`, `{` or `}`.
    is_punctuation: bool,
}

struct Parser<'a> {
    files: &'a Reader<'a>,
    is_caddy: bool,
    snippets: BTreeMap<String, Vec<Directive>>,
    depth: usize,
    bytes: usize,
}

/// Parses files into one list of directives. An error message starts with the file name.
pub(super) fn parse(sources: &[Source], is_caddy: bool, files: &Reader<'_>) -> ParseResult {
    let mut parser = Parser { files, is_caddy, snippets: BTreeMap::new(), depth: 0, bytes: 0 };
    let all = sources.iter().map(|source| parser.parse_file(source, sources.len() == 1));
    Ok(all.collect::<Result<Vec<_>, _>>()?.concat())
}

impl Directive {
    /// Formats the directive and the beginning of its block for a note.
    pub(super) fn text(&self) -> String {
        let arguments = self.arguments.iter().map(|word| if word.is_empty() { " \"\"" } else { word });
        let text = arguments.fold(self.name.clone(), |text, word| format!("{text} {}", word.trim_start()));
        let inner: Vec<String> = self.children().iter().take(8).map(Self::text).collect();
        if self.block.is_some() { format!("{text} {{ {} }}", inner.join("; ")) } else { text }
    }

    pub(super) fn note(&self, hint: &str) -> Note {
        Note::new(&self.position, &self.text(), hint)
    }

    /// Returns a 503 outcome with a note that quotes this directive.
    pub(super) fn fail_closed(&self, hint: &str) -> RouteOutcome {
        RouteOutcome::fail_closed(self.note(hint))
    }

    pub(super) fn argument(&self, index: usize) -> &str {
        self.arguments.get(index).map_or("", String::as_str)
    }

    pub(super) fn children(&self) -> &[Self] {
        self.block.as_deref().unwrap_or_default()
    }

    pub(super) fn children_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> + Clone {
        self.children().iter().filter(move |inner| inner.name == name)
    }

    /// Returns the directives of a block and of all blocks within it.
    pub(super) fn descendants(block: &[Self]) -> Vec<&Self> {
        block.iter().flat_map(|one| std::iter::once(one).chain(Self::descendants(one.children()))).collect()
    }

    /// Returns a directive without a block that the importer has derived from this one, at the same position.
    pub(super) fn derive(&self, name: &str, arguments: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let arguments = arguments.into_iter().map(Into::into).collect();
        Self {
            name: name.into(),
            arguments,
            block: None,
            position: self.position.clone(),
            is_marked: Cell::new(true),
        }
    }

    /// Records that the directive needs no note. The directives in its block need marks of their own.
    pub(super) fn mark(&self) {
        self.is_marked.set(true);
    }

    /// Marks the directive and everything in its block, for a block that contains data instead of directives.
    pub(super) fn mark_with_block(&self) {
        self.mark();
        self.children().iter().for_each(Self::mark_with_block);
    }

    /// Like [`Self::children_named`], for a caller that translates the children. Marks each child as it is returned.
    pub(super) fn consume_children<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> + Clone {
        self.children_named(name).inspect(|inner| inner.mark())
    }

    pub(super) fn named_argument(&self, name: &str) -> Option<&str> {
        self.arguments.iter().find_map(|argument| argument.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn has_argument(&self, argument: &str) -> bool {
        self.arguments.iter().any(|own| own == argument)
    }

    /// Replaces the `{args[N]}` placeholders of a snippet with the arguments of its `import`.
    fn substitute_arguments(&mut self, arguments: &[String]) {
        for (index, argument) in arguments.iter().enumerate() {
            for word in std::iter::once(&mut self.name).chain(&mut self.arguments) {
                *word = word.replace(&format!("{{args.{index}}}"), &format!("{{args[{index}]}}"));
                *word = word.replace(&format!("{{args[{index}]}}"), argument);
            }
        }
        self.block.iter_mut().flatten().for_each(|inner| inner.substitute_arguments(arguments));
    }

    fn estimated_size_bytes(&self) -> usize {
        let words = std::iter::once(&self.name).chain(&self.arguments).map(|word| word.len() + 32);
        words.chain(self.children().iter().map(Self::estimated_size_bytes)).sum()
    }
}

impl Parser<'_> {
    fn parse_file(&mut self, source: &Source, is_only: bool) -> ParseResult {
        let error = |(line, problem): (usize, String)| format!("{}:{line}: {problem}", source.name);
        let text = source.text.trim_start_matches('\u{feff}');
        let filled =
            self.is_caddy.then(|| Variables::load_env_file(&source.name, self.files).expand_caddy(text));
        let words = tokenize(filled.as_deref().unwrap_or(text), self.is_caddy).map_err(error)?;
        let file = if is_only { String::new() } else { format!("{} ", source.name) };
        let mut rest = words.as_slice();
        let directives = self.parse_block(&mut rest, source, &file, "", 0)?;
        rest.first().map_or(Ok(directives), |end| Err(error((end.line, "`}` without a `{`".to_owned()))))
    }

    /// Parses directives up to the closing `}`, which is left in `rest`.
    fn parse_block(
        &mut self,
        rest: &mut &[Token],
        source: &Source,
        file: &str,
        parent: &str,
        depth: usize,
    ) -> ParseResult {
        let mut directives = Vec::new();
        let has_guards = !self.is_caddy && !list_contains(KEY_VALUE_BLOCK_NAMES, parent);
        while let Some(first) = rest.first().filter(|word| !(word.is_punctuation && word.text == "}")) {
            let fail = |problem: &str| Err(format!("{}:{}: {problem}", source.name, first.line));
            let count = rest.iter().take_while(|word| !word.is_punctuation).count();
            let mut words = rest[..count].iter().map(|word| word.text.clone());
            let name = words.next().unwrap_or_default();
            let end = rest.get(count).map_or("", |end| &end.text);
            let (arguments, position) = (words.collect(), format!("{file}line {}", first.line));
            let mut directive =
                Directive { name, arguments, block: None, position, is_marked: Cell::new(false) };
            let is_guard = |pair: &[Token]| {
                pair[0].line < pair[1].line && list_contains(ACCESS_DIRECTIVES, &pair[1].text)
            };
            // Caddy's block of global options is the only directive without a name.
            if count == 0 && !(self.is_caddy && depth == 0 && end == "{") {
                return fail("expected a directive");
            } else if !matches!(end, ";" | "{") || (has_guards && rest[..count].windows(2).any(is_guard)) {
                return fail(&format!("`{}` does not end with `;`", directive.name));
            }
            *rest = &rest[count + 1..];
            if end == "{" {
                if depth == DEPTH_MAX {
                    return fail(&format!("more than {DEPTH_MAX} levels of blocks"));
                }
                directive.block = Some(self.parse_block(rest, source, file, &directive.name, depth + 1)?);
                let Some(after) = rest.get(1..) else { return fail(UNCLOSED_BLOCK_MESSAGE) };
                *rest = after;
            }
            let snippet = directive.name.strip_prefix('(').and_then(|name| name.strip_suffix(')'));
            self.bytes += directive.estimated_size_bytes();
            if self.bytes > EXPANDED_BYTES_MAX {
                return fail("there is too much in all files together");
            } else if let Some(name) = snippet.filter(|_| self.is_caddy) {
                self.snippets.insert(name.to_owned(), directive.block.unwrap_or_default());
            } else if directive.name == if self.is_caddy { "import" } else { "include" } {
                directives.extend(self.expand_include(directive, source)?);
            } else {
                directives.push(directive);
            }
        }
        Ok(directives)
    }

    /// Expands an `include` or `import`. If the file cannot be read, the directive remains, with the error
    /// appended, and later fails closed.
    fn expand_include(&mut self, mut directive: Directive, source: &Source) -> ParseResult {
        if let Some(mut snippet) = self.snippets.get(directive.argument(0)).cloned() {
            self.bytes += snippet.iter().map(Directive::estimated_size_bytes).sum::<usize>()
                * (1 + directive.estimated_size_bytes() / 64);
            if self.bytes < EXPANDED_BYTES_MAX {
                snippet.iter_mut().for_each(|inner| inner.substitute_arguments(&directive.arguments[1..]));
            }
            return Ok(snippet);
        }
        match (self.files)(&source.name, directive.argument(0)) {
            _ if self.depth == DEPTH_MAX => Err(format!("{}: too many files within each other", source.name)),
            Err(reason) => {
                directive.arguments.push(format!("({reason})"));
                Ok(vec![directive])
            }
            Ok(found) => {
                self.depth += 1;
                let all =
                    found.iter().map(|source| self.parse_file(source, false)).collect::<Result<Vec<_>, _>>();
                self.depth -= 1;
                Ok(all?.concat())
            }
        }
    }
}

fn tokenize(text: &str, is_caddy: bool) -> Result<Vec<Token>, (usize, String)> {
    let mut words: Vec<Token> = Vec::new();
    let (mut rest, mut line) = (text, 1);
    while let Some(first) = rest.chars().next() {
        let is_open = words.last().is_some_and(|word| !word.is_punctuation && !word.text.ends_with(','));
        let ends_line = is_caddy && first == '\n' && is_open;
        let heredoc = parse_heredoc(rest).filter(|_| is_caddy);
        // Recognize a modifier after `location` as its own token, because nginx accepts `location =/a`
        // without a space.
        let is_location = words.last().is_some_and(|word| word.text == "location");
        let modifier = ["=", "^~", "~*", "~"].into_iter().find(|sign| rest.starts_with(sign));
        let name = || words.iter().rev().take_while(|word| !word.is_punctuation).last();
        let script = (!is_caddy && first == '{')
            .then(|| ScriptLanguage::from_block_directive(&name()?.text))
            .flatten();
        // Determine the next word, if any, and the number of bytes to consume.
        let (word, length) = if let Some(language) = script {
            let end =
                language.block_end(&rest[1..]).ok_or_else(|| (line, UNCLOSED_BLOCK_MESSAGE.to_owned()))?;
            // Store the embedded Lua or PHP code as the directive's last argument, so that messages to the
            // operator can quote it.
            let text = rest[..end + 2].split_whitespace().collect::<Vec<_>>().join(" ");
            words.extend([
                Token { text, line, is_punctuation: false },
                Token { text: ";".into(), line, is_punctuation: true },
            ]);
            (None, end + 2)
        } else if ends_line || !is_caddy && ";{}".contains(first) {
            words.push(Token {
                text: if ends_line { ';' } else { first }.to_string(),
                line,
                is_punctuation: true,
            });
            (None, 1)
        } else if first.is_whitespace() {
            (None, first.len_utf8())
        } else if is_caddy && (rest.starts_with("\\\n") || rest.starts_with("\\\r\n")) {
            // The directive continues on the next line.
            (None, rest.find('\n').map_or(1, |end| end + 1))
        } else if first == '#' {
            (None, rest.find('\n').unwrap_or(rest.len()))
        } else if let Some(modifier) = modifier.filter(|_| !is_caddy && is_location) {
            (Some(modifier.to_owned()), modifier.len())
        } else if let Some((text, length)) = heredoc {
            (Some(text), length)
        } else if first == '"' || first == if is_caddy { '`' } else { '\'' } {
            let Some(end) = closing_quote(rest, first) else {
                return Err((line, "a quoted text that begins here does not end".into()));
            };
            (Some(rest[1..end].to_owned()), end + 1)
        } else {
            // The brace in `${name}` is part of the word and does not open a block.
            let mut before = ' ';
            let end = rest.find(|c: char| {
                let is_end = c == ';' || c == '{' && before != '$';
                let is_escaped = std::mem::replace(&mut before, c) == '\\';
                c.is_whitespace() || !is_caddy && !is_escaped && is_end
            });
            let length = end.unwrap_or(rest.len());
            (Some(rest[..length].to_owned()), length)
        };
        if let Some(text) = word {
            let is_punctuation = is_caddy && matches!(&rest[..length], "{" | "}");
            let text = if is_caddy { text.replace("\\\"", "\"") } else { unescaped(&text) };
            words.push(Token { text, line, is_punctuation });
        }
        line += rest[..length].matches('\n').count();
        rest = &rest[length..];
        // A trailing backslash continues the directive on the next line.
        if is_caddy && rest.starts_with("\\\n") {
            (rest, line) = (&rest[2..], line + 1);
        }
    }
    let is_open = is_caddy && words.last().is_some_and(|word| !word.is_punctuation);
    words.extend(is_open.then(|| Token { text: ";".to_owned(), line, is_punctuation: true }));
    Ok(words)
}

/// Resolves nginx's escape sequences for quotes, backslashes and newlines.
fn unescaped(text: &str) -> String {
    let text = text.replace("\\\\", "\u{1}").replace("\\\"", "\"").replace("\\'", "'");
    text.replace("\\n", "\n").replace('\u{1}', "\\")
}

/// Parses a Caddy heredoc (`<<MARKER`). Returns its content without the closing marker's indentation, and the
/// number of bytes consumed.
fn parse_heredoc(text: &str) -> Option<(String, usize)> {
    let (marker, body) = text.strip_prefix("<<")?.split_once('\n')?;
    let is_letter = |b: u8| b.is_ascii_alphanumeric() || b"_-".contains(&b);
    let is_marker = !marker.is_empty() && marker.bytes().all(is_letter);
    let is_end = |line: &&str| line.split_whitespace().next() == Some(marker);
    let end: usize = body.split_inclusive('\n').take_while(|line| !is_end(line)).map(str::len).sum();
    let indent = body[end..].find(marker).filter(|_| is_marker)?;
    let lines = body[..end].lines().map(|line| line.strip_prefix(&body[end..end + indent]).unwrap_or(line));
    let text_of = lines.collect::<Vec<_>>().join("\n");
    Some((text_of, text.len() - body.len() + end + indent + marker.len()))
}
