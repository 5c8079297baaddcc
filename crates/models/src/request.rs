//! Reads the model and the token limits from the body of a request, and edits the body for a target.
//!
//! A body is refused if a provider could read another setting from it than the gateway does, as with two `model` keys.

use std::ops::Range;

use bytes::Bytes;
use gogate_http::{
    memory::{Kind, ReservedVec},
    worker::error::ProxyError,
};

pub use super::place::ReferenceKind;
use super::{
    api::{Api, Cost, OUTPUT_LIMIT_PLACES, Streaming},
    json::{Item, Scanner, Value, is_whitespace},
    key::Key,
    place::Place,
    usage::{BYTES_PER_TOKEN, Estimate, TOKENS_MAX},
};

/// The size as which an image, sound or file is estimated. Providers charge about 1,600 tokens for a large image.
const MEDIA_BYTES: usize = 6400;

/// The beginning of a media string, which may be the type of a `data:` URL instead of base64.
const DATA_URL_PREFIX_BYTES_MAX: usize = 256;

/// The output that is reserved for a request that sets no limit.
const DEFAULT_OUTPUT_TOKENS: u64 = 1024;

/// An edited body of up to this size is copied, so that one write sends it. A larger body shares its memory with the original.
const COPIED_BYTES_MAX: usize = 32 << 10;

const REFERENCES_MAX: usize = 256;

const NOT_AN_OBJECT: &str = "the body is not a JSON object in UTF-8, or is nested more than 128 levels deep";
const AMBIGUOUS: &str =
    "the body repeats a key such as `model`, `stream` or `max_tokens`, or spells it in another case";

/// The body of a request, with what the gateway has read from it.
#[derive(Debug)]
pub struct ModelRequest {
    body: Bytes,
    /// The API that the request's path selects.
    pub api: &'static Api,
    /// The top-level `model`, which Azure's clients may omit.
    pub model: Option<Reference>,
    /// The other models, and the stored responses, that the body names.
    pub references: Vec<Reference>,
    /// The estimated input that the request adds to its conversation, or `None` if the provider does not store the response.
    pub stored_tokens: Option<u64>,
    /// Whether the response will be a stream, because the body requests one or the API always sends one.
    pub is_stream: bool,
    /// The client's limit on the output of one choice.
    pub max_tokens: Option<u64>,
    /// The tokens to reserve, derived from the body's size and its output limits.
    pub estimate: Estimate,
    /// The edit that makes the provider report the usage of a stream, unless the client has requested that itself.
    usage_edit: Option<(Range<usize>, &'static str)>,
}

/// A string in the body that names a model or a stored response.
#[derive(Debug)]
pub struct Reference {
    /// The meaning of the string, which follows from the keys that lead to it.
    pub kind: ReferenceKind,
    /// The string with its escapes decoded.
    pub name: String,
    /// The position of the string, without its quotes.
    range: Range<usize>,
}

/// Reads a body in several steps, so that a large body does not delay the other requests of the worker.
#[derive(Debug)]
pub struct RequestScanner {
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
    place: Place,
    model: Option<Reference>,
    references: Vec<Reference>,
    /// Whether the response is stored, if the request decides that.
    is_stored: Option<bool>,
    is_stream: bool,
    is_background: bool,
    usage_option: UsageOption,
    max_tokens: Option<u64>,
    choices: u64,
    /// The number of prompts in a batch for the completions API.
    prompts: u64,
    /// The real size of the strings that hold or link media, and their number.
    media_bytes: usize,
    media_count: usize,
    /// The bytes that escapes add to the other strings. They do not count, so that a bill does not depend on the client's encoder.
    escape_bytes: usize,
    /// The size of the top-level members that a follow-up does not inherit, and the start of the current member if it is one of them.
    unstored_bytes: usize,
    unstored_start: Option<usize>,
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
    /// Takes a complete body. Call [`Self::advance`] until it returns `true`, and then [`Self::finish`].
    pub fn new(body: Bytes) -> Self {
        Self { body, scanned: 0, scanner: Scanner::default(), settings: Settings::default() }
    }

