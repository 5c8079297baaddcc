//! Cookie-based session affinity.
//!
//! The cookie holds one *pin* per service that uses the cookie's name, separated by dots. A pin is an opaque
//! endpoint id that is the same on every node. It is replaced when its endpoint becomes unavailable. In a
//! traffic split, a client stays with the service of its oldest pin.

use std::sync::Arc;

use gogate_config::{
    document::{SameSite, Secure, Sticky},
    header_text::utf8_header_value,
};
use gogate_http::head::cookie;
use http::{HeaderMap, header::SET_COOKIE};

use crate::upstream::plan::Upstream;

/// Maximum number of pinned endpoints in one cookie. The oldest is dropped first.
const PINNED_ENDPOINTS_MAX: usize = 32;

/// A request's sticky cookie, parsed for one service.
pub(crate) struct Session<'a> {
    sticky: &'a Sticky,
    /// The endpoint of this service to which the client is pinned.
    pub(crate) pinned: Option<u64>,
    /// The cookie's entries for other services, oldest first.
    others: Vec<u64>,
    /// The entry that a new cookie gets in addition to its pins.
    mark: Option<u64>,
    is_https: bool,
}

impl<'a> Session<'a> {
    /// Parses the request's cookie. `is_https` describes the client's connection.
    pub(crate) fn from_request(
        sticky: &'a Sticky,
        upstream: &Upstream,
        headers: &HeaderMap,
        is_https: bool,
    ) -> Self {
        let mut session = Self { sticky, pinned: None, others: Vec::new(), mark: None, is_https };
        for pin in pinned_endpoint_ids(sticky, headers) {
            match upstream.endpoint_index_for_sticky_value(pin) {
                Some(_) => session.pinned = session.pinned.or(Some(pin)),
                None => session.others.push(pin),
            }
        }
        session
    }

    /// Adds `mark` to the cookie if the session is new. Returns whether the session has that mark.
    pub(crate) fn mark_if_new(&mut self, mark: u64) -> bool {
        self.mark = self.pinned.is_none().then_some(mark);
        self.mark.is_some() || self.others.contains(&mark)
    }

    /// Sets the cookie if the endpoint has changed, preserving the entries for which `is_in_use` returns `true`.
    pub(crate) fn renew(mut self, pin: u64, is_in_use: impl Fn(u64) -> bool, response: &mut HeaderMap) {
        if self.pinned == Some(pin) {
            return;
        }
        self.others.retain(|other| is_in_use(*other));
        self.others.push(pin);
        self.others.extend(self.mark);
        set_sticky_cookie(
            self.sticky,
            &self.others[self.others.len().saturating_sub(PINNED_ENDPOINTS_MAX)..],
            self.is_https,
            response,
        );
    }
}

/// Returns the well-formed endpoint ids in the sticky cookie.
fn pinned_endpoint_ids<'a>(sticky: &Sticky, headers: &'a HeaderMap) -> impl Iterator<Item = u64> + use<'a> {
    let value = cookie::value(headers, &sticky.cookie).unwrap_or_default();
    split_pins(value).take(PINNED_ENDPOINTS_MAX).flatten()
}

/// Yields `None` for each entry of a cookie's value that is not a pin.
fn split_pins(value: &[u8]) -> impl Iterator<Item = Option<u64>> {
    value.split(|byte| *byte == b'.').map(|pin| {
        let is_ours = pin.len() == 16 && pin.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        let text = std::str::from_utf8(pin).ok().filter(|_| is_ours)?;
        u64::from_str_radix(text, 16).ok()
    })
}

/// Returns whether the gateway has set a cookie, for the request's service `own` or for one of `others`. Another service's cookie
/// must hold one of that service's pins, because an application may use the same name for its sessions.
pub(crate) fn is_sticky_cookie<'a>(
    name: &[u8],
    value: &[u8],
    own: &Upstream,
    mut others: impl Iterator<Item = &'a Arc<Upstream>>,
) -> bool {
    let has_name = |upstream: &Upstream| {
        upstream.service.sticky.as_ref().is_some_and(|sticky| sticky.cookie.as_bytes() == name)
    };
    let has_pin = |upstream: &Upstream| {
        split_pins(value)
            .take(PINNED_ENDPOINTS_MAX)
            .flatten()
            .any(|pin| upstream.endpoint_index_for_sticky_value(pin).is_some())
    };
    split_pins(value).all(|pin| pin.is_some())
        && (has_name(own) || others.any(|other| has_name(other) && has_pin(other)))
}

