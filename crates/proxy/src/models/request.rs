//! Reads the model and the token limits from the body of a request, and edits the body for a target.
//!
//! A body is refused if a provider could read another setting from it than the gateway does, as with two `model` keys.

use std::ops::Range;

use bytes::Bytes;
use gogate_http::{
    memory::{Kind, ReservedVec},
    worker::error::ProxyError,
};

use super::{
    api::Api,
    json::{Item, Scanner, Value, is_whitespace},
    key::Key,
    usage::{BYTES_PER_TOKEN, Estimate, TOKENS_MAX},
};

/// The size as which an embedded image, sound or file is estimated. Providers charge about 1,600 tokens for a large image.
const MEDIA_BYTES: usize = 6400;

/// The beginning of a media string, which may be the type of a `data:` URL instead of base64.
const DATA_URL_PREFIX_BYTES_MAX: usize = 256;

/// The output that is reserved for a request that sets no limit.
const DEFAULT_OUTPUT_TOKENS: u64 = 1024;

const NOT_AN_OBJECT: &str = "the body is not a JSON object in UTF-8, or is nested more than 128 levels deep";
const AMBIGUOUS: &str =
    "the body repeats a key such as `model`, `stream` or `max_tokens`, or spells it in another case";

/// The body of a request, with what the gateway has read from it.
#[derive(Debug)]
pub(crate) struct ModelRequest {
    body: Bytes,
    pub(crate) api: Api,
    pub(crate) model: String,
    model_range: Range<usize>,
    pub(crate) is_stream: bool,
    /// The client's limit on the output of one choice.
    pub(crate) max_tokens: Option<u64>,
    pub(crate) estimate: Estimate,
    /// The edit that makes the provider report the usage of a stream, unless the client has requested that itself.
    usage_edit: Option<(Range<usize>, &'static str)>,
}

/// Reads a body in several steps, so that a large body does not delay the other requests of the worker.
#[derive(Debug)]
pub(crate) struct RequestScanner {
    body: Bytes,
    scanned: usize,
    scanner: Scanner,
    settings: Settings,
}

#[derive(Debug, Default)]
struct Settings {
    /// One bit for each key that has occurred.
    seen: u64,
    problem: Option<&'static str>,
    model: Option<Range<usize>>,
    is_stream: bool,
    is_background: bool,
    usage_option: UsageOption,
    max_tokens: Option<u64>,
    choices: u64,
    /// The number of prompts in a batch for the completions API.
    prompts: u64,
    /// The bytes of embedded media beyond `MEDIA_BYTES` each.
    media_excess: usize,
    /// The depth of the items of the current list of media, such as Ollama's `images`.
    media_list_depth: Option<usize>,
}

/// The state of `stream_options.include_usage`.
#[derive(Debug, Default)]
enum UsageOption {
    #[default]
    NoOptions,
    NullOptions(Range<usize>),
    /// The options lack the key. They begin at `start`, after their bracket.
    Missing {
        start: usize,
        has_others: bool,
    },
    Off(Range<usize>),
    On,
}

impl RequestScanner {
    pub(crate) fn new(body: Bytes) -> Self {
        Self { body, scanned: 0, scanner: Scanner::default(), settings: Settings::default() }
    }

    /// Scans up to `bytes_max` more bytes. Returns whether the scan has ended.
    pub(crate) fn advance(&mut self, bytes_max: usize) -> bool {
        let Self { body, scanned, scanner, settings } = self;
        let chunk = &body[*scanned..body.len().min(scanned.saturating_add(bytes_max))];
        let Ok(count) = scanner.scan(chunk, &mut |item| settings.read(&item, body)) else { return true };
        *scanned += count;
        scanner.is_complete() || *scanned == body.len()
    }

