//! The `cache` policy.

use std::time::Duration;

use super::super::{
    field::Field,
    kind::{
        DAY, DurationRange, FnParser, List, ValueParser, ValueSchema, duration_range, fn_parser, list,
        size_range, text_schema,
    },
    problem::shown,
    table::{Size, open, section},
};

section! {
    /// Settings for caching responses.
    pub struct Cache: Default => CacheSpec {
        /// How long a response stays fresh if its headers specify no lifetime. Does not apply to requests
        /// with cookies.
        ttl: Option<Duration> = open(LIFETIME),
        /// How long an expired response is still served while it is refreshed in the background.
        stale_while_revalidate: Option<Duration> = open(LIFETIME),
        /// How long an expired response is still served if the service fails.
        stale_if_error: Option<Duration> = open(LIFETIME),
        /// Responses with a larger body are forwarded without being stored.
        max_object: u64 as Option<Size> = open(size_range(1, 1 << 30)).or("8MiB"),
        /// Query parameters that are not part of the cache key. A final `*` matches a prefix, as in `utm_*`.
        ignore_query: Vec<String> = open(fn_parser(parse_ignored_parameters, || IGNORED_PARAMETERS.schema())).or_empty(),
        /// How long a cache miss waits for a concurrent fetch of the same URL. After this time, the request is sent to the service.
        lock_timeout: Duration as Option<String> = open(duration_range(Duration::ZERO, DAY)).or("5s"),
    }
}

const LIFETIME: DurationRange = duration_range(Duration::ZERO, DAY.saturating_mul(365));

const IGNORED_PARAMETERS: List<FnParser<String>> =
    list("names of query parameters", fn_parser(parse_ignored_parameter, text_schema));
/// Every parameter of a request is compared with the whole list.
const IGNORED_PARAMETERS_MAX: usize = 256;

fn parse_ignored_parameters(field: &Field<'_>) -> Option<Vec<String>> {
    let names = IGNORED_PARAMETERS.read(field)?;
    if names.len() > IGNORED_PARAMETERS_MAX {
        let problem = format!("{} parameters are more than {IGNORED_PARAMETERS_MAX}", names.len());
        field.problem(problem, Some("use a prefix such as `utm_*`".into()));
        return None;
    }
    Some(names)
}

fn parse_ignored_parameter(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("the name of a query parameter, such as fbclid or utm_*")?;
    let name = text.strip_suffix('*').unwrap_or(text);
    if text.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic() && !b"*&=?#;,".contains(&byte)) {
        let suggestion =
            "write one name per item, as it appears in a URL; only the last character may be `*`";
        field.problem(
            format!("`{}` is not the name of a query parameter", shown(text)),
            Some(suggestion.into()),
        );
        return None;
    }
    Some(text.to_owned())
}