/// Chooses among the services of a traffic split by the client's sticky cookie. Returns the index of the
/// service with the oldest cookie entry.
pub(crate) fn pinned_service_index<'a>(
    upstreams: impl Iterator<Item = &'a Upstream>,
    headers: &HeaderMap,
) -> Option<usize> {
    let matches = upstreams.enumerate().filter_map(|(index, upstream)| {
        let mut pins = pinned_endpoint_ids(upstream.service.sticky.as_ref()?, headers);
        Some((pins.position(|pin| upstream.endpoint_index_for_sticky_value(pin).is_some())?, index))
    });
    matches.min().map(|(_, index)| index)
}

fn set_sticky_cookie(sticky: &Sticky, pins: &[u64], is_https: bool, headers: &mut HeaderMap) {
    let value = pins.iter().map(|pin| format!("{pin:016x}")).collect::<Vec<_>>().join(".");
    let name = &sticky.cookie;
    let age = sticky.ttl.map_or_else(String::new, |ttl| format!("; Max-Age={}", ttl.as_secs()));
    let same_site = match sticky.same_site {
        SameSite::Lax => "Lax",
        SameSite::Strict => "Strict",
        SameSite::None => "None",
    };
    // In `auto` mode, also set `Secure` for `SameSite=None`, because browsers reject such cookies without it.
    let is_secure = match sticky.secure {
        Secure::Auto => is_https || sticky.same_site == SameSite::None,
        Secure::Fixed(is_secure) => is_secure,
    };
    let secure = if is_secure { "; Secure" } else { "" };
    let cookie = format!("{name}={value}; Path=/{age}; HttpOnly; SameSite={same_site}{secure}");
    if let Ok(cookie) = utf8_header_value(cookie) {
        headers.append(SET_COOKIE, cookie);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn sticky_cookies_round_trip_with_their_attributes() {
        let ttl = Some(Duration::from_secs(3600));
        let mut sticky = Sticky { cookie: "sid".into(), ttl, same_site: SameSite::Lax, secure: Secure::Auto };
        let mut response = HeaderMap::new();
        set_sticky_cookie(&sticky, &[0xab], false, &mut response);
        assert_eq!(
            response[SET_COOKIE],
            "sid=00000000000000ab; Path=/; Max-Age=3600; HttpOnly; SameSite=Lax"
        );
        let request = |cookie: &str| HeaderMap::from_iter([(http::header::COOKIE, cookie.parse().unwrap())]);
        assert!(pinned_endpoint_ids(&sticky, &request("sid=00000000000000ab")).eq([0xab]));
        assert!(
            pinned_endpoint_ids(&sticky, &request("sid=00000000000000ab.x.00000000000000cd"))
                .eq([0xab, 0xcd])
        );
        for other in
            ["sid=ab", "sid=00000000000000AB", "sid=+0000000000000ab", "tid=00000000000000ab", "sid="]
        {
            assert_eq!(pinned_endpoint_ids(&sticky, &request(other)).next(), None, "{other}");
        }
        sticky.ttl = None;
        for (same_site, secure, is_https, end) in [
            (SameSite::Lax, Secure::Auto, false, "Lax"),
            (SameSite::Lax, Secure::Auto, true, "Lax; Secure"),
            (SameSite::Strict, Secure::Fixed(true), false, "Strict; Secure"),
            (SameSite::Strict, Secure::Fixed(false), true, "Strict"),
            (SameSite::None, Secure::Auto, false, "None; Secure"),
        ] {
            (sticky.same_site, sticky.secure) = (same_site, secure);
            let mut response = HeaderMap::new();
            set_sticky_cookie(&sticky, &[1], is_https, &mut response);
            let expected = format!("sid=0000000000000001; Path=/; HttpOnly; SameSite={end}");
            assert_eq!(response[SET_COOKIE], expected);
        }
    }
}
