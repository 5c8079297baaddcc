//! Builds the policies that several source formats need.

use std::rc::Rc;

use super::values::list_contains;
use gogate_config::{
    parse_size,
    spec::{BasicAuthSpec, BudgetRefSpec, CompressSpec, HeaderEditSpec, Map, PolicySpec, Size},
};

/// Framing and hop-by-hop headers, which gogate manages and policies may not edit.
pub(super) const MANAGED_HEADERS: &str =
    "connection content-length expect keep-alive te transfer-encoding upgrade";

/// Headers that gogate sets on upstream requests by itself.
pub(super) const GATEWAY_HEADERS: &str =
    "host x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-proto x-real-ip x-request-id";

pub(super) const BUFFER_ADVICE: &str =
    "Buffering: gogate streams bodies. A server with few workers, such as gunicorn, needs `buffer.spool`.";

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Policy {
    /// A policy that the translation declares, under a name derived from `hint`.
    Inline { hint: String, spec: Rc<PolicySpec> },
    /// The name of a policy that is declared outside the translated document.
    External(String),
}

/// Collects header changes for a `request_headers` or `response_headers` policy.
#[derive(Debug, Clone, Default)]
pub(super) struct HeaderChanges {
    pub(super) remove: Vec<String>,
    set: Map<String>,
    add: Map<String>,
}

/// Returns `basic_auth` settings without users. Characters that gogate rejects are dropped from the realm, which is only displayed.
pub(super) fn basic_auth_for_realm(realm: &str) -> BasicAuthSpec {
    let realm = realm.replace(|c: char| !matches!(c, ' '..='~') || matches!(c, '"' | '\\'), "");
    BasicAuthSpec { realm: Some(realm), forward_credential: Some(true), ..Default::default() }
}

pub(super) fn compression_policy() -> PolicySpec {
    PolicySpec { compress: Some(CompressSpec::default()), ..Default::default() }
}

pub(super) fn body_limit_policy(limit: Size) -> PolicySpec {
    PolicySpec { body_limit: Some(limit), ..Default::default() }
}

pub(super) fn rate_limit_policy(budget: String) -> PolicySpec {
    PolicySpec { rate_limit: Some(BudgetRefSpec { budget: Some(budget) }), ..Default::default() }
}

impl Policy {
    pub(super) fn new(hint: &str, spec: PolicySpec) -> Self {
        Self::Inline { hint: hint.to_owned(), spec: Rc::new(spec) }
    }

    /// Returns the limit in bytes, if this is a `body_limit` policy.
    pub(super) fn body_limit(&self) -> Option<u64> {
        let Self::Inline { spec, .. } = self else { return None };
        match spec.body_limit.as_ref()? {
            Size::Bytes(bytes) => Some(*bytes),
            Size::Text(text) => parse_size(text),
        }
    }

    /// Returns the policy without its edits of the request headers that one of the `later` policies sets to the caller's
    /// identity. Returns `None` if nothing remains.
    pub(super) fn without_edits_overridden_by(&self, later: &[Policy]) -> Option<Self> {
        let Self::Inline { hint, spec } = self else { return Some(self.clone()) };
        let is_kept = |name: &String| !later.iter().any(|policy| policy.sets_identity_header(name));
        let mut edited = PolicySpec::clone(spec);
        if let Some(edit) = &mut edited.request_headers {
            edit.remove.retain(is_kept);
            edit.set.retain(|name, _| is_kept(name));
            edit.add.retain(|name, _| is_kept(name));
        }
        edited.request_headers.take_if(|edit| *edit == HeaderEditSpec::default());
        (edited != PolicySpec::default()).then(|| Self::new(hint, edited))
    }

    fn sets_identity_header(&self, name: &str) -> bool {
        let Self::Inline { spec, .. } = self else { return false };
        let user = spec.basic_auth.iter().flat_map(|auth| &auth.forward_user);
        let copied = spec.forward_auth.iter().flat_map(|auth| &auth.response_headers);
        user.chain(copied).any(|header| header.eq_ignore_ascii_case(name))
    }

    pub(super) fn ip_filter(ip_allow: Option<Vec<String>>, ip_deny: Option<Vec<String>>) -> Self {
        Self::new("clients", PolicySpec { ip_allow, ip_deny, ..Default::default() })
    }
}

impl HeaderChanges {
    /// Returns changes that keep the existing values of the headers which `self` replaces.
    pub(super) fn adding_instead_of_setting(mut self) -> Self {
        let (both, only_set): (Map<_>, Map<_>) =
            self.set.into_iter().partition(|(name, _)| self.add.contains_key(name));
        self.add.extend(only_set);
        Self { set: both, ..self }
    }

    /// Sets a header, replacing an earlier value for the same name.
    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.set.retain(|existing, _| !existing.eq_ignore_ascii_case(name));
        self.set.insert(name.to_owned(), value.to_owned());
    }

    /// Adds a header. Returns `false` if the name was already added, because a policy can add each name only once.
    pub(super) fn add(&mut self, name: &str, value: &str) -> bool {
        let is_new = !self.add.keys().any(|existing| existing.eq_ignore_ascii_case(name));
        self.add.extend(is_new.then(|| (name.to_owned(), value.to_owned())));
        is_new
    }

    /// Handles a request header whose value cannot be translated, and returns the hint for its note. The header is
    /// removed, so that clients cannot supply it, unless gogate sets it.
    pub(super) fn discard_request_header(&mut self, name: &str) -> &'static str {
        if list_contains(GATEWAY_HEADERS, name) {
            return "services get gogate's usual value of this header instead";
        }
        self.remove.push(name.to_owned());
        "services do not get it, from clients neither"
    }

    /// Drops changes to headers that gogate manages, and returns `None` if no change remains.
    pub(super) fn into_spec(self) -> Option<HeaderEditSpec> {
        let Self { mut remove, mut set, mut add } = self;
        remove.sort_by_key(|name| name.to_ascii_lowercase());
        remove.dedup_by(|one, other| one.eq_ignore_ascii_case(other));
        remove.retain(|name| !list_contains(MANAGED_HEADERS, name));
        set.retain(|name, _| !list_contains(MANAGED_HEADERS, name));
        add.retain(|name, _| !list_contains(MANAGED_HEADERS, name));
        let spec = HeaderEditSpec { set, add, remove, ..Default::default() };
        (spec != HeaderEditSpec::default()).then_some(spec)
    }

    pub(super) fn request_policy(self) -> Option<Policy> {
        let request_headers = Some(self.into_spec()?);
        Some(Policy::new("request-headers", PolicySpec { request_headers, ..Default::default() }))
    }

    pub(super) fn response_policy(self) -> Option<Policy> {
        let response_headers = Some(self.into_spec()?);
        Some(Policy::new("response-headers", PolicySpec { response_headers, ..Default::default() }))
    }
}