    pub(crate) fn finish(self, api: Api) -> Result<ModelRequest, ProxyError> {
        let Self { body, scanned, scanner, settings } = self;
        let is_object = scanner.is_complete() && body[scanned..].iter().copied().all(is_whitespace);
        if !is_object || str::from_utf8(&body).is_err() {
            return Err(ProxyError::InvalidModelRequest(NOT_AN_OBJECT));
        }
        if let Some(problem) = settings.problem {
            return Err(ProxyError::InvalidModelRequest(problem));
        }
        let estimate = settings.estimate(api, body.len());
        let (model, model_range) = settings
            .model
            .and_then(|range| Some((serde_json::from_slice(&body[range.clone()]).ok()?, range)))
            .ok_or(ProxyError::InvalidModelRequest("the body needs a `model`, which must be a string"))?;
        let (is_stream, max_tokens) = (settings.is_stream, settings.max_tokens);
        let usage_edit =
            settings.usage_option.into_edit(scanned - 1).filter(|_| is_stream && api.needs_usage_option());
        Ok(ModelRequest { body, api, model, model_range, is_stream, max_tokens, estimate, usage_edit })
    }
}

impl Settings {
    fn read(&mut self, item: &Item<'_>, body: &[u8]) {
        let text = &body[item.range.clone()];
        self.media_list_depth = match (item.key, item.value) {
            (Key::Media, Value::Array) => Some(item.depth + 1),
            _ => self.media_list_depth.filter(|depth| *depth == item.depth),
        };
        match (item.depth, item.path[0], item.value) {
            (1, ..) => self.read_setting(item, text),
            (2, Key::StreamOptions, _) => self.read_stream_option(item),
            (2, Key::Prompt, Value::Text(_) | Value::Array) => self.prompts += 1,
            (_, _, Value::Text(_))
                if (item.key == Key::Media || self.media_list_depth.is_some())
                    && text.len() > MEDIA_BYTES
                    && is_base64(&text[DATA_URL_PREFIX_BYTES_MAX..]) =>
            {
                self.media_excess += text.len() - MEDIA_BYTES;
            }
            _ => {}
        }
    }

    fn check_unique(&mut self, key: Key) {
        let bit = 1 << key as u32;
        if key == Key::Ambiguous || (key.is_request_setting() && self.seen & bit != 0) {
            self.problem = Some(AMBIGUOUS);
        }
        self.seen |= bit;
    }

    fn read_setting(&mut self, item: &Item<'_>, text: &[u8]) {
        if item.key != Key::IncludeUsage {
            self.check_unique(item.key);
        }
        match (item.key, item.value) {
            (Key::Model, Value::Text(_)) => self.model = Some(item.range.clone()),
            (Key::Stream, Value::Boolean(is_stream)) => self.is_stream = is_stream,
            (Key::Stream, Value::Null) => {}
            // Some servers would convert 1 or "true", and then send a stream without its usage.
            (Key::Stream, _) => self.problem = Some("`stream` must be true or false"),
            (Key::StreamOptions, Value::Null) => {
                self.usage_option = UsageOption::NullOptions(item.range.clone());
            }
            (Key::StreamOptions, Value::Object) => {
                self.usage_option = UsageOption::Missing { start: item.range.end, has_others: false };
            }
            (Key::StreamOptions, _) => self.problem = Some("`stream_options` must be an object"),
            (Key::MaxTokens | Key::MaxCompletionTokens | Key::MaxOutputTokens, _) => {
                self.max_tokens = self.max_tokens.max(parse_count(text));
            }
            (Key::ChoiceCount | Key::BestOf, _) => {
                self.choices = self.choices.max(parse_count(text).unwrap_or(1));
            }
            (Key::Background, value) => self.is_background = value == Value::Boolean(true),
            _ => {}
        }
    }

    fn read_stream_option(&mut self, item: &Item<'_>) {
        if matches!(item.key, Key::IncludeUsage | Key::Ambiguous) {
            self.check_unique(item.key);
        }
        match (item.key, item.value, &mut self.usage_option) {
            (Key::IncludeUsage, Value::Boolean(true), option) => *option = UsageOption::On,
            (Key::IncludeUsage, Value::Boolean(false) | Value::Null, option) => {
                *option = UsageOption::Off(item.range.clone());
            }
            (Key::IncludeUsage, ..) => self.problem = Some("`include_usage` must be true or false"),
            (_, _, UsageOption::Missing { has_others, .. }) => *has_others = true,
            _ => {}
        }
    }

