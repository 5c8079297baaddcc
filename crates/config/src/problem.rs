//! Validation errors and warnings, with source positions and suggestions.

use std::{
    borrow::Cow,
    cell::{Cell, RefCell},
    collections::HashSet,
    fmt,
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

/// Maximum number of problems reported per input, so that a hostile document cannot cause an unbounded
/// response. A final entry notes the truncation.
pub const PROBLEMS_MAX: usize = 1000;

/// Maximum number of name comparisons per input for "did you mean" suggestions, whose cost is otherwise
/// quadratic.
const SPELLING_COMPARISONS_MAX: usize = 200_000;

/// Maximum number of characters of a value that a message quotes.
const QUOTED_CHARS_MAX: usize = 60;

/// An error message and an optional suggested fix.
pub type Refusal = (String, Option<String>);

/// An error or warning about a configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The one-based line, or 0 if the problem has no source position.
    #[serde(default, skip_serializing_if = "is_nowhere")]
    pub line: usize,
    /// The one-based column, or 0 if the problem has no source position.
    #[serde(default, skip_serializing_if = "is_nowhere")]
    pub column: usize,
    /// The variable or flag that set the value, if it does not come from the text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The key path, such as `services.api.endpoints[0].address`. Empty if the problem concerns the whole
    /// input.
    pub path: String,
    /// The error message.
    pub problem: String,
    /// A suggested fix, if there is one.
    pub suggestion: Option<String>,
    /// The kind of the problem, or `None` if the input at `path` is simply invalid.
    #[serde(skip)]
    pub cause: Option<Box<Cause>>,
}

/// The kind of a problem, for programs that react to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Cause {
    /// The document or a part exceeds its size limit.
    TooLarge,
    /// A node lacks the memory at the moment.
    OutOfMemory,
    /// The cluster's storage format is too old.
    NeedsUpgrade,
    /// A node cannot run the document, for example because a file is missing or a port is in use.
    CannotRun {
        /// The key path of the entry at fault, such as `listeners.web`.
        entry: Option<String>,
    },
}

/// A source position. Line 0 means that the position is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Place {
    /// The one-based line number.
    pub line: usize,
    /// The one-based column number.
    pub column: usize,
}

/// Refers to another line in a message, after `separator`. Returns an empty text for line 0, which stored and generated entries have.
pub(crate) fn on_line(separator: &str, line: usize) -> String {
    if line == 0 { String::new() } else { format!("{separator}on line {line}") }
}

/// A reference to a file in a configuration.
#[derive(Debug)]
pub struct FileKey {
    /// The source position of the reference.
    pub place: Place,
    /// The key path, such as `policies.login.basic_auth.users_file`.
    pub path: String,
    /// The path of the referenced file.
    pub file: PathBuf,
}

/// Gathers problems while an input is read.
#[derive(Debug, Default)]
pub struct Report {
    problems: RefCell<Vec<Problem>>,
    /// Settings that are valid but risky.
    warnings: RefCell<Vec<Problem>>,
    files: RefCell<Vec<FileKey>>,
    comparisons: Cell<usize>,
    /// Whether the input is a stored document, which a less strict release may have accepted.
    is_stored: bool,
    /// Whether the input is one part of a document, which may refer to the entries of other parts.
    pub(crate) is_lone_part: bool,
    /// The section and the name of each entry that a short form has generated.
    pub(crate) generated_names: HashSet<(&'static str, String)>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_nowhere(place: &usize) -> bool {
    *place == 0
}

impl Problem {
    /// Creates a problem without a source position.
    #[must_use]
    pub fn general(problem: impl Into<String>, suggestion: Option<String>) -> Self {
        Self::at(Place::default(), "", problem, suggestion)
    }

    /// Creates a problem at a source position and key path.
    #[must_use]
    pub fn at(place: Place, path: &str, problem: impl Into<String>, suggestion: Option<String>) -> Self {
        let Place { line, column } = place;
        Self {
            line,
            column,
            source: None,
            path: path.to_owned(),
            problem: problem.into(),
            suggestion,
            cause: None,
        }
    }

    /// Sets the kind of the problem.
    #[must_use]
    pub fn with_cause(self, cause: Cause) -> Self {
        Self { cause: Some(Box::new(cause)), ..self }
    }

    /// Formats the problem as `FILE:LINE: path: problem (suggestion)`. If a variable or flag set the value,
    /// its name replaces `FILE:LINE`.
    #[must_use]
    pub fn in_file(&self, file: &str) -> String {
        format!("{}: {}", self.place_in(file), self.message())
    }

    /// Formats the location as `FILE:LINE`, or as the variable or flag that set the value.
    #[must_use]
    pub fn place_in(&self, file: &str) -> String {
        match (&self.source, self.line) {
            (Some(source), _) => source.clone(),
            (None, 0) => file.to_owned(),
            (None, line) => format!("{file}:{line}"),
        }
    }

