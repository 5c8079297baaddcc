//! Parses `Cache-Control` and the other headers that control caching.

use std::time::{Duration, SystemTime};

use gogate_http::head::cache_control::overrides_cache_control;
use http::{HeaderMap, HeaderName, header};

/// Larger numbers of seconds are reduced to this value (RFC 9111, section 1.2.2).
const SECONDS_MAX: u64 = 1 << 31;

/// The `Cache-Control` directives that concern a shared cache.
#[derive(Debug, Default)]
pub(super) struct CacheControl {
    pub(super) public: bool,
    pub(super) private: bool,
    pub(super) no_store: bool,
    pub(super) no_cache: bool,
    /// Whether `must-revalidate` or `proxy-revalidate` is present.
    pub(super) must_revalidate: bool,
    pub(super) must_understand: bool,
    pub(super) max_age: Option<Duration>,
    pub(super) s_maxage: Option<Duration>,
    pub(super) stale_while_revalidate: Option<Duration>,
    pub(super) stale_if_error: Option<Duration>,
}

impl CacheControl {
    pub(super) fn parse(headers: &HeaderMap) -> Self {
        let mut control = Self::parse_header(headers, &header::CACHE_CONTROL);
        // Applications that predate `Cache-Control` mark their dynamic pages with `Pragma`.
        control.no_cache |= !headers.contains_key(header::CACHE_CONTROL)
            && list_items(headers, &header::PRAGMA).any(|item| item.eq_ignore_ascii_case(b"no-cache"));
        control
    }

    /// Also applies the restrictions in headers for CDNs, such as `CDN-Cache-Control`. Their permissions and
    /// lifetimes are ignored, because they may rely on purges that only the CDN receives.
    pub(super) fn parse_response(headers: &HeaderMap) -> Self {
        let mut control = Self::parse(headers);
        for name in headers.keys().filter(|name| overrides_cache_control(name)) {
            let targeted = Self::parse_header(headers, name);
            // `no-store` counts as `private`, so that `must-understand` in `Cache-Control` cannot cancel it.
            control.private |= targeted.private || targeted.no_store;
            control.no_cache |= targeted.no_cache;
        }
        control
    }

    fn parse_header(headers: &HeaderMap, name: &HeaderName) -> Self {
        let mut control = Self::default();
        for directive in list_items(headers, name) {
            let mut halves = directive.splitn(2, |byte| *byte == b'=');
            let name = halves.next().unwrap_or_default().trim_ascii().to_ascii_lowercase();
            control.add(&name, halves.next().unwrap_or_default());
        }
        control
    }

    fn add(&mut self, name: &[u8], argument: &[u8]) {
        // An invalid duration counts as zero, and the shortest of several durations wins, so that a mistake
        // never extends a lifetime.
        let shorten = |limit: &mut Option<Duration>| {
            let unquoted = argument.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
            let time = parse_seconds(unquoted.unwrap_or(argument)).unwrap_or_default();
            *limit = Some(limit.map_or(time, |limit| limit.min(time)));
        };
        match name {
            b"public" => self.public = true,
            b"private" => self.private = true,
            b"no-store" => self.no_store = true,
            b"no-cache" => self.no_cache = true,
            b"must-revalidate" | b"proxy-revalidate" => self.must_revalidate = true,
            b"must-understand" => self.must_understand = true,
            b"max-age" => shorten(&mut self.max_age),
            b"s-maxage" => shorten(&mut self.s_maxage),
            b"stale-while-revalidate" => shorten(&mut self.stale_while_revalidate),
            b"stale-if-error" => shorten(&mut self.stale_if_error),
            _ => {}
        }
    }
}

/// Returns the non-empty items of a list header. Commas within quoted strings do not separate items.
pub(super) fn list_items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let items = headers.get_all(name).into_iter().flat_map(|line| {
        let (mut is_quoted, mut is_escaped) = (false, false);
        line.as_bytes().split(move |byte| {
            is_quoted ^= *byte == b'"' && !is_escaped;
            is_escaped = is_quoted && *byte == b'\\' && !is_escaped;
            // A semicolon is a frequent mistake, and must not hide the `private` that follows it.
            matches!(byte, b',' | b';') && !is_quoted
        })
    });
    items.map(<[u8]>::trim_ascii).filter(|item| !item.is_empty())
}

/// Parses a decimal number without a sign. A number that overflows becomes `u64::MAX`.
fn parse_digits(text: &[u8]) -> Option<u64> {
    let append = |number: u64, digit: &u8| number.saturating_mul(10).saturating_add(u64::from(digit - b'0'));
    (!text.is_empty() && text.iter().all(u8::is_ascii_digit)).then(|| text.iter().fold(0, append))
}

pub(super) fn parse_seconds(text: &[u8]) -> Option<Duration> {
    parse_digits(text).map(|seconds| Duration::from_secs(seconds.min(SECONDS_MAX)))
}

/// Parses a date header, ignoring case (RFC 9111, section 4.2). Returns `None` if it is missing or invalid.
pub(super) fn parse_date(headers: &HeaderMap, name: &HeaderName) -> Option<SystemTime> {
    let text = headers.get(name)?.to_str().ok()?;
    httpdate::parse_http_date(text).or_else(|_| httpdate::parse_http_date(&capitalize_date(text))).ok()
}

fn capitalize_date(text: &str) -> String {
    let mut is_in_word = false;
    let capitalize = |character: char| {
        let follows_letter = std::mem::replace(&mut is_in_word, character.is_ascii_alphabetic());
        if follows_letter { character.to_ascii_lowercase() } else { character.to_ascii_uppercase() }
    };
    text.chars().map(capitalize).collect::<String>().replace("Gmt", "GMT")
}
