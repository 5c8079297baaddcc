//! The `policies` section, which defines authentication, limits and rewrites for routes.
//!
//! The valid keys of an invalid policy are retained, so that references to the policy cause no further
//! errors.

use std::{collections::BTreeMap, ops::RangeInclusive, path::PathBuf};

use http::{HeaderName, HeaderValue, header};
use serde_json::{Value, json};

use super::{
    super::{
        address::IpNetwork,
        field::{Field, Section},
        kind::{
            BOOLEAN, FILE, FnParser, List, NAME, ValueParser, ValueSchema, fn_parser, integer_range,
            keywords, list, name_schema, nested_section, size_range, string_map_schema, text_schema,
            union_schema, validated,
        },
        problem::shown,
        table::{Map, Shorthand, Size, Table, open, secret_fields, section},
        yaml,
    },
    auth::{self, ApiKey, BasicAuth, CredentialPlace, ForwardAuth},
    budget::{Budget, BudgetRef, BudgetRefSpec, RateLimitKeys, check_budget_reference},
    cache::Cache,
    compress::{Compress, fill_compression_defaults},
    consumer_access::ConsumerAccess,
    cors::{Cors, validate_cors},
    error_service::ErrorService,
    extension::{ExtAuthz, ExtProc, check_extension_service},
    jwt::{Jwt, validate_jwt_policy},
    oidc::{Oidc, validate_oidc_policy},
    ownership::{OWNER_NAME_PARSER, SHARED_FLAG_PARSER},
    service::{Service, check_service_reference},
    values::{EDITABLE_HEADER, NETWORK, PATH_PREFIX, parse_editable_header_name, parse_header_map},
};
use crate::{collect::CollectBTree, header_text::utf8_header_value};

section! {
    /// The settings of a policy, as written in the gateway document.
    pub(crate) struct PolicyKeys: Default => PolicySpec {
        /// Gives each request an id.
        request_id: Option<RequestIdPolicy> = open(nested_section()),
        /// Accepts only clients with these addresses.
        ip_allow: Option<Vec<IpNetwork>> as Option<Vec<String>> = open(NETWORKS),
        /// Refuses clients with these addresses.
        ip_deny: Option<Vec<IpNetwork>> as Option<Vec<String>> = open(NETWORKS),
        /// Allows cross-origin requests from browsers.
        cors: Option<Cors> = open(validated(validate_cors)),
        /// Limits concurrent requests, either to a number per node or by a `budget` that has `in_flight`.
        max_in_flight: Option<PolicyKind> as Option<Shorthand<u64, BudgetRefSpec>> = open(fn_parser(parse_max_in_flight, max_in_flight_schema).with_nested_section::<BudgetRef>()),
        /// Limits the request rate, either to its own `rate` or by a `budget` that is declared under `budgets`.
        rate_limit: Option<RateLimitKeys> as Option<BudgetRefSpec> = open(nested_section()),
        /// Requires a JSON Web Token.
        jwt: Option<Jwt> as Option<super::jwt::JwtSpec> = open(validated(validate_jwt_policy)),
        /// Requires an API key.
        api_key: Option<ApiKey> = open(validated(auth::validate_api_key_policy)),
        /// Requires a user name and a password.
        basic_auth: Option<BasicAuth> = open(validated(auth::validate_basic_auth_policy)),
        /// Requires a login at an OpenID Connect provider.
        oidc: Option<Oidc> = open(validated(validate_oidc_policy)),
        /// Another service decides whether a request may pass.
        forward_auth: Option<ForwardAuth> = open(nested_section()),
        /// A gRPC service decides whether a request may pass, through Envoy's `ext_authz` protocol.
        ext_authz: Option<ExtAuthz> = open(nested_section()),
        /// Accepts a request if any of these policies does; they are tried in order.
        any_of: Option<Vec<String>> = open(ANY_OF_MEMBERS),
        /// Maximum size of a request body; overrides `limits.body_bytes`.
        body_limit: Option<u64> as Option<Size> = open(size_range(1, 1 << 50)),
        /// Buffers bodies, for services that need their length or must not wait for slow clients.
        buffer: Option<Buffer> = open(validated(validate_buffer)),
        /// Replaces what a regular expression matches in the path.
        replace_path: Option<ReplacePath> = open(nested_section()),
        /// Removes this prefix from the path.
        strip_prefix: Option<String> = open(PATH_PREFIX),
        /// Adds this prefix to the path.
        add_prefix: Option<String> = open(PATH_PREFIX),
        /// Changes the header fields that the service gets.
        request_headers: Option<HeaderEdit> = open(validated(validate_header_edit)),
        /// A gRPC service may change requests and responses, through Envoy's `ext_proc` protocol.
        ext_proc: Option<ExtProc> = open(nested_section()),
        /// Stores responses in memory and reuses them.
        cache: Option<Cache> = open(nested_section()),
        /// Changes the header fields that the client gets.
        response_headers: Option<HeaderEdit> = open(validated(validate_response_header_edit)),
        /// Compresses responses.
        compress: Option<Compress> = open(validated(fill_compression_defaults)),
        /// Redirects requests in clear text to HTTPS.
        https_only: bool = open(BOOLEAN).or_empty(),
        /// Translates gRPC-Web requests from browsers to gRPC.
        grpc_web: bool = open(BOOLEAN).or_empty(),
        /// Custom error pages for browsers, by status code or range, such as `"502"` or `"500-599"`.
        error_pages: Vec<ErrorPage> as Map<ErrorPageSpec> = open(fn_parser(parse_error_pages, error_pages_schema).with_named_sections::<ErrorPageKeys>()).or_empty(),
        /// Replaces error responses with pages from another service.
        error_service: Option<ErrorService> = open(nested_section()),
        /// The name of the team's part of the document that owns this policy; `default` if omitted.
        part: () as Option<String> = open(OWNER_NAME_PARSER).or_empty(),
        /// Allows other teams, whose tokens are restricted to their own part of the document, to use this
        /// policy.
        shared: () as Option<bool> = open(SHARED_FLAG_PARSER).or_empty(),
    }
}