    fn estimate(&self, api: Api, body_bytes: usize) -> Estimate {
        let input = ((body_bytes - self.media_excess) as u64).div_ceil(BYTES_PER_TOKEN);
        let prompts = if api == Api::Completions { self.prompts.max(1) } else { 1 };
        let outputs = self.choices.max(1).saturating_mul(prompts);
        let output = self.max_tokens.unwrap_or(DEFAULT_OUTPUT_TOKENS).saturating_mul(outputs).min(TOKENS_MAX);
        match api {
            Api::TokenCount if !self.is_stream => Estimate::default(),
            Api::Embeddings | Api::Scoring => Estimate { input, ..Estimate::default() },
            _ => Estimate { input, output, is_background: self.is_background },
        }
    }
}

/// Returns whether the rest of a JSON string has only the characters of base64, and those of escapes and the closing quote.
fn is_base64(text: &[u8]) -> bool {
    text.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+/=-_\\\"".contains(byte))
}

/// Parses a positive count. It accepts `1e3` and `"1000"` too, because some servers convert them.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn parse_count(text: &[u8]) -> Option<u64> {
    let count: f64 = str::from_utf8(text).ok()?.trim_matches('"').trim().parse().ok()?;
    (count >= 1.0).then(|| (count as u64).min(TOKENS_MAX))
}

impl UsageOption {
    /// Returns the edit that enables the option. `end` is the position of the body's closing bracket.
    fn into_edit(self, end: usize) -> Option<(Range<usize>, &'static str)> {
        Some(match self {
            Self::NoOptions => (end..end, r#","stream_options":{"include_usage":true}"#),
            Self::NullOptions(range) => (range, r#"{"include_usage":true}"#),
            Self::Missing { start, has_others: true } => (start..start, r#""include_usage":true,"#),
            Self::Missing { start, has_others: false } => (start..start, r#""include_usage":true"#),
            Self::Off(range) => (range, "true"),
            Self::On => return None,
        })
    }
}

impl ModelRequest {
    /// Returns the body as the client sent it.
    pub(crate) fn body(&self) -> &Bytes {
        &self.body
    }

    /// Returns the output that the request must be able to pay for, or `None` if its only choice has no limit.
    pub(crate) fn output_max(&self) -> Option<u64> {
        Some(self.estimate.output)
            .filter(|output| self.max_tokens.is_some() || *output != DEFAULT_OUTPUT_TOKENS)
    }

    /// Returns whether the provider will send an event with the usage that the client does not expect.
    pub(crate) fn hides_usage_event(&self) -> bool {
        self.usage_edit.is_some()
    }

    /// Returns the body for a target that calls the model `name`, which must need no escaping.
    pub(crate) fn body_for(&self, name: &str) -> Result<Bytes, ProxyError> {
        let rename =
            (name != self.model).then(|| (self.model_range.start + 1..self.model_range.end - 1, name));
        if rename.is_none() && self.usage_edit.is_none() {
            return Ok(self.body.clone());
        }
        let mut edits = [rename, self.usage_edit.clone()];
        edits.sort_by_key(|edit| edit.as_ref().map(|(range, _)| range.start));
        let added: usize = edits.iter().flatten().map(|(_, text)| text.len()).sum();
        let mut edited = ReservedVec::from_vec(Kind::Buffer, Vec::with_capacity(self.body.len() + added));
        let mut append =
            |bytes: &[u8]| edited.try_extend_from_slice(bytes).then_some(()).ok_or(ProxyError::OutOfMemory);
        let mut copied = 0;
        for (range, text) in edits.into_iter().flatten() {
            append(&self.body[copied..range.start])?;
            append(text.as_bytes())?;
            copied = range.end;
        }
        append(&self.body[copied..])?;
        Ok(edited.on_standby().freeze())
    }
}