    /// Formats the problem as `path: problem (suggestion)`.
    #[must_use]
    pub fn message(&self) -> String {
        let mut message = String::new();
        if !self.path.is_empty() {
            message.push_str(&self.path);
            message.push_str(": ");
        }
        message.push_str(&self.problem);
        if let Some(suggestion) = &self.suggestion {
            message.push_str(&format!(" ({suggestion})"));
        }
        message
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.source, self.line) {
            (Some(source), _) => write!(f, "{source}: {}", self.message()),
            (None, 0) => f.write_str(&self.message()),
            (None, line) => write!(f, "line {line}: {}", self.message()),
        }
    }
}

impl Report {
    /// Creates a report for a stored document, in which errors that older releases accepted are only
    /// warnings.
    #[must_use]
    pub fn of_stored() -> Self {
        Self { is_stored: true, ..Self::default() }
    }

    /// Records a validation error that older releases did not check for. If the cluster has already stored
    /// the document, it is only a warning.
    pub fn add_mistake(
        &self,
        place: Place,
        path: &str,
        problem: impl Into<String>,
        suggestion: Option<String>,
    ) {
        if self.is_stored {
            self.warn(place, path, problem, suggestion);
        } else {
            self.add(place, path, problem, suggestion);
        }
    }

    /// Records an error.
    pub fn add(&self, place: Place, path: &str, problem: impl Into<String>, suggestion: Option<String>) {
        self.add_problem(Problem::at(place, path, problem, suggestion));
    }

    pub(crate) fn add_problem(&self, problem: Problem) {
        let mut problems = self.problems.borrow_mut();
        if problems.len() > PROBLEMS_MAX {
            return;
        }
        if problems.len() == PROBLEMS_MAX {
            problems.push(Problem::general(
                format!("more than {PROBLEMS_MAX} problems; the rest is not listed"),
                Some("correct these first".into()),
            ));
            return;
        }
        problems.push(problem);
    }

    /// Records a warning about a valid but risky setting.
    pub fn warn(&self, place: Place, path: &str, problem: impl Into<String>, suggestion: Option<String>) {
        let mut warnings = self.warnings.borrow_mut();
        if warnings.len() < PROBLEMS_MAX {
            warnings.push(Problem::at(place, path, problem, suggestion));
        }
    }

    /// Records a reference to a file.
    pub fn name_file(&self, key: FileKey) {
        self.files.borrow_mut().push(key);
    }

    /// Returns the recorded file references.
    #[must_use]
    pub fn into_files(self) -> Vec<FileKey> {
        self.files.into_inner()
    }

    /// Returns the warnings in source order.
    #[must_use]
    pub fn into_warnings(self) -> Vec<Problem> {
        sort_by_position(self.warnings.into_inner())
    }

    /// Returns the closest match for a misspelled `name`, until the report's comparison limit is reached.
    pub fn nearest<'a>(&self, name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
        let counted = known.into_iter().take_while(|_| {
            self.comparisons.set(self.comparisons.get() + 1);
            self.comparisons.get() <= SPELLING_COMPARISONS_MAX
        });
        nearest(name, counted)
    }

    /// Returns whether an error has been recorded for the key `path`.
    #[must_use]
    pub fn is_at(&self, path: &str) -> bool {
        self.problems.borrow().iter().any(|problem| problem.path == path)
    }

    /// Returns the number of errors recorded.
    #[must_use]
    pub fn len(&self) -> usize {
        self.problems.borrow().len()
    }

    /// Returns whether no error has been recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.problems.borrow().is_empty()
    }

    /// Returns the errors in source order, followed by those without a position.
    #[must_use]
    pub fn into_problems(self) -> Vec<Problem> {
        sort_by_position(self.problems.into_inner())
    }
}

fn sort_by_position(mut problems: Vec<Problem>) -> Vec<Problem> {
    problems.sort_by_key(|p| (p.line == 0, p.line, p.column));
    problems
}

/// Prepares a value for an error message by truncating it and escaping control characters.
#[must_use]
pub fn shown(value: &str) -> String {
    shown_or_borrowed(value).into_owned()
}

/// Like [`shown`], but does not copy an ordinary key or name.
pub(crate) fn shown_or_borrowed(value: &str) -> Cow<'_, str> {
    if value.len() <= QUOTED_CHARS_MAX && value.bytes().all(|byte| byte.is_ascii_graphic()) {
        return value.into();
    }
    let mut shown: String = value.chars().take(QUOTED_CHARS_MAX).flat_map(escape_control).collect();
    if value.chars().nth(QUOTED_CHARS_MAX).is_some() {
        shown.push('…');
    }
    shown.into()
}

fn escape_control(c: char) -> impl Iterator<Item = char> {
    let escaped = if c.is_control() { Some(c.escape_default()) } else { None };
    let plain = if escaped.is_none() { Some(c) } else { None };
    escaped.into_iter().flatten().chain(plain)
}

/// Returns the closest match in `known` for a misspelled `name`, if any is close enough.
#[must_use]
pub fn nearest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    if name.len() > QUOTED_CHARS_MAX {
        return None;
    }
    let name = name.to_lowercase().replace('-', "_");
    known
        .into_iter()
        .map(|k| (strsim::damerau_levenshtein(&name, &k.to_lowercase().replace('-', "_")), k))
        .filter(|(distance, k)| *distance <= (k.len().max(name.len()) / 3).max(1))
        .min()
        .map(|(_, k)| k)
}