section! {
    /// Settings for assigning an ID to each request.
    pub struct RequestIdPolicy: Default => RequestIdSpec {
        /// The header that carries the request ID to the service and back to the client.
        header: HeaderName = open(EDITABLE_HEADER).or("X-Request-ID"),
        /// Which clients may supply their own request ID, provided that it is well-formed.
        trust: TrustId as Option<String> = open(keywords(&REQUEST_ID_TRUST_NAMES)).or("anyone"),
    }
}

section! {
    /// Settings for buffering bodies.
    pub struct Buffer: Default => BufferSpec {
        /// Maximum size of a request body of unknown length.
        request: u64 as Option<Size> = open(size_range(1, 1 << 30)).or("1GiB"),
        /// Stores whole requests, and the responses for slow clients, in memory and then on disk; by default only for FastCGI.
        spool: Option<bool> = open(BOOLEAN),
        /// Whether a body above `request` is forwarded without a length, instead of receiving 413.
        stream_larger: bool = open(BOOLEAN).or("false"),
    }
}

fn validate_buffer(buffer: Buffer, section: &Section<'_>) -> Option<Buffer> {
    if section.get("request").or(section.get("spool")).is_none() {
        section
            .field
            .problem("`request` is missing", Some("write { request: 1MiB } or { spool: true }".into()));
        return None;
    }
    if let Some(field) = section.get("stream_larger")
        && buffer.stream_larger
        && buffer.spool == Some(true)
    {
        field.problem("`stream_larger` and `spool` cannot both be set", Some("keep one of them".into()));
        return None;
    }
    Some(buffer)
}

section! {
    /// A regular expression substitution on the request path.
    pub struct ReplacePath => ReplacePathSpec {
        /// The regular expression to search for.
        regex: String = open(fn_parser(parse_regex, text_schema)).required(REPLACE_PATH_HINT),
        /// The replacement, with `$1` and `${name}` for capture groups.
        with: String = open(fn_parser(parse_path_replacement, text_schema)).required(REPLACE_PATH_HINT),
        /// Query parameters to put before the client's if the expression matches, such as `id=$1`.
        query: Option<String> = open(fn_parser(parse_query_replacement, text_schema)),
        /// Whether the client's query is kept if the expression matches.
        keep_query: bool = open(BOOLEAN).or("true"),
    }
}

