//! The `oidc` policy, which logs browsers in at an OpenID Connect provider.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use http::HeaderName;

use super::{
    super::{
        field::{Field, Section},
        kind::{
            BOOLEAN, DAY, DurationRange, FILE, FnParser, List, duration_range, fn_parser, list, ok_or_report,
            scalar_schema, string_map_schema, text_schema,
        },
        problem::shown,
        table::{open, secret, section},
    },
    auth::{Secret, read_sensitive_text},
    jwt::{
        CLOCK_SKEW_MAX, HttpUrl, parse_forward_claims, parse_http_url, parse_required_claims,
        required_claims_schema,
    },
    values::PATH,
};

section! {
    /// Settings for single sign-on with OpenID Connect.
    pub struct Oidc => OidcSpec {
        /// The provider's issuer URL, exactly as its discovery document states it.
        issuer: OidcUrl as Option<String> = open(ISSUER).required(ISSUER_HINT),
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
pub(crate) const SCOPES: List<FnParser<String>> = list("scopes", fn_parser(parse_scope, text_schema));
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

pub(super) fn validate_oidc_policy(policy: Oidc, section: &Section<'_>) -> Option<Oidc> {
    if !policy.allow_http {
        require_confidential_url(section, "issuer", &policy.issuer);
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
        let suggestion = "copy the value of `issuer` from the provider's discovery document";
        field.problem(
            "an issuer has neither a query nor the path of the discovery document",
            Some(suggestion.into()),
        );
        return None;
    }
    Some(url)
}

/// Accepts the characters of RFC 6749, section 3.3.
fn parse_scope(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a scope such as email")?;
    if !text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"\\".contains(&byte)) {
        field.problem(format!("`{}` is not one scope", shown(text)), Some("write [email, groups]".into()));
        return None;
    }
    Some(text.to_owned())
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
