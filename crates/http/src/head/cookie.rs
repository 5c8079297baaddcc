//! Reads and removes request cookies (RFC 6265, section 4.2).

use http::{HeaderMap, HeaderValue, header::COOKIE};

/// The value of the first cookie with this name.
pub fn value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    cookie_pairs(headers).find_map(|pair| value_if_named(pair, name))
}

/// Iterates over the names and values of all cookies. A cookie without `=` has an empty name.
pub fn iter(headers: &HeaderMap) -> impl Iterator<Item = (&[u8], &[u8])> {
    cookie_pairs(headers).filter(|pair| !pair.is_empty()).map(|pair| {
        match pair.iter().position(|byte| *byte == b'=') {
            Some(end) => (&pair[..end], &pair[end + 1..]),
            None => (&[][..], pair),
        }
    })
}

/// Removes all cookies called `name`, including variant spellings that lenient parsers accept. A cookie with
/// exactly this name and the value `kept` is preserved.
pub fn remove(headers: &mut HeaderMap, name: &str, kept: Option<&[u8]>) {
    remove_if(headers, |pair| {
        may_contain_cookie_named(pair, name) && (kept.is_none() || value_if_named(pair, name) != kept)
    });
}

/// Removes all cookies except those with the value `kept`.
pub fn remove_all_except(headers: &mut HeaderMap, kept: Option<&[u8]>) {
    remove_if(headers, |pair| kept.is_none() || pair.splitn(2, |byte| *byte == b'=').nth(1) != kept);
}

fn remove_if(headers: &mut HeaderMap, should_remove: impl Fn(&[u8]) -> bool) {
    if !cookie_pairs(headers).any(&should_remove) {
        return;
    }
    let left: Vec<&[u8]> =
        cookie_pairs(headers).filter(|pair| !pair.is_empty() && !should_remove(pair)).collect();
    match HeaderValue::try_from(left.join(&b"; "[..])) {
        Ok(left) if !left.is_empty() => headers.insert(COOKIE, left),
        _ => headers.remove(COOKIE),
    };
}

fn cookie_pairs(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let pairs = headers.get_all(COOKIE).iter().flat_map(|field| field.as_bytes().split(|byte| *byte == b';'));
    pairs.map(<[u8]>::trim_ascii)
}

fn value_if_named<'a>(pair: &'a [u8], name: &str) -> Option<&'a [u8]> {
    pair.strip_prefix(name.as_bytes())?.strip_prefix(b"=")
}

/// Returns whether a lenient parser could find a cookie called `name` in `pair`. Some libraries allow spaces
/// before `=`, ignore case, split at commas or spaces, or read `.` as `_` (PHP).
fn may_contain_cookie_named(pair: &[u8], name: &str) -> bool {
    let plain = |byte: &u8| if *byte == b'.' { b'_' } else { byte.to_ascii_lowercase() };
    // Look for the cookie name in front of each `=`.
    pair.split(|byte| *byte == b'=').rev().skip(1).any(|before| {
        let word = before.trim_ascii_end().rsplit(|byte| b", \t".contains(byte)).next().unwrap_or_default();
        word.iter().map(plain).eq(name.as_bytes().iter().map(plain))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cookie_is_found_by_its_whole_name() {
        let mut headers = HeaderMap::new();
        headers.append(COOKIE, "ab=1; a=2;b = 3; a=4".parse().unwrap());
        headers.append(COOKIE, "c=5=6; d=".parse().unwrap());
        let text = |name| value(&headers, name).map(|value| std::str::from_utf8(value).unwrap());
        for (name, expected) in [
            ("a", Some("2")),
            ("ab", Some("1")),
            ("c", Some("5=6")),
            ("d", Some("")),
            ("b", None),
            ("e", None),
        ] {
            assert_eq!(text(name), expected, "{name}");
        }
    }
}
