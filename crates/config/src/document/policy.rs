//! `policies`: what routes do with requests beside sending them on.
//!
//! Invariant: a policy with a problem is kept as far as it could be read, so that routes that name it are not
//! reported as well.

use std::{collections::BTreeMap, ops::RangeInclusive, path::PathBuf};

use http::{HeaderName, HeaderValue, header};
use serde_json::{Value, json};

use super::{
    super::{
        address::IpNetwork,
        field::{Field, Section},
        kind::{
            BOOLEAN, By, FILE, Kind, List, NAME, Shape, by, either, inner, judged, list, name_schema,
            path_schema, size, text_schema, texts_schema, whole, words,
        },
        problem::shown,
        table::{Map, Shorthand, Size, Table, open, secret_fields, section},
        yaml,
    },
    auth::{self, ApiKey, BasicAuth, CredentialPlace, ForwardAuth},
    budget::{Budget, declared_budget},
    compress::{Compress, compress},
    cors::{Cors, cors},
    jwt::{Jwt, jwt},
    ownership::{PART, SHARED},
    service::{Service, declared_service},
    values::{EDITABLE_HEADER, NETWORK, PATH, editable, header_fields},
};

section! {
    /// The keys of a policy.
    pub(crate) struct PolicyKeys: Default => PolicySpec {
        /// Gives each request an id.
        request_id: Option<RequestIdPolicy> = open(inner()),
        /// Accepts only clients with these addresses.
        ip_allow: Option<Vec<IpNetwork>> as Option<Vec<String>> = open(NETWORKS),
        /// Refuses clients with these addresses.
        ip_deny: Option<Vec<IpNetwork>> as Option<Vec<String>> = open(NETWORKS),
        /// Lets pages of other origins send requests.
        cors: Option<Cors> = open(judged(cors)),
        /// Concurrent requests: a number for this node, or `budget` with the name of a budget that has `in_flight`.
        max_in_flight: Option<PolicyKind> as Option<Shorthand<u64, BudgetRefSpec>> = open(by(max_in_flight, max_in_flight_schema).or_section::<OfBudget>()),
        /// Spends a budget.
        rate_limit: Option<OfBudget> as Option<BudgetRefSpec> = open(inner()),
        /// Requires a JSON Web Token.
        jwt: Option<Jwt> as Option<super::jwt::JwtSpec> = open(judged(jwt)),
        /// Requires an API key.
        api_key: Option<ApiKey> = open(judged(auth::api_key)),
        /// Requires a user name and a password.
        basic_auth: Option<BasicAuth> = open(judged(auth::basic_auth)),
        /// Another service decides whether a request may pass.
        forward_auth: Option<ForwardAuth> = open(inner()),
        /// Names of policies, of which the first that accepts a request suffices.
        any_of: Option<Vec<String>> = open(MEMBERS),
        /// The longest body of a request, in place of `limits.body_bytes`.
        body_limit: Option<u64> as Option<Size> = open(size(1, 1 << 50)),
        /// Reads bodies of unknown length before they are sent.
        buffer: Option<Buffer> = open(inner()),
        /// Replaces what a regular expression matches in the path.
        replace_path: Option<ReplacePath> = open(inner()),
        /// Removes this from the beginning of the path.
        strip_prefix: Option<String> = open(PREFIX),
        /// Puts this before the path.
        add_prefix: Option<String> = open(PREFIX),
        /// Changes the header fields that the service gets.
        request_headers: Option<HeaderEdit> = open(judged(header_edit)),
        /// Changes the header fields that the client gets.
        response_headers: Option<HeaderEdit> = open(judged(response_edit)),
        /// Compresses responses.
        compress: Option<Compress> = open(judged(compress)),
        /// Redirects requests in clear text to HTTPS.
        https_only: bool = open(BOOLEAN).or_empty(),
        /// Accepts gRPC-Web, which browsers speak instead of gRPC.
        grpc_web: bool = open(BOOLEAN).or_empty(),
        /// By status codes, such as `"502"` or `"500-599"`: what browsers see when a request fails.
        error_pages: Vec<ErrorPage> as Map<ErrorPageSpec> = open(by(error_pages, error_pages_schema).or_named::<ErrorPageKeys>()).or_empty(),
        /// The part of the document that it belongs to; by default `default`.
        part: () as Option<String> = open(PART).or_empty(),
        /// Lets tokens of other parts use it.
        shared: () as Option<bool> = open(SHARED).or_empty(),
    }
}

