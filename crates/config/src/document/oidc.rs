//! The `oidc` policy, which logs browsers in at an OpenID Connect provider.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use http::{HeaderName, header};

use super::{
    super::{
        address::parse_host_name,
        field::{Field, Section},
        kind::{
            BOOLEAN, DAY, DurationRange, FILE, FnParser, List, ValueParser, duration_range, fn_parser, list,
            ok_or_report, scalar_schema, string_map_schema, text_schema,
        },
        problem::shown,
        table::{open, secret, section},
    },
    auth::{IDENTITY_HEADER_NAME, Secret, read_sensitive_text},
    jwt::{
        CLOCK_SKEW_MAX, HttpUrl, parse_forward_claims, parse_http_url, parse_required_claims,
        required_claims_schema,
    },
    resource_metadata::SCOPE,
    values::PATH,
};

section! {
    /// Settings for single sign-on with OpenID Connect.
    pub struct Oidc => OidcSpec {
        /// The provider's issuer URL, exactly as its discovery document states it.
        issuer: OidcUrl as Option<String> = open(ISSUER).required(ISSUER_HINT),
        /// The URL of the provider's discovery document, if that is not below `issuer`.
        discovery_url: Option<OidcUrl> as Option<String> = open(URL),
        /// The ids of the Entra ID tenants whose users may log in. An issuer for several tenants requires this list.
        tenants: Vec<String> = open(TENANTS).or_empty(),
        /// The id under which the gateway is registered at the provider.
        client_id: String = open(TEXT).required(CLIENT_ID_HINT),
        /// The client's secret. A public client has none.
        client_secret: Option<Secret> as Option<String> = secret(fn_parser(|field| read_sensitive_text(field, "a secret").map(Secret), scalar_schema)),
        /// The audiences that an ID token may have in addition to `client_id`.
        trusted_audiences: Vec<String> = open(list("audiences", TEXT)).or_empty(),
        /// The scopes to request in addition to `openid`.
        scopes: Vec<String> = open(SCOPES).or("[email, profile]"),
        /// The path of the redirect URI that is registered at the provider.
        callback_path: String = open(PATH).or("/oauth2/callback"),
        /// The path that ends the session.
        logout_path: String = open(PATH).or("/oauth2/logout"),
        /// The page that the browser opens after a logout. It must be registered at the provider.
        after_logout: Option<OidcUrl> as Option<String> = open(URL),
        /// Required claims and their accepted values. A claim that is a list must contain one of the values.
        require: Vec<(String, Vec<String>)> = open(fn_parser(parse_required_claims, required_claims_schema)).or_empty(),
        /// The domains of which a user's email address must have one.
        email_domains: Vec<String> = open(list("domains", DOMAIN)).or_empty(),
        /// The header that passes the provider's access token to the service.
        forward_access_token: Option<HeaderName> as Option<String> = open(TOKEN_HEADER),
        /// The header that passes the ID token to the service.
        forward_id_token: Option<HeaderName> as Option<String> = open(TOKEN_HEADER),
        /// A domain that shares one session with all its subdomains. By default, each host has its own session.
        cookie_domain: Option<String> = open(DOMAIN),
        /// Maps claims to the headers that pass them to the service.
        forward_claims: Vec<(String, HeaderName)> = open(fn_parser(parse_forward_claims, string_map_schema)).or_empty(),
        /// Accepts an email address or a phone number that the provider marks as unverified.
        trust_unverified_email: bool = open(BOOLEAN).or("false"),
        /// Additional parameters of the authorization request, such as `access_type: offline` for Google.
        login_parameters: Vec<(String, String)> = open(LOGIN_PARAMETERS).or_empty(),
        /// The time after a login at which the session ends, even if it could be refreshed.
        session_lifetime: Duration = open(SESSION_LIFETIME).or("24h"),
        /// Tolerance for the difference between the clocks of the provider and the gateway.
        clock_skew: Duration = open(CLOCK_SKEW).or("60s"),
        /// A PEM file of CAs that verify the provider's certificate; by default the system's.
        ca_file: Option<PathBuf> = open(FILE),
        /// Allows a provider or a site without HTTPS on other hosts than loopback. Use it only for tests.
        allow_http: bool = open(BOOLEAN).or("false"),
    }
}

pub(crate) const ISSUER_HINT: &str = "add issuer: https://login.example.com";
pub(crate) const CLIENT_ID_HINT: &str = "register a client at the provider, and add its id as client_id";
pub(crate) const TEXT: FnParser<String> =
    fn_parser(|field| field.scalar_as("text").map(str::to_owned), scalar_schema);
pub(crate) const URL: FnParser<OidcUrl> = fn_parser(parse_url, text_schema);
pub(crate) const ISSUER: FnParser<OidcUrl> = fn_parser(parse_issuer, text_schema);
pub(crate) const TENANTS: List<FnParser<String>> = list("tenant ids", fn_parser(parse_tenant, text_schema));
const DOMAIN: FnParser<String> = fn_parser(parse_domain, text_schema);
const TOKEN_HEADER: FnParser<HeaderName> = fn_parser(parse_token_header, text_schema);
pub(crate) const SCOPES: List<FnParser<String>> = list("scopes", SCOPE);
pub(crate) const LOGIN_PARAMETERS: FnParser<Vec<(String, String)>> =
    fn_parser(parse_login_parameters, string_map_schema);
pub(crate) const SESSION_LIFETIME: DurationRange =
    duration_range(Duration::from_secs(60), DAY.saturating_mul(30));
