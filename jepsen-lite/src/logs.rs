//! Parses operation logs of other programs: Jepsen's text logs, and EDN with one map per line.
//!
//! Calls are paired with their returns and grouped by key. A call that has no return or ends with `:info` has
//! an unknown outcome, and a failed call has no effect. A malformed operation is an error that reports its
//! line number.

mod edn;

use std::{
    collections::{BTreeMap, HashMap},
    io::{self, BufRead},
};

use self::edn::Edn;
use crate::{
    linearizability::Interval,
    model::{KvModel, KvOperation, Model, Register, RegisterOperation, TextHash},
};

/// The format of a log file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// `INFO  jepsen.util - PROCESS :invoke|:ok|:fail|:info  :FUNCTION VALUE`; other lines are ignored
    Jepsen,
    /// One EDN map per line, such as `{:process 0, :type :invoke, :f :append, :key "3", :value "x"}`
    Edn,
}

/// A model whose operations can be read from a log.
pub trait LogModel: Model + Default {
    /// Converts a logged call to a model operation. `returned` is the return value, or `None` if the outcome
    /// is unknown. Returns `Ok(None)` for a read without a result, and an error message for an invalid call.
    fn operation(
        &mut self,
        function: &str,
        called: &Edn,
        returned: Option<&Edn>,
    ) -> Result<Option<Self::Operation>, String>;
}

/// The operations on one key, with their descriptions for the report.
pub struct KeyLog<M: Model> {
    /// The key as written in the log, or `None` if the log has no keys.
    pub key: Option<String>,
    pub model: M,
    pub history: Vec<Interval<M::Operation>>,
    /// A human-readable description of each operation in `history`.
    pub descriptions: Vec<String>,
}

/// An error from reading or parsing a log.
#[derive(Debug)]
pub enum LogError {
    Io(io::Error),
    /// A line is malformed.
    Line {
        /// The line number, starting at 1.
        number: u64,
        problem: String,
    },
    /// The log contains no operations.
    Empty,
}

/// One parsed log line.
struct Line {
    process: String,
    kind: LineKind,
    function: String,
    key: Option<String>,
    value: Edn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LineKind {
    Invoke,
    Ok,
    Fail,
    Info,
}

/// A call whose return has not been read yet.
struct PendingCall {
    line: Line,
    number: u64,
}

/// Pairs the calls and returns of a log, line by line.
struct Reader<M: LogModel> {
    open: HashMap<String, PendingCall>,
    keys: BTreeMap<Option<String>, KeyLog<M>>,
    seen: bool,
}

/// The length in characters above which a value is truncated in reports.
const VALUE_CHARS_MAX: usize = 60;

/// Parses a log and returns its operations grouped by key.
pub fn read<M: LogModel>(format: Format, log: impl BufRead) -> Result<Vec<KeyLog<M>>, LogError> {
    let mut reader = Reader::<M> { open: HashMap::new(), keys: BTreeMap::new(), seen: false };
    for (number, text) in (1..).zip(log.lines()) {
        let text = text.map_err(LogError::Io)?;
        let line = match format {
            Format::Jepsen => parse_jepsen_line(&text),
            Format::Edn => parse_edn_line(&text),
        };
        line.and_then(|line| line.map_or(Ok(()), |line| reader.add_line(number, line)))
            .map_err(|problem| LogError::Line { number, problem })?;
    }
    reader.finish()
}

/// The text that precedes an operation in a Jepsen log line. Lines without it are ignored.
const JEPSEN_PREFIX: &str = "jepsen.util - ";

/// Jepsen's process that injects faults. It sends no requests.
const NEMESIS_PROCESS_NAME: &str = ":nemesis";

fn parse_jepsen_line(text: &str) -> Result<Option<Line>, String> {
    let Some((_, text)) = text.split_once(JEPSEN_PREFIX) else { return Ok(None) };
    let (process, rest) = split_first_word(text);
    if process == NEMESIS_PROCESS_NAME {
        return Ok(None);
    }
    if process.is_empty() || !process.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("`{process}` is not the number of a process"));
    }
    let (kind, rest) = split_first_word(rest);
    let (function, rest) = split_first_word(rest);
    let function =
        function.strip_prefix(':').ok_or_else(|| format!("`{function}` is not a function like :read"))?;
    let value = edn::read(rest).map_err(|problem| format!("invalid value: {problem}"))?;
    let (process, function) = (process.to_owned(), function.to_owned());
    Ok(Some(Line { process, kind: LineKind::from_keyword(kind)?, function, key: None, value }))
}

