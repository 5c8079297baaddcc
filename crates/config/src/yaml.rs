//! Parses untrusted YAML or JSON into a tree with source positions.
//!
//! Nesting depth and tree size are bounded, including alias expansion. The tree is built from parser events,
//! because the library's own loader drops duplicate keys and expands aliases without limit.

mod closers;
mod fast_path;
mod flow;
mod surrogates;
mod syntax;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    path::Path,
};

use saphyr_parser::{Event, Parser, ScalarStyle, Span};

use super::{
    interruption::checkpoint,
    permissions::explain,
    problem::{Place, Problem},
    saved_text,
};

/// Maximum size of a configuration file, and of one part of the gateway document.
pub const TEXT_BYTES_MAX: usize = 8 << 20;

/// Maximum size of a gateway document with all its parts.
pub const DOCUMENT_BYTES_MAX: usize = 64 << 20;

/// Maximum nesting depth, far above what a valid document needs.
const DEPTH_MAX: usize = 64;

/// Returns the maximum size of the tree of a text with `bytes`. Each node counts 1, plus 1 per 64 bytes of text. Copies for
/// anchors and aliases count too.
pub(crate) fn tree_size_max(bytes: usize) -> usize {
    (bytes / 4).max(1_000_000)
}

/// A YAML value with its source position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The position at which the value starts.
    pub place: Place,
    /// The scalar, sequence or mapping.
    pub value: Value,
}

impl Node {
    /// Returns the text of a scalar, or `None` for a list or mapping.
    #[must_use]
    #[inline]
    pub fn scalar_text(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar { text, .. } => Some(text),
            Value::List(_) | Value::Map(_) => None,
        }
    }
}

/// The content of a YAML node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// A single value.
    Scalar {
        /// The scalar's text, with escapes resolved.
        text: String,
        /// The quoting style, which determines the scalar's possible types.
        style: Style,
    },
    /// A sequence.
    List(Vec<Node>),
    /// A mapping, in the order of the text; a key may occur twice.
    Map(Vec<(Node, Node)>),
}

/// How a scalar was written, which determines its possible types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// Unquoted, so it may be a number, boolean, null or string.
    Plain,
    /// Quoted or a block scalar, so it is always a string.
    Quoted,
    /// Set by an environment variable, a flag or a stored secret, and interpreted as whichever type the key expects.
    Given,
}

/// A mapping or list whose end has not been read.
struct OpenCollection {
    place: Place,
    anchor: usize,
    children: Vec<Node>,
    /// The height of the tallest child subtree.
    height: usize,
    is_map: bool,
}

/// Builds the tree from events.
#[derive(Default)]
struct TreeBuilder {
    open: Vec<OpenCollection>,
    /// The node and subtree height of each anchor.
    anchors: BTreeMap<usize, (Node, usize)>,
    weight: usize,
    root: Option<Node>,
    documents: usize,
    /// The size of the whole text, on which the maximum size of the tree depends.
    text_bytes: usize,
}

/// Reads a text file of at most [`TEXT_BYTES_MAX`] bytes.
///
/// # Errors
/// Fails if the file cannot be read, is too large or is not UTF-8.
pub fn read(file: &Path) -> Result<String, Problem> {
    decode_file(File::open(file).and_then(read_bounded))
}

/// Like [`read`], but treats `-` as standard input.
///
/// # Errors
/// Fails if the input cannot be read, is too large or is not UTF-8.
pub fn read_argument(file: &Path) -> Result<String, Problem> {
    if file == Path::new("-") { decode_file(read_bounded(io::stdin().lock())) } else { read(file) }
}

/// Like [`read_argument`], but also accepts UTF-16, in which spreadsheets save "Unicode text".
///
/// # Errors
/// Fails if the file cannot be read, is too large, or is neither UTF-8 nor UTF-16.
pub fn read_spreadsheet_argument(file: &Path) -> Result<String, Problem> {
    let read = if file == Path::new("-") {
        read_bounded(io::stdin().lock())
    } else {
        File::open(file).and_then(read_bounded)
    };
    decode_file(read.map(|bytes| match saved_text::decode_utf16(&bytes) {
        Some(text) if bytes.len() <= TEXT_BYTES_MAX => text.into_bytes(),
        _ => bytes,
    }))
}