pub(crate) const CLOCK_SKEW: DurationRange = duration_range(Duration::ZERO, CLOCK_SKEW_MAX);

/// Parameters that the gateway sets itself, or that would oblige it to validate the response differently.
const RESERVED_PARAMETERS: [&str; 14] = [
    "acr_values",
    "claims",
    "client_id",
    "code_challenge",
    "code_challenge_method",
    "max_age",
    "nonce",
    "redirect_uri",
    "request",
    "request_uri",
    "response_mode",
    "response_type",
    "scope",
    "state",
];

/// An HTTP or HTTPS URL that retains its spelling, because OpenID Connect compares URLs as strings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OidcUrl {
    /// The URL as it was written.
    pub text: String,
    /// The components of the URL.
    pub parts: HttpUrl,
}

impl OidcUrl {
    /// Returns `None` if `text` is not an HTTP or HTTPS URL, or has user information or a fragment.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        parse_http_url(text).ok().map(|parts| Self { text: text.to_owned(), parts })
    }

    /// Returns whether requests to this URL are encrypted or stay on one machine.
    #[must_use]
    pub fn is_confidential(&self) -> bool {
        let host = self.parts.address.rsplit_once(':').map_or("", |(host, _)| host);
        self.parts.is_secure
            || host.rsplit('.').next() == Some("localhost")
            || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }
}

impl Oidc {
    /// Returns the headers in which services receive the provider's tokens.
    pub fn token_headers(&self) -> impl Iterator<Item = &HeaderName> {
        self.forward_access_token.iter().chain(&self.forward_id_token)
    }
}

pub(super) fn validate_oidc_policy(policy: Oidc, section: &Section<'_>) -> Option<Oidc> {
    if !policy.allow_http {
        require_confidential_url(section, "issuer", &policy.issuer);
        policy.discovery_url.iter().for_each(|url| require_confidential_url(section, "discovery_url", url));
    }
    let headers = || policy.token_headers().chain(policy.forward_claims.iter().map(|(_, name)| name));
    if let Some(name) =
        policy.token_headers().find(|name| headers().filter(|other| other == name).count() > 1)
    {
        let suggestion = "give each token and each claim a header of its own";
        section.field.problem(format!("two values are forwarded as `{name}`"), Some(suggestion.into()));
    }
    if policy.callback_path == policy.logout_path {
        section
            .field
            .problem("`callback_path` and `logout_path` are the same", Some("change one of them".into()));
    }
    Some(policy)
}

pub(crate) fn require_confidential_url(section: &Section<'_>, key: &str, url: &OidcUrl) {
    if let Some(field) = section.get(key).filter(|_| !url.is_confidential()) {
        let suggestion = "use https://, or add allow_http: true for a test";
        field.problem("credentials would cross the network unencrypted", Some(suggestion.into()));
    }
}

fn parse_url(field: &Field<'_>) -> Option<OidcUrl> {
    let text = field.scalar_as("a URL")?;
    ok_or_report(field, parse_http_url(text)).map(|parts| OidcUrl { text: text.to_owned(), parts })
}

fn parse_issuer(field: &Field<'_>) -> Option<OidcUrl> {
    let url = parse_url(field)?;
    if url.text.contains('?') || url.text.ends_with("/.well-known/openid-configuration") {
        let suggestion = "copy the value of `issuer` from the provider's discovery document, and write its URL as `discovery_url`";
        field.problem(
            "an issuer has neither a query nor the path of the discovery document",
            Some(suggestion.into()),
        );
        return None;
    }
    Some(url)
}

/// Accepts only a GUID, because tokens never name a tenant by its domain.
fn parse_tenant(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a tenant id")?;
    let is_guid = text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && text.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    if !is_guid {
        let suggestion = "copy the directory (tenant) ID, such as aaaabbbb-0000-cccc-1111-dddd2222eeee";
        field.problem(format!("`{}` is not a tenant id", shown(text)), Some(suggestion.into()));
    }
    is_guid.then(|| text.to_ascii_lowercase())
}

/// Ignores a leading dot or `@`, with which other proxies write a cookie's or an address's domain.
fn parse_domain(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a domain such as example.com")?;
    let domain = parse_host_name(text.trim_start_matches(['.', '@'])).ok();
    let domain = domain.filter(|domain| domain.contains('.') && domain.parse::<IpAddr>().is_err());
    if domain.is_none() {
        let suggestion = "write a name such as example.com, without a wildcard or a port";
        field.problem(format!("`{}` is not a domain", shown(text)), Some(suggestion.into()));
    }
    domain
}

fn parse_token_header(field: &Field<'_>) -> Option<HeaderName> {
    if field.text_as("the name of a header field")?.eq_ignore_ascii_case(header::AUTHORIZATION.as_str()) {
        return Some(header::AUTHORIZATION);
    }
    IDENTITY_HEADER_NAME.read(field)
}

fn parse_login_parameters(field: &Field<'_>) -> Option<Vec<(String, String)>> {
    let read = |(name, field): (&str, Field<'_>)| {
        if RESERVED_PARAMETERS.contains(&name) {
            field.problem(format!("the parameter `{name}` is reserved"), Some("remove it".into()));
        }
        Some((name.to_owned(), field.text_as("the value of a parameter")?.to_owned()))
    };
    Some(
        field
            .string_keyed_entries("a mapping from parameters to values")?
            .into_iter()
            .filter_map(read)
            .collect(),
    )
}