    /// Scans up to `bytes_max` more bytes. Returns whether the scan has ended.
    pub fn advance(&mut self, bytes_max: usize) -> bool {
        let Self { body, scanned, scanner, settings } = self;
        let chunk = &body[*scanned..body.len().min(scanned.saturating_add(bytes_max))];
        let Ok(count) = scanner.scan(chunk, &mut |item| settings.read(&item, body)) else { return true };
        *scanned += count;
        scanner.is_complete() || *scanned == body.len()
    }

    /// Returns the scanned request, or an error if the body is invalid or ambiguous.
    pub fn finish(self, api: &'static Api) -> Result<ModelRequest, ProxyError> {
        let Self { body, scanned, scanner, mut settings } = self;
        let is_object = scanner.is_complete() && body[scanned..].iter().copied().all(is_whitespace);
        if !is_object || str::from_utf8(&body).is_err() {
            return Err(ProxyError::InvalidModelRequest(NOT_AN_OBJECT));
        }
        if let Some(problem) = settings.problem {
            return Err(ProxyError::InvalidModelRequest(problem));
        }
        let estimate = settings.estimate(api, body.len());
        settings.end_member(body.len());
        let stored_tokens = settings
            .is_stored
            .unwrap_or(api.stores_responses)
            .then(|| estimate.input.saturating_sub(settings.unstored_bytes as u64 / BYTES_PER_TOKEN));
        let Settings { mut model, mut references, is_stream, max_tokens, usage_option, .. } = settings;
        if api.has_model_resources() {
            model.iter_mut().chain(&mut references).for_each(|reference| reference.skip_collection(&body));
        }
        let is_stream = is_stream || api.streaming == Streaming::Always;
        let usage_edit = usage_option.into_edit(scanned - 1).filter(|_| is_stream && api.needs_usage_option);
        Ok(ModelRequest {
            body,
            api,
            model,
            references,
            stored_tokens,
            is_stream,
            max_tokens,
            estimate,
            usage_edit,
        })
    }
}

impl Reference {
    /// A string with a lone surrogate gets the empty name, which no model has.
    fn new(kind: ReferenceKind, item: &Item<'_>, text: &[u8]) -> Self {
        Self {
            kind,
            name: serde_json::from_slice(text).unwrap_or_default(),
            range: item.range.start + 1..item.range.end - 1,
        }
    }

    /// Reduces a resource name such as `models/fast` to the name of the model.
    fn skip_collection(&mut self, body: &[u8]) {
        const COLLECTION: &str = "models/";
        if body[self.range.clone()].starts_with(COLLECTION.as_bytes()) && self.name.starts_with(COLLECTION) {
            self.name.drain(..COLLECTION.len());
            self.range.start += COLLECTION.len();
        }
    }
}

impl Settings {
    fn read(&mut self, item: &Item<'_>, body: &[u8]) {
        let text = &body[item.range.clone()];
        self.place.move_to(item, body);
        match (item.depth, item.path[0], item.value) {
            (1, ..) => self.read_setting(item, text),
            (2, Key::StreamOptions, _) => self.read_stream_option(item),
            (2, Key::Prompt, Value::Text(_) | Value::Array) => self.prompts += 1,
            _ => {}
        }
        if self.place.is_in(&OUTPUT_LIMIT_PLACES) {
            self.max_tokens = self.max_tokens.max(parse_count(text));
        } else if matches!(item.value, Value::Text(_)) {
            self.read_text(item, text);
        }
    }

    fn read_text(&mut self, item: &Item<'_>, text: &[u8]) {
        let is_media = if text.len() > MEDIA_BYTES {
            self.place.may_embed_media() && is_base64(&text[DATA_URL_PREFIX_BYTES_MAX..])
        } else {
            self.place.may_link_media() && !text.starts_with(b"\"data:")
        };
        if is_media {
            self.media_bytes += text.len();
            self.media_count += 1;
        } else {
            self.escape_bytes += item.escape_bytes;
            self.unstored_start.iter_mut().for_each(|start| *start += item.escape_bytes);
        }
        match self.place.reference_kind() {
            Some(_) if self.references.len() == REFERENCES_MAX => {
                self.problem = Some("the body names more than 256 models");
            }
            Some(kind) => self.references.push(Reference::new(kind, item, text)),
            None => {}
        }
    }

    fn end_member(&mut self, end: usize) {
        self.unstored_bytes += self.unstored_start.take().map_or(0, |start| end - start);
    }