section! {
    /// The id of a request.
    pub struct RequestIdPolicy: Default => RequestIdSpec {
        /// The header field in which the id is read, and in which service and client find it.
        header: HeaderName = open(EDITABLE_HEADER).or("X-Request-ID"),
        /// Whose ids are kept, if they are well-formed.
        trust: TrustId as Option<String> = open(words(&TRUST)).or("anyone"),
    }
}

section! {
    /// The keys of what spends a budget.
    pub(crate) struct OfBudget => BudgetRefSpec {
        /// The name of a budget.
        budget: String = open(NAME).required("add budget: with the name of one under `budgets`"),
    }
}

section! {
    /// What is read before it is sent.
    pub struct Buffer => BufferSpec {
        /// The longest body of a request.
        request: u64 as Option<Size> = open(size(1, 1 << 30)).required("write { request: 1MiB }"),
    }
}

section! {
    /// Another path for what a regular expression matches.
    pub struct ReplacePath => ReplacePathSpec {
        /// What is replaced.
        regex: String = open(by(regex, text_schema)).required(REPLACE_PATH),
        /// What takes its place, with `$1` and `${name}` for groups.
        with: String = open(by(replacement, text_schema)).required(REPLACE_PATH),
    }
}

section! {
    /// Changes of header fields: first what is removed, then what is replaced, what is set, and what is added.
    pub struct HeaderEdit: Default => HeaderEditSpec {
        /// In place of all fields of the name.
        set: Vec<(HeaderName, HeaderValue)> = secret_fields(by(|field| header_fields(field, &[header::HOST]), texts_schema)).or_empty(),
        /// Beside those that are there.
        add: Vec<(HeaderName, HeaderValue)> = secret_fields(by(|field| header_fields(field, &[]), texts_schema)).or_empty(),
        /// All fields of these names.
        remove: Vec<HeaderName> = open(list("names of header fields", EDITABLE_HEADER)).or_empty(),
        /// A part of the values of these fields.
        replace: Vec<(HeaderName, ReplaceValue)> = open(by(replacements, replacements_schema).or_named::<ReplaceValue>()).or_empty(),
    }
}

section! {
    /// Another text for what a regular expression matches in the value of a header field.
    pub struct ReplaceValue => ReplaceValueSpec {
        /// What is replaced.
        regex: String = open(by(regex, text_schema)).required(REPLACE_VALUE),
        /// What takes its place, with `$1` and `${name}` for groups.
        with: String = open(by(value_part, || json!({ "type": "string" }))).required(REPLACE_VALUE),
    }
}

section! {
    /// The keys of an error page.
    struct ErrorPageKeys => ErrorPageSpec {
        /// An HTML file, with `{{status}}`, `{{title}}`, `{{detail}}` and `{{request_id}}` where they belong.
        file: PathBuf = open(by(html_file, text_schema)).required("add file: /etc/gogate/sorry.html"),
        /// The type of the file.
        content_type: HeaderValue = open(by(media_type, text_schema)).or("text/html; charset=utf-8"),
    }
}

const NETWORKS: List<By<IpNetwork>> = list("addresses and ranges", NETWORK)
    .not_empty("the list is empty", "name an address or a range such as 10.0.0.0/8");
const MEMBERS: List<By<String>> = list("names of policies", by(member, name_schema))
    .not_empty("the list is empty, so nobody would be accepted", "name policies, such as [office, login]")
    .unique();
/// A path that others are put below or taken from.
const PREFIX: By<String> = by(prefix, path_schema);
const REPLACE_PATH: &str = "write { regex: \"^/old/(.*)$\", with: \"/new/$1\" }";
const REPLACE_VALUE: &str = "write { regex: \"^https://\", with: \"http://\" }";
/// Concurrent requests.
const IN_FLIGHT_MAX: u64 = 10_000_000;
/// No expression is compiled to more than this.
const REGEX_BYTES_MAX: usize = 256 << 10;

