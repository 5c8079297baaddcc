//! The file `_headers`, in which each path is followed by lines of the form `NAME: VALUE` or `! NAME`.

use std::collections::HashMap;

use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::{
    IgnoredLine, PATTERNS_MAX, parse_lines,
    pattern::{CanonicalPath, Pattern},
    protections::begins_header_block,
};

/// Maximum size of the headers that the rules add to one response.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// The headers that describe the connection or the bytes of the file, which only the gateway knows.
const RESERVED: [&str; 13] = [
    "accept-ranges",
    "connection",
    "content-length",
    "content-range",
    "date",
    "etag",
    "keep-alive",
    "last-modified",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The response headers of a site.
#[derive(Debug, Default)]
pub struct HeaderRules {
    /// The blocks without a splat or a placeholder, by their path without a final slash, as indexes into `blocks`.
    exact: HashMap<String, Vec<usize>>,
    patterns: Vec<(Pattern, usize)>,
    blocks: Vec<Block>,
}

/// The headers below one path. A name without a value removes the header.
type Block = Vec<(HeaderName, Option<HeaderValue>)>;

impl HeaderRules {
    /// Parses the file, and also returns the lines that have no effect.
    pub fn parse(bytes: &[u8]) -> (Self, Vec<IgnoredLine>) {
        let (mut rules, mut has_path) = (Self::default(), false);
        let ignored = parse_lines(bytes, |line| {
            if begins_header_block(line) {
                let added = rules.add_block(line);
                has_path = added.is_ok();
                return added;
            }
            let block = rules
                .blocks
                .last_mut()
                .filter(|_| has_path)
                .ok_or("the header has no supported path above it")?;
            block.push(parse_header(line)?);
            Ok(())
        });
        (rules, ignored)
    }

    fn add_block(&mut self, source: &str) -> Result<(), String> {
        let pattern = Pattern::parse(source)?;
        match pattern.exact_path() {
            Some(path) => self.exact.entry(path).or_default().push(self.blocks.len()),
            None if self.patterns.len() < PATTERNS_MAX => self.patterns.push((pattern, self.blocks.len())),
            None => {
                return Err(format!(
                    "only the first {PATTERNS_MAX} paths with a splat or a placeholder apply"
                ));
            }
        }
        self.blocks.push(Block::new());
        Ok(())
    }

    /// Applies all blocks that match, in the order of the file. They replace the headers of the file, and repeated
    /// headers are joined. An error gets no caching headers, because browsers would keep the error instead of the file.
    pub fn apply(&self, path: &CanonicalPath, is_error: bool, response: &mut HeaderMap) {
        self.apply_some(path, |name| !is_error || !describes_file(name), response);
    }

    /// Like [`Self::apply`], for the `page` that replaces a missing file. The page keeps its own caching headers and type, because
    /// browsers would otherwise store it for as long as the missing file.
    pub fn apply_to_replacement(&self, path: &CanonicalPath, page: &CanonicalPath, response: &mut HeaderMap) {
        self.apply_some(path, |name| !describes_file(name), response);
        self.apply_some(page, describes_file, response);
    }

    fn apply_some(
        &self,
        path: &CanonicalPath,
        is_wanted: impl Fn(&HeaderName) -> bool,
        response: &mut HeaderMap,
    ) {
        let by_pattern = self
            .patterns
            .iter()
            .filter(|(pattern, _)| pattern.captures(path).is_some())
            .map(|(_, block)| block);
        let mut blocks: Vec<usize> =
            self.exact.get(path.trimmed()).into_iter().flatten().chain(by_pattern).copied().collect();
        blocks.sort_unstable();
        let (mut own, mut bytes) = (HeaderMap::new(), 0);
        for (name, value) in blocks.into_iter().flat_map(|block| &self.blocks[block]) {
            bytes += name.as_str().len() + value.as_ref().map_or(0, HeaderValue::len);
            match value {
                _ if bytes > HEADER_BYTES_MAX => break,
                _ if !is_wanted(name) => {}
                Some(value) => _ = own.append(name, value.clone()),
                None => {
                    own.remove(name);
                    if name == header::CACHE_CONTROL {
                        response.remove(name);
                    }
                }
            }
        }
        for name in own.keys() {
            merge_header(name, &own, response);
        }
    }
}

fn describes_file(name: &HeaderName) -> bool {
    [header::CONTENT_TYPE, header::CONTENT_ENCODING, header::EXPIRES].contains(name)
        || name.as_str().ends_with("cache-control")
}

fn merge_header(name: &HeaderName, own: &HeaderMap, response: &mut HeaderMap) {
    let mut values = own.get_all(name).iter();
    match *name {
        header::SET_COOKIE | header::VARY => {
            values.for_each(|value| _ = response.append(name, value.clone()));
        }
        // A precompressed variant keeps its own coding.
        header::CONTENT_ENCODING if response.contains_key(name) => {}
        header::CONTENT_TYPE => {
            if let Some(value) = values.next_back() {
                response.insert(name, value.clone());
            }
        }
        _ => {
            let mut distinct: Vec<&[u8]> = Vec::new();
            for value in values.map(HeaderValue::as_bytes) {
                distinct.extend((!distinct.contains(&value)).then_some(value));
            }
            if let Ok(value) = HeaderValue::from_bytes(&distinct.join(&b", "[..])) {
                response.insert(name, value);
            }
        }
    }
}

fn parse_header(line: &str) -> Result<(HeaderName, Option<HeaderValue>), String> {
    let (name, value) = match line.strip_prefix("! ") {
        Some(name) => (name, None),
        None => line
            .split_once(':')
            .map(|(name, value)| (name, Some(value.trim())))
            .ok_or("the line is neither a path nor NAME: VALUE")?,
    };
    let name: HeaderName = name.trim().parse().map_err(|_| "the header's name is invalid")?;
    if name == "basic-auth" {
        return Err("`Basic-Auth` is not supported, so gogate refuses these paths with 403; replace the line with a route and the policy `basic_auth`".into());
    }
    if RESERVED.contains(&name.as_str()) {
        return Err(format!("the gateway sets `{name}` itself"));
    }
    if value.is_some_and(|value| value.len() > HEADER_BYTES_MAX / 2) {
        return Err(format!("the value has more than {} KiB", HEADER_BYTES_MAX >> 11));
    }
    let value = value.map(|value| HeaderValue::from_bytes(value.as_bytes())).transpose();
    Ok((name, value.map_err(|_| "the value contains a control character")?))
}