    fn check_unique(&mut self, key: Key) {
        let bit = 1 << key as u32;
        if key == Key::Ambiguous || (key.is_request_setting() && self.seen & bit != 0) {
            self.problem = Some(AMBIGUOUS);
        }
        self.seen |= bit;
    }

    fn read_setting(&mut self, item: &Item<'_>, text: &[u8]) {
        self.end_member(item.key_range.start);
        self.unstored_start = (!self.place.is_in(&["input", "messages"])).then_some(item.key_range.start);
        if item.key != Key::IncludeUsage {
            self.check_unique(item.key);
        }
        match (item.key, item.value) {
            (Key::Model, Value::Text(_)) => {
                self.model = Some(Reference::new(ReferenceKind::Model, item, text));
            }
            (Key::Model, _) => self.problem = Some("`model` must be a string"),
            (Key::Store, Value::Boolean(false)) if !self.is_background => self.is_stored = Some(false),
            (Key::Thread, Value::Object) => self.is_stored = Some(true),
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
            (Key::ChoiceCount | Key::BestOf, _) => {
                self.choices = self.choices.max(parse_count(text).unwrap_or(1));
            }
            // A background response can be fetched even with `store: false`.
            (Key::Background, Value::Boolean(true)) => (self.is_background, self.is_stored) = (true, None),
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

    fn estimate(&self, api: &Api, body_bytes: usize) -> Estimate {
        let input = ((body_bytes - self.escape_bytes - self.media_bytes + self.media_count * MEDIA_BYTES)
            as u64)
            .div_ceil(BYTES_PER_TOKEN);
        let prompts = if api.cost == Cost::OutputPerPrompt { self.prompts.max(1) } else { 1 };
        let outputs = self.choices.max(1).saturating_mul(prompts);
        let output = self.max_tokens.unwrap_or(DEFAULT_OUTPUT_TOKENS).saturating_mul(outputs).min(TOKENS_MAX);
        match api.cost {
            Cost::Nothing => Estimate::default(),
            Cost::Input => Estimate { input, ..Estimate::default() },
            Cost::InputAndOutput | Cost::OutputPerPrompt => Estimate {
                input,
                output,
                choices: self.choices.max(1),
                prompts,
                is_background: self.is_background,
            },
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
    /// Returns the output that the request must be able to pay for, or `None` if its only choice has no limit.
    pub fn output_max(&self) -> Option<u64> {
        Some(self.estimate.output)
            .filter(|output| self.max_tokens.is_some() || *output != DEFAULT_OUTPUT_TOKENS)
    }

    /// Returns whether the gateway must request the usage of a stream, in an event that the client does not expect.
    pub fn hides_usage_event(&self) -> bool {
        self.usage_edit.is_some()
    }

    /// Returns the chunks of the body for a target, with new names for some of its references. The names must need no escaping.
    pub fn body_for<'a>(
        &self,
        names: impl Iterator<Item = (&'a Reference, &'a str)>,
        requests_usage: bool,
    ) -> Result<Vec<Bytes>, ProxyError> {
        let renames =
            names.filter(|(own, name)| own.name != *name).map(|(own, name)| (own.range.clone(), name));
        let mut edits: Vec<_> = renames.chain(self.usage_edit.clone().filter(|_| requests_usage)).collect();
        if edits.is_empty() {
            return Ok(vec![self.body.clone()]);
        }
        edits.sort_by_key(|(range, _)| range.start);
        let (mut chunks, mut position) = (Vec::with_capacity(2 * edits.len() + 1), 0);
        for (range, text) in edits {
            chunks.extend([self.body.slice(position..range.start), Bytes::copy_from_slice(text.as_bytes())]);
            position = range.end;
        }
        chunks.push(self.body.slice(position..));
        chunks.retain(|chunk| !chunk.is_empty());
        if self.body.len() > COPIED_BYTES_MAX {
            return Ok(chunks);
        }
        let mut joined =
            ReservedVec::from_vec(Kind::Buffer, Vec::with_capacity(chunks.iter().map(Bytes::len).sum()));
        let fits = chunks.iter().all(|chunk| joined.try_extend_from_slice(chunk));
        fits.then(|| vec![joined.on_standby().freeze()]).ok_or(ProxyError::OutOfMemory)
    }
}