/// Splits `text` into its first word and the rest.
fn split_first_word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    text.split_at(text.find(char::is_whitespace).unwrap_or(text.len()))
}

fn parse_edn_line(text: &str) -> Result<Option<Line>, String> {
    let text = text.trim();
    if text.is_empty() || text.starts_with(';') {
        return Ok(None);
    }
    let mut map = match edn::read(text)? {
        Edn::Map(pairs) => pairs,
        _ => return Err("the line is not a map like {:process 0, :type :invoke, :f :get, …}".to_owned()),
    };
    let mut field = |name: &str| {
        let index = map.iter().position(|(key, _)| matches!(key, Edn::Word(word) if word == name))?;
        Some(map.swap_remove(index).1)
    };
    let process = field(":process").ok_or("the line has no :process")?.to_string();
    if process == NEMESIS_PROCESS_NAME {
        return Ok(None);
    }
    let kind = field(":type").ok_or("the line has no :type")?.to_string();
    let function = field(":f").ok_or("the line has no :f")?.to_string();
    let function = function
        .strip_prefix(':')
        .ok_or_else(|| format!("`{function}` is not a function like :get"))?
        .to_owned();
    let key = field(":key").filter(|key| *key != Edn::Nil).map(|key| key.to_string());
    let value = field(":value").unwrap_or(Edn::Nil);
    Ok(Some(Line { process, kind: LineKind::from_keyword(&kind)?, function, key, value }))
}

impl LineKind {
    fn from_keyword(name: &str) -> Result<Self, String> {
        match name {
            ":invoke" => Ok(Self::Invoke),
            ":ok" => Ok(Self::Ok),
            ":fail" => Ok(Self::Fail),
            ":info" => Ok(Self::Info),
            _ => Err(format!("`{name}` is none of :invoke, :ok, :fail, :info")),
        }
    }
}

impl<M: LogModel> Reader<M> {
    fn add_line(&mut self, number: u64, line: Line) -> Result<(), String> {
        self.seen = true;
        if line.kind == LineKind::Invoke {
            // Validate the call now, so that an error reports the line of the call.
            M::default().operation(&line.function, &line.value, None)?;
            let process = line.process.clone();
            // If a process makes a new call before the previous one returned, the previous outcome is
            // unknown.
            return match self.open.insert(process, PendingCall { line, number }) {
                Some(before) => self.complete_call(&before, None),
                None => Ok(()),
            };
        }
        let Some(open) = self.open.remove(&line.process) else {
            return Err(format!("process {} returns without a pending call", line.process));
        };
        if open.line.function != line.function || (line.key.is_some() && open.line.key != line.key) {
            return Err(format!(
                "process {} called :{} in line {}, but this return has a different function or key",
                line.process, open.line.function, open.number
            ));
        }
        match line.kind {
            LineKind::Ok => self.complete_call(&open, Some((number, &line.value))),
            LineKind::Info => self.complete_call(&open, None),
            LineKind::Fail | LineKind::Invoke => Ok(()),
        }
    }