/// Reads up to one byte past the size limit, so that oversized input can be detected.
fn read_bounded(from: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(TEXT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Like [`read`] for the tokens file, in which a line in another encoding must not keep a removed token valid.
#[doc(hidden)]
pub fn read_tokens_file(file: &Path) -> Result<String, Problem> {
    let repair = |bytes: Vec<u8>| match saved_text::decode(&bytes) {
        Err(saved_text::NotText { line: 1.., .. }) => {
            String::from_utf8_lossy(&bytes).into_owned().into_bytes()
        }
        Err(_) if bytes.len() <= TEXT_BYTES_MAX => saved_text::Tolerance::Lines.repair(bytes),
        _ => bytes,
    };
    decode_file(File::open(file).and_then(read_bounded).map(repair))
}

fn decode_file(read: io::Result<Vec<u8>>) -> Result<String, Problem> {
    let bytes =
        read.map_err(|error| Problem::general(format!("cannot be read: {}", explain(&error)), None))?;
    if bytes.len() > TEXT_BYTES_MAX {
        return Err(Problem::general(format!("the file has more than {TEXT_BYTES_MAX} bytes"), None));
    }
    text(&bytes).map(saved_text::with_line_ends)
}

/// Decodes a file or request body as UTF-8.
///
/// # Errors
/// Fails on invalid UTF-8, and reports the line.
pub fn text(bytes: &[u8]) -> Result<&str, Problem> {
    saved_text::decode(bytes).map_err(|error| Problem {
        line: error.line,
        column: 0,
        ..Problem::general(error.problem, Some(error.suggestion.into()))
    })
}

/// Parses one YAML document. Returns `None` if the text has only comments and whitespace.
///
/// # Errors
/// Returns the first syntax error or exceeded limit.
pub fn parse(text: &str) -> Result<Option<Node>, Problem> {
    let text = saved_text::without_mark(text);
    check_size(text)?;
    refuse_nul(text)?;
    fast_path::parse(text).map_or_else(|| parse_with_library(text), |root| Ok(Some(root)))
}

fn check_size(text: &str) -> Result<(), Problem> {
    // Only a document with several parts may exceed the limit of one part.
    let may_have_parts = text.len() > TEXT_BYTES_MAX && text.contains("part");
    let limit = if may_have_parts { DOCUMENT_BYTES_MAX } else { TEXT_BYTES_MAX };
    if text.len() > limit {
        return Err(Problem::general(format!("the text has {} bytes, more than {limit}", text.len()), None));
    }
    Ok(())
}

fn parse_with_library(text: &str) -> Result<Option<Node>, Problem> {
    let mut builder = TreeBuilder { text_bytes: text.len(), ..TreeBuilder::default() };
    let text = &*joined(text);
    for event in Parser::new_from_str(text) {
        match event {
            Ok((event, span)) => builder.handle_event(event, span)?,
            Err(error) => {
                let place = Place { line: error.marker().line(), column: error.marker().col() + 1 };
                // Report the YAML library's recursion limit as excessive nesting. The library scans ahead, so
                // it can fail before our own depth check does.
                if error.info().contains("recursion limit") {
                    return Err(nesting_too_deep_problem(place));
                }
                let open = builder.open.last().map(|open| open.place);
                return Err(syntax::explain_syntax_error(text, place, error.info(), open));
            }
        }
    }
    Ok(builder.root)
}

/// Preprocesses a text by decoding surrogate pairs and indenting closing brackets. Source positions in a
/// parsed tree refer to the result.
#[must_use]
pub fn joined(text: &str) -> Cow<'_, str> {
    match surrogates::decode_surrogate_pairs(text) {
        Cow::Borrowed(text) => closers::indent_closing_brackets(text),
        Cow::Owned(text) => Cow::Owned(closers::indent_closing_brackets(&text).into_owned()),
    }
}

/// Rejects NUL bytes, because the library treats one as the end of input and would ignore the rest.
fn refuse_nul(text: &str) -> Result<(), Problem> {
    let Some(index) = text.bytes().position(|b| b == 0) else { return Ok(()) };
    let before = &text[..index];
    let line = before.bytes().filter(|b| *b == b'\n').count() + 1;
    let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
    Err(problem_at(Place { line, column }, "a NUL byte in the text".into(), Some("remove it".into())))
}

fn start_of(span: Span) -> Place {
    Place { line: span.start.line(), column: span.start.col() + 1 }
}

fn problem_at(place: Place, problem: String, suggestion: Option<String>) -> Problem {
    Problem { line: place.line, column: place.column, ..Problem::general(problem, suggestion) }
}

impl TreeBuilder {
    fn handle_event(&mut self, event: Event<'_>, span: Span) -> Result<(), Problem> {
        let place = start_of(span);
        match event {
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentEnd => Ok(()),
            Event::DocumentStart(_) => {
                self.documents += 1;
                if self.documents > 1 {
                    return Err(problem_at(
                        place,
                        "a second document begins here".into(),
                        Some("keep one document in a file: remove the `---`".into()),
                    ));
                }
                Ok(())
            }
            Event::Alias(anchor) => {
                let Some((node, height)) = self.anchors.get(&anchor) else {
                    return Err(problem_at(
                        place,
                        "an alias inside the value that it stands for".into(),
                        None,
                    ));
                };
                let (weight, height) = (tree_size(node), *height);
                self.add_to_tree_size(weight, place)?;
                check_nesting_depth(self.open.len() + height, place)?;
                let node = self.anchors[&anchor].0.clone();
                self.attach_node(node, height, 0)
            }
            Event::Scalar(text, style, anchor, tag) => {
                refuse_tag(tag.is_some(), place)?;
                self.add_to_tree_size(scalar_size(&text), place)?;
                let style = if style == ScalarStyle::Plain { Style::Plain } else { Style::Quoted };
                let value = Value::Scalar { text: text.into_owned(), style };
                self.attach_node(Node { place, value }, 0, anchor)
            }
            Event::SequenceStart(anchor, tag) => {
                refuse_tag(tag.is_some(), place)?;
                self.begin_collection(place, anchor, false)
            }
            Event::MappingStart(anchor, tag) => {
                refuse_tag(tag.is_some(), place)?;
                self.begin_collection(place, anchor, true)
            }
            Event::SequenceEnd | Event::MappingEnd => self.end_collection(),
        }
    }

    fn begin_collection(&mut self, place: Place, anchor: usize, is_map: bool) -> Result<(), Problem> {
        check_nesting_depth(self.open.len() + 1, place)?;
        self.add_to_tree_size(1, place)?;
        self.open.push(OpenCollection { place, anchor, children: Vec::new(), height: 0, is_map });
        Ok(())
    }

    fn end_collection(&mut self) -> Result<(), Problem> {
        let Some(open) = self.open.pop() else { return Ok(()) };
        let value = if open.is_map {
            let mut pairs = Vec::with_capacity(open.children.len() / 2);
            let mut children = open.children.into_iter();
            while let (Some(key), Some(value)) = (children.next(), children.next()) {
                pairs.push((key, value));
            }
            Value::Map(pairs)
        } else {
            Value::List(open.children)
        };
        self.attach_node(Node { place: open.place, value }, open.height + 1, open.anchor)
    }

    /// Attaches a completed node to its parent, and records its anchor.
    fn attach_node(&mut self, node: Node, height: usize, anchor: usize) -> Result<(), Problem> {
        if anchor != 0 {
            self.add_to_tree_size(tree_size(&node), node.place)?;
            self.anchors.insert(anchor, (node.clone(), height));
        }
        match self.open.last_mut() {
            Some(open) => {
                open.height = open.height.max(height);
                open.children.push(node);
            }
            None => self.root = Some(node),
        }
        Ok(())
    }

    fn add_to_tree_size(&mut self, weight: usize, place: Place) -> Result<(), Problem> {
        self.weight = self.weight.saturating_add(weight);
        let limit = tree_size_max(self.text_bytes);
        if self.weight > limit {
            return Err(problem_at(
                place,
                format!("more than {limit} values, counting those that aliases repeat"),
                None,
            ));
        }
        checkpoint(weight * size_of::<Node>());
        Ok(())
    }
}

fn refuse_tag(tagged: bool, place: Place) -> Result<(), Problem> {
    if tagged {
        let suggestion = "remove the `!…`, or quote a value that begins with `!`";
        return Err(problem_at(place, "tags are not supported".into(), Some(suggestion.into())));
    }
    Ok(())
}

fn check_nesting_depth(levels: usize, place: Place) -> Result<(), Problem> {
    if levels > DEPTH_MAX {
        return Err(nesting_too_deep_problem(place));
    }
    Ok(())
}

fn nesting_too_deep_problem(place: Place) -> Problem {
    problem_at(place, format!("nested more than {DEPTH_MAX} levels deep"), None)
}

fn scalar_size(text: &str) -> usize {
    1 + text.len() / 64
}

/// Returns a subtree's size in the units of [`tree_size_max`]. Recursion is bounded by [`DEPTH_MAX`].
pub(crate) fn tree_size(node: &Node) -> usize {
    match &node.value {
        Value::Scalar { text, .. } => scalar_size(text),
        Value::List(items) => 1 + items.iter().map(tree_size).sum::<usize>(),
        Value::Map(pairs) => 1 + pairs.iter().map(|(k, v)| tree_size(k) + tree_size(v)).sum::<usize>(),
    }
}