/// A named policy: what it does, each kind at most once.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Policy {
    /// In no order: the data plane has one of its own.
    pub kinds: Vec<PolicyKind>,
}

/// One thing that a policy does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PolicyKind {
    /// The name under which a request's id travels.
    RequestId(RequestIdPolicy),
    /// Only clients from these.
    IpAllow(Vec<IpNetwork>),
    /// No client from these.
    IpDeny(Vec<IpNetwork>),
    /// What pages of other origins may do.
    Cors(Cors),
    /// Concurrent requests.
    MaxInFlight(usize),
    /// Holds one of the budget of this name, which has `in_flight`.
    InFlightOf(String),
    /// Spends the budget of this name.
    RateLimit(String),
    /// Only with a token that the gateway verifies.
    Jwt(Jwt),
    /// Only with a key.
    ApiKey(ApiKey),
    /// Only with a password.
    BasicAuth(BasicAuth),
    /// Only if another service says so.
    ForwardAuth(ForwardAuth),
    /// Only if one of the policies of these names accepts the request; each of them has one kind.
    AnyOf(Vec<String>),
    /// The longest body, in place of the document's bound.
    BodyLimit(u64),
    /// Sends bodies with their length, which may be so long if the client does not say it.
    Buffer(Buffer),
    /// What takes the place of a regular expression's matches in the path.
    ReplacePath(ReplacePath),
    /// What the path loses, if it begins with it; no `/` at its end.
    StripPrefix(String),
    /// What the path begins with then; no `/` at its end.
    AddPrefix(String),
    /// Changes of the head that the endpoint sees.
    RequestHeaders(HeaderEdit),
    /// Changes of the head that the client sees.
    ResponseHeaders(HeaderEdit),
    /// Responses in a coding that the client takes.
    Compress(Compress),
    /// Accepts gRPC-Web, which browsers speak instead of gRPC.
    GrpcWeb,
    /// Requests in clear text are redirected.
    HttpsOnly,
    /// What browsers see when a request fails.
    ErrorPages(Vec<ErrorPage>),
}

/// What browsers see when the gateway responds by itself with one of some codes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorPage {
    /// For which codes.
    pub codes: RangeInclusive<u16>,
    /// Its text, with `{{status}}`, `{{title}}`, `{{detail}}` and `{{request_id}}` filled in.
    pub file: PathBuf,
    /// Its type.
    pub content_type: HeaderValue,
}

/// Whose id is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TrustId {
    /// Every client's.
    #[default]
    Anyone,
    /// That of trusted proxies.
    Proxies,
    /// Every request gets a new one.
    Nobody,
}

const TRUST: [(&str, TrustId); 3] =
    [("anyone", TrustId::Anyone), ("proxies", TrustId::Proxies), ("nobody", TrustId::Nobody)];

// === impl PolicyKind ===