    /// Adds a call to its key's history. `returned` has the line and value of its return, or is `None` if the
    /// outcome is unknown.
    fn complete_call(&mut self, open: &PendingCall, returned: Option<(u64, &Edn)>) -> Result<(), String> {
        let PendingCall { line: Line { process, function, key, value, .. }, number } = open;
        let key_log = self.keys.entry(key.clone()).or_insert_with(|| KeyLog {
            key: key.clone(),
            model: M::default(),
            history: Vec::new(),
            descriptions: Vec::new(),
        });
        let returns = returned.map(|(_, value)| value);
        let Some(operation) = key_log.model.operation(function, value, returns)? else { return Ok(()) };
        let shown = truncate_start(&returned.map_or(value, |(_, value)| value).to_string());
        key_log.descriptions.push(match returned {
            Some((end, _)) => format!("lines {number}-{end}: process {process} :{function} {shown}"),
            None => format!("line {number}: process {process} :{function} {shown}, outcome unknown"),
        });
        let returned = returned.map(|(number, _)| number);
        key_log.history.push(Interval { operation, called: *number, returned });
        Ok(())
    }

    fn finish(mut self) -> Result<Vec<KeyLog<M>>, LogError> {
        if !self.seen {
            return Err(LogError::Empty);
        }
        let open = std::mem::take(&mut self.open);
        for open in open.into_values() {
            self.complete_call(&open, None)
                .map_err(|problem| LogError::Line { number: open.number, problem })?;
        }
        Ok(self.keys.into_values().collect())
    }
}

/// Truncates a long value. The end is kept, because it shows the most recent appends.
fn truncate_start(value: &str) -> String {
    match value.char_indices().rev().nth(VALUE_CHARS_MAX) {
        Some((cut, _)) => format!("…{}", &value[cut..]),
        None => value.to_owned(),
    }
}

impl std::fmt::Display for LogError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Io(error) => write!(f, " {error}"),
            Self::Line { number, problem } => write!(f, "{number}: {problem}"),
            Self::Empty => write!(f, " the log contains no operations"),
        }
    }
}

impl LogModel for Register {
    fn operation(
        &mut self,
        function: &str,
        called: &Edn,
        returned: Option<&Edn>,
    ) -> Result<Option<RegisterOperation>, String> {
        let value = |value| Ok::<_, String>(scalar_text(value)?.map(TextHash::from));
        match function {
            "read" => returned.map(|seen| Ok(RegisterOperation::Read(value(seen)?))).transpose(),
            "write" => Ok(Some(RegisterOperation::Write(value(called)?))),
            "cas" => match called {
                Edn::List(pair) if pair.len() == 2 => {
                    Ok(Some(RegisterOperation::CompareAndSet(value(&pair[0])?, value(&pair[1])?)))
                }
                _ => Err(format!("`{called}` is not a pair to compare and set, like [0 3]")),
            },
            _ => Err(format!("the register model supports :read, :write and :cas, not :{function}")),
        }
    }
}

impl LogModel for KvModel {
    fn operation(
        &mut self,
        function: &str,
        called: &Edn,
        returned: Option<&Edn>,
    ) -> Result<Option<KvOperation>, String> {
        let put = || Ok::<_, String>(TextHash::from(scalar_text(called)?.unwrap_or_default()));
        match function {
            "get" => returned.map(|seen| Ok(self.read(scalar_text(seen)?.unwrap_or_default()))).transpose(),
            "put" => Ok(Some(KvOperation::Put(put()?))),
            "append" => Ok(Some(KvOperation::Append(put()?))),
            _ => Err(format!("the kv model supports :get, :put and :append, not :{function}")),
        }
    }
}

/// Returns the text of a scalar value, or `None` for nil. Fails for a list or map.
fn scalar_text(value: &Edn) -> Result<Option<&str>, String> {
    match value {
        Edn::Nil => Ok(None),
        Edn::Text(text) | Edn::Word(text) => Ok(Some(text)),
        Edn::List(_) | Edn::Map(_) => Err(format!("`{value}` is not a single value")),
    }
}

#[cfg(test)]
mod simulated;
#[cfg(test)]
mod tests;