section! {
    /// Header changes, applied in the order `remove`, `replace`, `set`, `add`.
    pub struct HeaderEdit: Default => HeaderEditSpec {
        /// Headers to set, replacing any existing values.
        set: Vec<(HeaderName, HeaderValue)> = secret_fields(fn_parser(|field| parse_header_map(field, &[header::HOST]), string_map_schema)).or_empty(),
        /// Headers to append, keeping any existing values.
        add: Vec<(HeaderName, HeaderValue)> = secret_fields(fn_parser(|field| parse_header_map(field, &[]), string_map_schema)).or_empty(),
        /// Names of headers to remove.
        remove: Vec<HeaderName> = open(list("names of header fields", EDITABLE_HEADER)).or_empty(),
        /// Regular expression substitutions on header values, by header name.
        replace: Vec<(HeaderName, ReplaceValue)> = open(fn_parser(parse_header_replacements, replacements_schema).with_named_sections::<ReplaceValue>()).or_empty(),
    }
}

section! {
    /// A regular expression substitution on a header value.
    pub struct ReplaceValue => ReplaceValueSpec {
        /// The regular expression to search for.
        regex: String = open(fn_parser(parse_regex, text_schema)).required(REPLACE_VALUE_HINT),
        /// The replacement, with `$1` and `${name}` for capture groups.
        with: String = open(fn_parser(parse_header_value_replacement, || json!({ "type": "string" }))).required(REPLACE_VALUE_HINT),
    }
}

section! {
    /// The settings of an error page, as written in the gateway document.
    struct ErrorPageKeys => ErrorPageSpec {
        /// An HTML file, which may use the placeholders `{{status}}`, `{{title}}`, `{{detail}}` and
        /// `{{request_id}}`.
        file: PathBuf = open(fn_parser(parse_html_file_path, text_schema)).required("add file: /etc/gogate/sorry.html"),
        /// The media type of the file.
        content_type: HeaderValue = open(fn_parser(parse_media_type, text_schema)).or("text/html; charset=utf-8"),
    }
}

const NETWORKS: List<FnParser<IpNetwork>> = list("addresses and ranges", NETWORK)
    .not_empty("the list is empty", "name an address or a range such as 10.0.0.0/8");
const ANY_OF_MEMBERS: List<FnParser<String>> =
    list("names of policies", fn_parser(parse_any_of_member, name_schema))
        .not_empty("the list is empty, so nobody would be accepted", "name policies, such as [office, login]")
        .unique();
const REPLACE_PATH_HINT: &str = "write { regex: \"^/old/(.*)$\", with: \"/new/$1\" }";
const REPLACE_VALUE_HINT: &str = "write { regex: \"^https://\", with: \"http://\" }";
const IN_FLIGHT_MAX: u64 = 10_000_000;

/// A named policy, which contains each [`PolicyKind`] at most once.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Policy {
    /// The policy's effects. The proxy applies them in a fixed order, regardless of their order here.
    pub kinds: Vec<PolicyKind>,
}

/// One effect of a policy, such as JWT authentication or compression, with its settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PolicyKind {
    /// Assigns an ID to each request.
    RequestId(RequestIdPolicy),
    /// Accepts only clients from these networks.
    IpAllow(Vec<IpNetwork>),
    /// Rejects clients from these networks.
    IpDeny(Vec<IpNetwork>),
    /// Allows cross-origin requests.
    Cors(Cors),
    /// Limits concurrent requests per node.
    MaxInFlight(usize),
    /// Limits concurrent requests with the named budget.
    InFlightOf(String),
    /// Limits the request rate with the named budget.
    RateLimit(String),
    /// Requires a valid JWT.
    Jwt(Jwt),
    /// Requires an API key.
    ApiKey(ApiKey),
    /// Requires a user name and password.
    BasicAuth(BasicAuth),
    /// Requires a login at an OpenID Connect provider.
    Oidc(Box<Oidc>),
    /// Requires approval from an authorization service.
    ForwardAuth(ForwardAuth),
    /// Requires that one of the named policies accepts the request. Each of them consists of a single access
    /// check.
    AnyOf(Vec<String>),
    /// Overrides the maximum size of a request body.
    BodyLimit(u64),
    /// Buffers request bodies of unknown length, so that they are sent with `Content-Length`.
    Buffer(Buffer),
    /// Rewrites the path with a regular expression.
    ReplacePath(ReplacePath),
    /// Removes this prefix from the path, if present. The prefix has no trailing `/`.
    StripPrefix(String),
    /// Adds this prefix to the path. The prefix has no trailing `/`.
    AddPrefix(String),
    /// Edits the request headers.
    RequestHeaders(HeaderEdit),
    /// Caches responses.
    Cache(Cache),
    /// Edits the response headers.
    ResponseHeaders(HeaderEdit),
    /// Compresses responses.
    Compress(Compress),
    /// Translates gRPC-Web requests to gRPC.
    GrpcWeb,
    /// Redirects plain HTTP requests to HTTPS.
    HttpsOnly,
    /// Serves custom error pages to browsers.
    ErrorPages(Vec<ErrorPage>),
    /// Replaces error responses with pages from another service.
    ErrorService(ErrorService),
    /// Requires approval from a gRPC authorization service.
    ExtAuthz(ExtAuthz),
    /// Lets a gRPC service change requests and responses.
    ExtProc(ExtProc),
}

