//! Cookies that clients sent (RFC 6265, section 4.2).
//!
//! Neighbours: `balance` hashes one, `sticky` recognises its own, `jwt` finds a token in one.

use http::{HeaderMap, HeaderValue, header::COOKIE};

/// The value of the first cookie with this name.
pub(crate) fn value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
    pairs(headers).find_map(|pair| value_of(pair, name))
}

/// Takes away the cookies that some service could take for the one of this name, but those with the value `kept`. The
/// others stay as they are.
pub(crate) fn remove(headers: &mut HeaderMap, name: &str, kept: Option<&[u8]>) {
    remove_if(headers, |pair| may_be_named(pair, name) && (kept.is_none() || value_of(pair, name) != kept));
}

/// Takes away all cookies but those with the value `kept`.
pub(crate) fn remove_all(headers: &mut HeaderMap, kept: Option<&[u8]>) {
    remove_if(headers, |pair| kept.is_none() || pair.splitn(2, |byte| *byte == b'=').nth(1) != kept);
}

fn remove_if(headers: &mut HeaderMap, goes: impl Fn(&[u8]) -> bool) {
    if !pairs(headers).any(&goes) {
        return;
    }
    let left: Vec<&[u8]> = pairs(headers).filter(|pair| !pair.is_empty() && !goes(pair)).collect();
    match HeaderValue::try_from(left.join(&b"; "[..])) {
        Ok(left) if !left.is_empty() => headers.insert(COOKIE, left),
        _ => headers.remove(COOKIE),
    };
}

fn pairs(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let pairs = headers.get_all(COOKIE).iter().flat_map(|field| field.as_bytes().split(|byte| *byte == b';'));
    pairs.map(<[u8]>::trim_ascii)
}

fn value_of<'a>(pair: &'a [u8], name: &str) -> Option<&'a [u8]> {
    pair.strip_prefix(name.as_bytes())?.strip_prefix(b"=")
}

/// Libraries allow spaces before the `=`, ignore upper and lower case, begin a new cookie after a comma or a space, and
/// read `.` as `_` (PHP).
fn may_be_named(pair: &[u8], name: &str) -> bool {
    let plain = |byte: &u8| if *byte == b'.' { b'_' } else { byte.to_ascii_lowercase() };
    // What follows the last `=` is a value.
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