impl PolicyKind {
    /// Its key in the document.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::RequestId(_) => "request_id",
            Self::IpAllow(_) => "ip_allow",
            Self::IpDeny(_) => "ip_deny",
            Self::Cors(_) => "cors",
            Self::MaxInFlight(_) | Self::InFlightOf(_) => "max_in_flight",
            Self::RateLimit(_) => "rate_limit",
            Self::Jwt(_) => "jwt",
            Self::ApiKey(_) => "api_key",
            Self::BasicAuth(_) => "basic_auth",
            Self::ForwardAuth(_) => "forward_auth",
            Self::AnyOf(_) => "any_of",
            Self::BodyLimit(_) => "body_limit",
            Self::Buffer(_) => "buffer",
            Self::ReplacePath(_) => "replace_path",
            Self::StripPrefix(_) => "strip_prefix",
            Self::AddPrefix(_) => "add_prefix",
            Self::RequestHeaders(_) => "request_headers",
            Self::ResponseHeaders(_) => "response_headers",
            Self::Compress(_) => "compress",
            Self::GrpcWeb => "grpc_web",
            Self::HttpsOnly => "https_only",
            Self::ErrorPages(_) => "error_pages",
        }
    }

    /// Where it looks for a credential.
    #[must_use]
    pub fn credential_places(&self) -> Vec<CredentialPlace> {
        let (first, cookie, query) = match self {
            Self::Jwt(jwt) => (CredentialPlace::Bearer, &jwt.cookie, &jwt.query),
            Self::BasicAuth(_) => (CredentialPlace::Basic, &None, &None),
            Self::ApiKey(ApiKey { header, query, .. }) if header == header::AUTHORIZATION => {
                (CredentialPlace::Bearer, &None, query)
            }
            Self::ApiKey(ApiKey { header, query, .. }) => {
                (CredentialPlace::Header(header.clone()), &None, query)
            }
            _ => return Vec::new(),
        };
        let others = [cookie.clone().map(CredentialPlace::Cookie), query.clone().map(CredentialPlace::Query)];
        std::iter::once(first).chain(others.into_iter().flatten()).collect()
    }

    /// Itself, or the members of `any_of`, each with the name of its policy; `name` is that of its own.
    pub fn ways<'a>(
        &'a self,
        name: &'a str,
        policies: &'a BTreeMap<String, Policy>,
    ) -> impl Iterator<Item = (&'a str, &'a PolicyKind)> {
        let (own, members) = match self {
            Self::AnyOf(members) => (None, &members[..]),
            _ => (Some((name, self)), &[][..]),
        };
        let members = members.iter().filter_map(|member| policies.get_key_value(member));
        let kinds = members.flat_map(|(name, policy)| policy.kinds.iter().map(move |kind| (&**name, kind)));
        own.into_iter().chain(kinds)
    }

    /// The fields in which it tells a service who it is. Those in which clients have a word of their own are left out.
    pub(crate) fn identity_fields(&self) -> Vec<&HeaderName> {
        match self {
            Self::Jwt(jwt) => jwt.forward_claims.iter().map(|(_, field)| field).collect(),
            Self::ApiKey(api_key) => vec![&api_key.forward_name],
            Self::BasicAuth(basic_auth) => vec![&basic_auth.forward_user],
            Self::ForwardAuth(forward_auth) => {
                let shared = [header::AUTHORIZATION, header::COOKIE, header::SET_COOKIE];
                forward_auth.response_headers.iter().filter(|field| !shared.contains(field)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Whether a route may have several of it, from several policies: they all hold.
    #[must_use]
    pub fn adds_up(&self) -> bool {
        matches!(
            self,
            Self::IpAllow(_)
                | Self::IpDeny(_)
                | Self::MaxInFlight(_)
                | Self::InFlightOf(_)
                | Self::RateLimit(_)
                | Self::AnyOf(_)
                | Self::RequestHeaders(_)
                | Self::ResponseHeaders(_)
        )
    }
}

// === reading ===

pub(crate) fn policies(
    top: &Section<'_>,
    services: &BTreeMap<String, Service>,
    budgets: &BTreeMap<String, Budget>,
) -> BTreeMap<String, Policy> {
    let named = top.get("policies").and_then(Field::named).unwrap_or_default();
    named
        .into_iter()
        .map(|(name, field)| (name.to_owned(), policy(&field, services, budgets).unwrap_or_default()))
        .collect()
}

fn policy(
    field: &Field<'_>,
    services: &BTreeMap<String, Service>,
    budgets: &BTreeMap<String, Budget>,
) -> Option<Policy> {
    let before = field.report.len();
    let section = field.section(PolicyKeys::keys())?;
    // Valid, as programs write null for what they leave out; but people get here by deleting the last entry of a list.
    let guards = ["ip_allow", "jwt", "api_key", "basic_auth", "forward_auth", "any_of"];
    for guard in guards.into_iter().filter_map(|key| field.child(key)).filter(Field::is_null) {
        guard.warning("without a value it lets everybody in", Some("give it one, or remove the key".into()));
    }
    let keys = PolicyKeys::read(&section)?;
    let inside = |key, name| section.get(key).and_then(|field| field.child(name));
    if let (Some(PolicyKind::InFlightOf(name)), Some(field)) =
        (&keys.max_in_flight, inside("max_in_flight", "budget"))
    {
        declared_budget(&field, name.clone(), budgets, true);
    }
    if let (Some(of), Some(field)) = (&keys.rate_limit, inside("rate_limit", "budget")) {
        declared_budget(&field, of.budget.clone(), budgets, false);
    }
    if let (Some(auth), Some(field)) = (&keys.forward_auth, inside("forward_auth", "service")) {
        declared_service(&field, auth.service.clone(), services);
    }
    let kinds = [
        keys.request_id.map(PolicyKind::RequestId),
        keys.ip_allow.map(PolicyKind::IpAllow),
        keys.ip_deny.map(PolicyKind::IpDeny),
        keys.cors.map(PolicyKind::Cors),
        keys.max_in_flight,
        keys.rate_limit.map(|of| PolicyKind::RateLimit(of.budget)),
        keys.jwt.map(PolicyKind::Jwt),
        keys.api_key.map(PolicyKind::ApiKey),
        keys.basic_auth.map(PolicyKind::BasicAuth),
        keys.forward_auth.map(PolicyKind::ForwardAuth),
        keys.any_of.map(PolicyKind::AnyOf),
        keys.body_limit.map(PolicyKind::BodyLimit),
        keys.buffer.map(PolicyKind::Buffer),
        keys.replace_path.map(PolicyKind::ReplacePath),
        keys.strip_prefix.map(PolicyKind::StripPrefix),
        keys.add_prefix.map(PolicyKind::AddPrefix),
        keys.request_headers.map(PolicyKind::RequestHeaders),
        keys.response_headers.map(PolicyKind::ResponseHeaders),
        keys.compress.map(PolicyKind::Compress),
        keys.grpc_web.then_some(PolicyKind::GrpcWeb),
        keys.https_only.then_some(PolicyKind::HttpsOnly),
        Some(keys.error_pages).filter(|pages| !pages.is_empty()).map(PolicyKind::ErrorPages),
    ];
    let kinds: Vec<PolicyKind> = kinds.into_iter().flatten().collect();
    if kinds.is_empty() && field.report.len() == before {
        field.problem("the policy does nothing", Some("give it a kind, or remove it".into()));
    }
    Some(Policy { kinds })
}

fn member(field: &Field<'_>) -> Option<String> {
    if let yaml::Value::Map(_) = field.node.value {
        field.problem(
            "a member is the name of a policy",
            Some("declare it under `policies`, and name it here".into()),
        );
        return None;
    }
    NAME.read(field)
}

// === max_in_flight ===

fn max_in_flight(field: &Field<'_>) -> Option<PolicyKind> {
    if let yaml::Value::Map(_) = field.node.value {
        return OfBudget::of(field).map(|of| PolicyKind::InFlightOf(of.budget));
    }
    whole(1, IN_FLIGHT_MAX).read(field).map(PolicyKind::MaxInFlight)
}

fn max_in_flight_schema() -> Value {
    either(whole(1, IN_FLIGHT_MAX).schema(), OfBudget::schema())
}

// === error_pages ===

/// `{ "502": { file: sorry.html }, "500-599": { … } }`; the narrowest range comes first, as tools sort keys their own way.
fn error_pages(field: &Field<'_>) -> Option<Vec<ErrorPage>> {
    let mut pages = Vec::new();
    for (text, field) in field.texts("a mapping from status codes to pages")? {
        let (from, to) = text.split_once('-').unwrap_or((text, text));
        let code = |text: &str| text.parse::<u16>().ok().filter(|code| (400..=599).contains(code));
        let Some((from, to)) = code(from).zip(code(to)).filter(|(from, to)| from <= to) else {
            let problem = format!("`{}` is not the status code of an error, or a range of them", shown(text));
            field.problem(problem, Some("write \"502\" or \"500-599\", from 400 to 599".into()));
            continue;
        };
        let Some(ErrorPageKeys { file, content_type }) = ErrorPageKeys::of(&field) else { continue };
        pages.push(ErrorPage { codes: from..=to, file, content_type });
    }
    pages.sort_by_key(|page| (page.codes.len(), *page.codes.start()));
    Some(pages)
}

fn error_pages_schema() -> Value {
    json!({ "type": "object", "additionalProperties": ErrorPageKeys::schema() })
}

/// Whoever may write the document could publish any other file of the nodes, their secrets among them.
fn html_file(field: &Field<'_>) -> Option<PathBuf> {
    let file = FILE.read(field)?;
    if !file.to_str().is_some_and(|path| path.ends_with(".html") || path.ends_with(".htm")) {
        field.problem("this is not the name of an HTML file", Some("use one that ends with .html".into()));
        return None;
    }
    Some(file)
}

fn media_type(field: &Field<'_>) -> Option<HeaderValue> {
    let text = field.text_as("a type such as text/html")?;
    let value = HeaderValue::try_from(text).ok().filter(|_| text.contains('/'));
    if value.is_none() {
        field.problem(format!("`{}` is no media type", shown(text)), Some("write text/html".into()));
    }
    value
}

// === replace_path, strip_prefix, add_prefix ===

fn prefix(field: &Field<'_>) -> Option<String> {
    let text = PATH.read(field)?;
    if let Some(prefix) = text.strip_suffix('/') {
        let suggestion = match prefix {
            "" => "leave it out".to_owned(),
            prefix => format!("write \"{}\"", shown(prefix)),
        };
        field.problem(format!("the prefix `{}` ends with `/`", shown(&text)), Some(suggestion));
        return None;
    }
    Some(text)
}

fn regex(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a regular expression")?;
    if let Err(error) = regex::RegexBuilder::new(text).size_limit(REGEX_BYTES_MAX).build() {
        let error = error.to_string();
        let reason = error.lines().last().unwrap_or_default().trim().trim_start_matches("error: ");
        field.problem(format!("`{}` is not a regular expression: {reason}", shown(text)), None);
        return None;
    }
    Some(text.to_owned())
}

/// Groups hold what a path holds; nothing else may come in.
fn replacement(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a path such as /new/$1")?;
    if let Some(c) = text.chars().find(|c| !c.is_ascii_graphic() || "?#\"<>\\^`|".contains(*c)) {
        let c = shown(&c.to_string());
        field.problem(format!("`{}` has the character `{c}`, which no path has", shown(text)), None);
        return None;
    }
    Some(text.to_owned())
}

// === request_headers, response_headers ===

fn header_edit(edit: HeaderEdit, section: &Section<'_>) -> Option<HeaderEdit> {
    if edit == HeaderEdit::default() && section.is_good() {
        section.field.problem("it changes nothing", Some("add set, add or remove".into()));
    }
    Some(edit)
}

/// `{ Destination: { regex: …, with: … } }`
fn replacements(field: &Field<'_>) -> Option<Vec<(HeaderName, ReplaceValue)>> {
    let fields = field.texts("a mapping from header fields to replacements")?;
    let read =
        |(name, field): (&str, Field<'_>)| Some((editable(&field, name, &[])?, ReplaceValue::of(&field)?));
    Some(fields.into_iter().filter_map(read).collect())
}

fn replacements_schema() -> Value {
    json!({ "type": "object", "additionalProperties": ReplaceValue::schema() })
}

fn value_part(field: &Field<'_>) -> Option<String> {
    let text = field.any_text("a part of a header field's value")?;
    if HeaderValue::from_str(text).is_err() {
        field.problem("cannot be in the value of a header field", None);
    }
    Some(text.to_owned())
}

/// Only a request has a `Host`.
fn response_edit(edit: HeaderEdit, section: &Section<'_>) -> Option<HeaderEdit> {
    if let Some(field) = section.get("set").and_then(|field| field.child("host")) {
        editable(&field, "host", &[]);
    }
    header_edit(edit, section)
}

#[cfg(test)]
#[path = "../tests/check_policies.rs"]
mod tests;