/// A custom page for error responses that the gateway generates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorPage {
    /// The status codes for which the page is served.
    pub codes: RangeInclusive<u16>,
    /// The template file, which may use `{{status}}`, `{{title}}`, `{{detail}}` and `{{request_id}}`.
    pub file: PathBuf,
    /// The media type of the page.
    pub content_type: HeaderValue,
}

/// Which clients may supply their own request ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TrustId {
    /// Accepts an ID from any client.
    #[default]
    Anyone,
    /// Accepts an ID only from trusted proxies.
    Proxies,
    /// Always generates a new ID.
    Nobody,
}

const REQUEST_ID_TRUST_NAMES: [(&str, TrustId); 3] =
    [("anyone", TrustId::Anyone), ("proxies", TrustId::Proxies), ("nobody", TrustId::Nobody)];

impl PolicyKind {
    /// Returns the configuration key of this policy kind.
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
            Self::Oidc(_) => "oidc",
            Self::ForwardAuth(_) => "forward_auth",
            Self::AnyOf(_) => "any_of",
            Self::BodyLimit(_) => "body_limit",
            Self::Buffer(_) => "buffer",
            Self::ReplacePath(_) => "replace_path",
            Self::StripPrefix(_) => "strip_prefix",
            Self::AddPrefix(_) => "add_prefix",
            Self::RequestHeaders(_) => "request_headers",
            Self::Cache(_) => "cache",
            Self::ResponseHeaders(_) => "response_headers",
            Self::Compress(_) => "compress",
            Self::GrpcWeb => "grpc_web",
            Self::HttpsOnly => "https_only",
            Self::ErrorPages(_) => "error_pages",
            Self::ErrorService(_) => "error_service",
            Self::ExtAuthz(_) => "ext_authz",
            Self::ExtProc(_) => "ext_proc",
        }
    }

    /// Returns the service to which this policy sends each request's headers, for a decision or for changes.
    #[must_use]
    pub fn consulted_service(&self) -> Option<&String> {
        match self {
            Self::ForwardAuth(ForwardAuth { service, .. })
            | Self::ExtAuthz(ExtAuthz { service, .. })
            | Self::ExtProc(ExtProc { service, .. }) => Some(service),
            _ => None,
        }
    }

    /// Returns whether this policy lets requests pass while its service fails.
    #[must_use]
    pub fn fails_open(&self) -> bool {
        matches!(
            self,
            Self::ExtAuthz(ExtAuthz { fail_open: true, .. }) | Self::ExtProc(ExtProc { fail_open: true, .. })
        )
    }

    /// Returns the locations in a request from which this policy reads a credential.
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

    /// Yields the alternatives of an `any_of` policy, each as a policy name and its access check. For any
    /// other policy, yields just `(name, self)`.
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

    /// Returns the identity header of a `forward_auth` or `ext_authz` policy that most likely names the user. Such services also send
    /// groups, which several users share, and tokens, which change.
    #[doc(hidden)]
    #[must_use]
    pub fn service_user_header(&self) -> Option<&HeaderName> {
        const PREFERRED_ENDINGS: [&str; 7] =
            ["uid", "user-id", "sub", "subject", "user", "username", "email"];
        const UNSUITABLE_WORDS: [&str; 5] = ["token", "jwt", "group", "role", "scope"];
        let is_suitable =
            |name: &&HeaderName| !UNSUITABLE_WORDS.iter().any(|word| name.as_str().contains(word));
        let rank = |name: &&HeaderName| {
            PREFERRED_ENDINGS.iter().take_while(|ending| !name.as_str().ends_with(**ending)).count()
        };
        let is_service = matches!(self, Self::ForwardAuth(_) | Self::ExtAuthz(_));
        self.identity_headers().into_iter().filter(|name| is_service && is_suitable(name)).min_by_key(rank)
    }

    /// Returns the headers that pass the client's identity to a service, except authorization and cookie
    /// headers, which clients may send themselves.
    #[must_use]
    pub fn identity_headers(&self) -> Vec<&HeaderName> {
        match self {
            Self::Jwt(jwt) => {
                let of_consumer =
                    jwt.consumer.as_deref().into_iter().flat_map(|(_, access)| access.headers());
                jwt.forward_claims.iter().map(|(_, field)| field).chain(of_consumer).collect()
            }
            Self::ApiKey(api_key) if api_key.consumers => {
                let metadata = api_key.forward_metadata.iter().map(|(_, field)| field);
                metadata.chain([&api_key.forward_name, &api_key.forward_plan]).collect()
            }
            Self::ApiKey(api_key) => vec![&api_key.forward_name],
            Self::BasicAuth(basic_auth) => vec![&basic_auth.forward_user],
            Self::Oidc(oidc) => {
                let tokens = oidc.token_headers().filter(|field| **field != header::AUTHORIZATION);
                oidc.forward_claims.iter().map(|(_, field)| field).chain(tokens).collect()
            }
            Self::ForwardAuth(ForwardAuth { response_headers: headers, .. })
            | Self::ExtAuthz(ExtAuthz { identity_headers: headers, .. }) => {
                let shared = [header::AUTHORIZATION, header::COOKIE, header::SET_COOKIE];
                headers.iter().filter(|field| !shared.contains(field)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the settings for consumers, if this policy accepts the consumers that the cluster stores.
    #[must_use]
    pub fn consumer_access(&self) -> Option<ConsumerAccess> {
        match self {
            Self::ApiKey(api_key) => api_key.consumer_access(),
            Self::Jwt(jwt) => jwt.consumer.as_deref().map(|(_, access)| access.clone()),
            _ => None,
        }
    }
}

// === parsing and validation ===

pub(crate) fn parse_policies(
    top: &Section<'_>,
    services: &BTreeMap<String, Service>,
    budgets: &BTreeMap<String, Budget>,
) -> BTreeMap<String, Policy> {
    let named = top.get("policies").and_then(Field::named_entries).unwrap_or_default();
    named
        .into_iter()
        .map(|(name, field)| (name.to_owned(), parse_policy(&field, services, budgets).unwrap_or_default()))
        .collect_btree()
}

fn parse_policy(
    field: &Field<'_>,
    services: &BTreeMap<String, Service>,
    budgets: &BTreeMap<String, Budget>,
) -> Option<Policy> {
    let before = field.report.len();
    let section = field.section(PolicyKeys::keys())?;
    // Warn if an access check such as `ip_allow` is null, which disables the check and may result from
    // deleting the last list entry. Null is not an error, because YAML generators emit it for omitted keys.
    let guards = ["ip_allow", "jwt", "api_key", "basic_auth", "oidc", "forward_auth", "ext_authz", "any_of"];
    for guard in guards.into_iter().filter_map(|key| field.child(key)).filter(Field::is_null) {
        guard.warning("without a value it lets everybody in", Some("give it one, or remove the key".into()));
    }
    let restrictions = [
        ("jwt", "issuer"),
        ("jwt", "audience"),
        ("jwt", "require"),
        ("oidc", "require"),
        ("oidc", "email_domains"),
    ];
    for restriction in restrictions
        .into_iter()
        .filter_map(|(guard, key)| field.child(guard)?.child(key))
        .filter(Field::is_null)
    {
        restriction
            .warning("without a value it restricts nothing", Some("give it one, or remove the key".into()));
    }
    let keys = PolicyKeys::read(&section)?;
    let inside = |key, name| section.get(key).and_then(|field| field.child(name));
    if let (Some(PolicyKind::InFlightOf(name)), Some(field)) =
        (&keys.max_in_flight, inside("max_in_flight", "budget"))
    {
        check_budget_reference(&field, name.clone(), budgets, true);
    }
    if let (Some(of), Some(field)) = (&keys.rate_limit, inside("rate_limit", "budget")) {
        check_budget_reference(&field, of.budget.clone(), budgets, false);
    }
    if let (Some(auth), Some(field)) = (&keys.forward_auth, inside("forward_auth", "service")) {
        check_service_reference(&field, auth.service.clone(), services);
    }
    if let (Some(pages), Some(field)) = (&keys.error_service, inside("error_service", "service")) {
        check_service_reference(&field, pages.service.clone(), services);
    }
    if let (Some(pages), Some(field)) = (&keys.error_service, inside("error_service", "statuses"))
        && pages.statuses.iter().any(|range| *range.start() < 400)
    {
        field.warning(
            "codes below 400 have no effect, because only errors are replaced",
            Some("remove them".into()),
        );
    }
    if let (Some(authz), Some(field)) = (&keys.ext_authz, inside("ext_authz", "body"))
        && authz.pack_as_bytes.is_none()
        && authz.body > Some(ExtAuthz::DUPLICATED_BODY_BYTES_MAX)
    {
        let suggestion =
            "set pack_as_bytes: true if the service reads `raw_body`, and false if it reads `body`";
        field
            .warning("a text of more than 1.5 MiB is sent only in the field `body`", Some(suggestion.into()));
    }
    if let (Some(authz), Some(field)) = (&keys.ext_authz, inside("ext_authz", "service")) {
        check_extension_service(&field, &authz.service, services);
    }
    if let (Some(processor), Some(field)) = (&keys.ext_proc, inside("ext_proc", "service")) {
        check_extension_service(&field, &processor.service, services);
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
        keys.oidc.map(Box::new).map(PolicyKind::Oidc),
        keys.forward_auth.map(PolicyKind::ForwardAuth),
        keys.ext_authz.map(PolicyKind::ExtAuthz),
        keys.any_of.map(PolicyKind::AnyOf),
        keys.body_limit.map(PolicyKind::BodyLimit),
        keys.buffer.map(PolicyKind::Buffer),
        keys.replace_path.map(PolicyKind::ReplacePath),
        keys.strip_prefix.map(PolicyKind::StripPrefix),
        keys.add_prefix.map(PolicyKind::AddPrefix),
        keys.request_headers.map(PolicyKind::RequestHeaders),
        keys.ext_proc.map(PolicyKind::ExtProc),
        keys.cache.map(PolicyKind::Cache),
        keys.response_headers.map(PolicyKind::ResponseHeaders),
        keys.compress.map(PolicyKind::Compress),
        keys.grpc_web.then_some(PolicyKind::GrpcWeb),
        keys.https_only.then_some(PolicyKind::HttpsOnly),
        Some(keys.error_pages).filter(|pages| !pages.is_empty()).map(PolicyKind::ErrorPages),
        keys.error_service.map(PolicyKind::ErrorService),
    ];
    let kinds: Vec<PolicyKind> = kinds.into_iter().flatten().collect();
    if kinds.is_empty() && field.report.len() == before {
        let is_null = |name: &&str| field.child(name).is_some_and(|value| value.is_null());
        let suggestion = match PolicyKeys::keys().iter().map(|key| key.name).find(is_null) {
            Some(name) => {
                format!("give `{name}` a value; `{{}}` selects the defaults of a kind that has settings")
            }
            None => "give it a kind, or remove it".into(),
        };
        field.problem("the policy does nothing", Some(suggestion));
    }
    Some(Policy { kinds })
}

fn parse_any_of_member(field: &Field<'_>) -> Option<String> {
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

fn parse_max_in_flight(field: &Field<'_>) -> Option<PolicyKind> {
    if let yaml::Value::Map(_) = field.node.value {
        return BudgetRef::of(field).map(|of| PolicyKind::InFlightOf(of.budget));
    }
    integer_range(1, IN_FLIGHT_MAX).read(field).map(PolicyKind::MaxInFlight)
}

fn max_in_flight_schema() -> Value {
    union_schema(integer_range(1, IN_FLIGHT_MAX).schema(), BudgetRef::schema())
}

// === error_pages ===

/// Parses error pages by status range. Sorts the narrowest range first, because tools may reorder the keys of
/// a mapping.
fn parse_error_pages(field: &Field<'_>) -> Option<Vec<ErrorPage>> {
    let mut pages = Vec::new();
    for (text, field) in field.string_keyed_entries("a mapping from status codes to pages")? {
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

/// Accepts only HTML file names. Otherwise a document's author could publish any file on a node, including
/// secrets.
fn parse_html_file_path(field: &Field<'_>) -> Option<PathBuf> {
    let file = FILE.read(field)?;
    if !file.to_str().is_some_and(|path| path.ends_with(".html") || path.ends_with(".htm")) {
        field.problem("this is not the name of an HTML file", Some("use one that ends with .html".into()));
        return None;
    }
    Some(file)
}

fn parse_media_type(field: &Field<'_>) -> Option<HeaderValue> {
    let text = field.text_as("a type such as text/html")?;
    let value = utf8_header_value(text).ok().filter(|_| text.contains('/'));
    if value.is_none() {
        field.problem(format!("`{}` is no media type", shown(text)), Some("write text/html".into()));
    }
    value
}

// === replace_path ===

fn parse_regex(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a regular expression")?;
    if let Err(error) = crate::rewrite_regex::compile(text) {
        let error = error.to_string();
        let reason = error.lines().last().unwrap_or_default().trim().trim_start_matches("error: ");
        field.problem(format!("`{}` is not a regular expression: {reason}", shown(text)), None);
        return None;
    }
    Some(text.to_owned())
}

/// Parses a replacement path, and rejects characters that are invalid in a path.
fn parse_path_replacement(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a path such as /new/$1")?;
    if let Some(c) = text.chars().find(|c| !c.is_ascii_graphic() || "?#\"<>\\^`|".contains(*c)) {
        let c = shown(&c.to_string());
        field.problem(format!("`{}` has the character `{c}`, which no path has", shown(text)), None);
        return None;
    }
    Some(text.to_owned())
}

fn parse_query_replacement(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a query such as id=$1")?;
    if let Some(c) = text.chars().find(|c| !c.is_ascii_graphic() || "#\"<>".contains(*c)) {
        let problem = format!("`{}` cannot be in a query", shown(&c.to_string()));
        field.problem(problem, Some("percent-encode it".into()));
        return None;
    }
    Some(text.to_owned())
}

// === request_headers, response_headers ===

fn validate_header_edit(edit: HeaderEdit, section: &Section<'_>) -> Option<HeaderEdit> {
    if edit == HeaderEdit::default() && section.has_no_problems() {
        section.field.problem("it changes nothing", Some("add set, add or remove".into()));
    }
    Some(edit)
}

/// Parses header substitutions, such as `{ Destination: { regex: …, with: … } }`.
fn parse_header_replacements(field: &Field<'_>) -> Option<Vec<(HeaderName, ReplaceValue)>> {
    let fields = field.string_keyed_entries("a mapping from header fields to replacements")?;
    let read = |(name, field): (&str, Field<'_>)| {
        Some((parse_editable_header_name(&field, name, &[])?, ReplaceValue::of(&field)?))
    };
    Some(fields.into_iter().filter_map(read).collect())
}

fn replacements_schema() -> Value {
    json!({ "type": "object", "additionalProperties": ReplaceValue::schema() })
}

fn parse_header_value_replacement(field: &Field<'_>) -> Option<String> {
    let text = field.possibly_empty_text("a part of a header field's value")?;
    if utf8_header_value(text).is_err() {
        field.problem("cannot be in the value of a header field", None);
    }
    Some(text.to_owned())
}

/// Validates `response_headers`, which unlike `request_headers` may not set `Host`.
fn validate_response_header_edit(edit: HeaderEdit, section: &Section<'_>) -> Option<HeaderEdit> {
    if let Some(field) = section.get("set").and_then(|field| field.child("host")) {
        parse_editable_header_name(&field, "host", &[]);
    }
    validate_header_edit(edit, section)
}

#[cfg(test)]
#[path = "../tests/check_policies.rs"]
mod tests;
