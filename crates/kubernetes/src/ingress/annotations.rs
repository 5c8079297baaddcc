//! Classifies annotations by how well they are supported, and parses the syntax that their values share.

pub(super) const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";

/// An unknown annotation is assumed to restrict access if its name contains one of these words.
const ACCESS_WORDS: &[&str] = &[
    "access",
    "acl",
    "allow",
    "auth",
    "black",
    "block",
    "cidr",
    "client",
    "deny",
    "geo",
    "jwt",
    "limit",
    "login",
    "middleware",
    "mtls",
    "oidc",
    "owasp",
    "plugin",
    "polic",
    "protect",
    "restrict",
    "satisfy",
    "secret",
    "security",
    "snippet",
    "source",
    "verify",
    "waf",
    "white",
];

/// The words that unambiguously mark an access restriction in the annotations of other Ingress controllers.
const FOREIGN_ACCESS_WORDS: &[&str] = &[
    "allow-list",
    "allowlist",
    "auth",
    "deny",
    "inbound-cidrs",
    "jwt",
    "middlewares",
    "plugins",
    "snippet",
    "source-range",
    "whitelist",
];

const FOREIGN_DOMAINS: &[&str] =
    &["ingress.kubernetes.io", "nginx.org", "nginx.com", "haproxy.org", "konghq.com"];

pub(super) const SNIPPET_ADVICE: &str = "gogate cannot run nginx configuration, which may restrict access; replace the snippet with other annotations or `gogate.dev/policies`";

/// The block of nginx's configuration into which ingress-nginx inserts a snippet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SnippetContext {
    Server,
    Location,
    /// The location that calls the service of `auth-url`.
    Auth,
}

pub(super) enum Support {
    /// The annotation is translated if all of its directives are supported.
    Snippet(SnippetContext),
    /// The annotation is translated, or needs no translation.
    Accepted,
    /// The annotation is translated, and restricts access.
    Protection,
    /// The annotation is harmless to ignore. The text describes what happens instead.
    Ignored(&'static str),
    /// The annotation may restrict access, and is not translated. The text advises the owner.
    Unsupported(&'static str),
}

pub(super) fn classify(key: &str, value: &str) -> Support {
    if let Some(name) = key.strip_prefix(NGINX_PREFIX) {
        return classify_nginx(name, value);
    }
    match key.split_once('/') {
        Some(("gogate.dev", "policies")) => Support::Protection,
        Some(("gogate.dev", _)) => {
            Support::Unsupported("the name is unknown; correct it to `gogate.dev/policies`, or remove it")
        }
        Some((domain, name))
            if FOREIGN_DOMAINS.iter().any(|known| domain.ends_with(known))
                && contains_any(name, FOREIGN_ACCESS_WORDS) =>
        {
            Support::Unsupported(
                "it belongs to another controller and may restrict access; remove it, or replace it with `gogate.dev/policies`",
            )
        }
        _ => Support::Accepted,
    }
}

fn classify_nginx(name: &str, value: &str) -> Support {
    use Support::{Accepted, Ignored, Protection, Unsupported};
    match name {
        "allowlist-source-range" | "whitelist-source-range" | "denylist-source-range" => Protection,
        "auth-type" | "auth-secret" | "auth-url" | "auth-signin" | "limit-rps" | "limit-rpm" => Protection,
        "auth-tls-secret" | "auth-tls-verify-client" | "auth-tls-match-cn" => Protection,

        "auth-realm" | "auth-secret-type" | "satisfy" | "limit-burst-multiplier" => Accepted,
        "auth-method" | "auth-response-headers" | "auth-signin-redirect-param" => Accepted,
        "rewrite-target" | "use-regex" | "x-forwarded-prefix" | "app-root" | "server-alias" => Accepted,
        "ssl-redirect" | "force-ssl-redirect" | "from-to-www-redirect" | "ssl-passthrough" => Accepted,
        "permanent-redirect" | "permanent-redirect-code" => Accepted,
        "temporal-redirect" | "temporal-redirect-code" => Accepted,
        "backend-protocol" | "proxy-body-size" | "upstream-vhost" | "custom-headers" => Accepted,
        "proxy-request-buffering" if matches!(value, "on" | "off") => Accepted,
        "proxy-ssl-secret" | "proxy-ssl-verify" | "proxy-ssl-name" | "proxy-ssl-server-name" => Accepted,
        "proxy-connect-timeout" | "proxy-read-timeout" | "proxy-send-timeout" => Accepted,
        "load-balance" | "upstream-hash-by" | "affinity" | "affinity-mode" => Accepted,
        "session-cookie-name" | "session-cookie-max-age" | "session-cookie-expires" => Accepted,
        "session-cookie-samesite" | "session-cookie-secure" => Accepted,
        "canary" | "canary-weight" | "canary-weight-total" | "canary-by-cookie" => Accepted,
        "canary-by-header" | "canary-by-header-value" | "canary-by-header-pattern" => Accepted,
        "custom-http-errors" | "default-backend" | "proxy-next-upstream" | "proxy-next-upstream-tries" => {
            Accepted
        }
        "enable-cors" | "cors-allow-origin" | "cors-allow-methods" | "cors-allow-headers" => Accepted,
        "cors-allow-credentials" | "cors-expose-headers" | "cors-max-age" => Accepted,

        // These values request what the gateway does anyway.
        _ if value.is_empty() => Accepted,
        "proxy-buffering" if value == "off" => Accepted,
        "proxy-http-version" if value == "1.1" => Accepted,
        "session-cookie-path" if value == "/" => Accepted,
        "limit-connections" if value == "0" => Accepted,
        "enable-global-auth"
        | "enable-modsecurity"
        | "enable-owasp-core-rules"
        | "auth-tls-pass-certificate-to-upstream"
        | "service-upstream"
            if parse_bool(value) == Some(false) =>
        {
            Accepted
        }

        "server-snippet" => Support::Snippet(SnippetContext::Server),
        "configuration-snippet" => Support::Snippet(SnippetContext::Location),
        "auth-snippet" => Support::Snippet(SnippetContext::Auth),
        _ if name.ends_with("-snippet") => Unsupported(SNIPPET_ADVICE),
        "enable-modsecurity" | "enable-owasp-core-rules" => Unsupported(
            "gogate has no web application firewall; run one separately, and remove the annotation",
        ),
        "enable-global-auth" => {
            Unsupported("the ConfigMap of ingress-nginx is not read; use `auth-url` instead")
        }
        "limit-connections" => Unsupported(
            "concurrent requests cannot be limited for each client; use `limit-rps`, or a `max_in_flight` policy in `gogate.dev/policies`",
        ),

        "auth-tls-verify-depth" | "proxy-ssl-verify-depth" => {
            Ignored("every valid chain to the CA is accepted")
        }
        "auth-tls-error-page" => Ignored("the handshake fails for a client without a valid certificate"),
        "auth-tls-pass-certificate-to-upstream" => {
            Ignored("the backend receives only the hash and the subject, in X-Forwarded-Client-Cert")
        }
        "auth-cache-key" | "auth-cache-duration" => {
            Ignored("every request is sent to the authentication service")
        }
        "auth-request-redirect" => Ignored("X-Auth-Request-Redirect contains the URI of the request"),
        "auth-always-set-cookie" => Ignored("the cookies of the authentication service are always passed on"),
        _ if name.starts_with("auth-keepalive") => Ignored("connections are always reused"),
        "limit-allowlist" | "limit-whitelist" => Ignored("the rate limit applies to all clients"),
        "limit-rate" | "limit-rate-after" => Ignored("the bandwidth of responses is not limited"),
        "ssl-ciphers" | "ssl-prefer-server-ciphers" | "proxy-ssl-ciphers" | "proxy-ssl-protocols" => {
            Ignored("gogate uses TLS 1.2 and 1.3 with AEAD ciphers and forward secrecy")
        }
        "session-cookie-path" | "session-cookie-domain" => {
            Ignored("the cookie applies to all paths of the requested host")
        }
        "service-upstream" => Ignored("requests are sent directly to the endpoints"),
        "enable-access-log" => Ignored("the node file configures the access log"),
        _ if name.contains("buffer") => Ignored("gogate streams bodies and sizes its own buffers"),
        "proxy-next-upstream-timeout" => Ignored("all attempts together are limited by `proxy-read-timeout`"),
        // These are the names of nginx's directives, which people often mistake for annotations.
        _ if name.contains("client") && name.ends_with("size") => {
            Ignored("ingress-nginx ignores it too; use `proxy-body-size`")
        }
        _ if name.starts_with("client") && name.ends_with("timeout") => {
            Ignored("ingress-nginx ignores it too")
        }

        _ if contains_any(name, ACCESS_WORDS) => Unsupported(
            "it is not supported and may restrict access; check its spelling, or replace it with `gogate.dev/policies`",
        ),
        _ => Ignored("it is not supported"),
    }
}

fn contains_any(name: &str, words: &[&str]) -> bool {
    let name = name.to_ascii_lowercase();
    words.iter().any(|word| name.contains(word))
}

/// Accepts the same spellings as ingress-nginx.
pub(super) fn parse_bool(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Parses a number of at most 32 bits, so that the product of two annotations cannot overflow.
pub(super) fn parse_number(value: &str) -> Option<u64> {
    value.parse::<u32>().ok().map(u64::from)
}

pub(super) fn split_list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Replaces nginx's variables (`$name`, `${name}` and `$1`), and fails if `resolve` does not know a variable.
/// Other braces are percent-encoded, so that the gateway does not interpret them as placeholders.
pub(super) fn expand_variables(
    text: &str,
    resolve: impl Fn(&str) -> Option<String>,
) -> Result<String, String> {
    let literal = |text: &str| text.replace('{', "%7B").replace('}', "%7D");
    let mut chunks = text.split('$');
    let mut expanded = literal(chunks.next().unwrap_or_default());
    for chunk in chunks {
        let (name, rest) = match chunk.strip_prefix('{').and_then(|chunk| chunk.split_once('}')) {
            Some(braced) => braced,
            None if chunk.starts_with(|c: char| c.is_ascii_digit()) => chunk.split_at(1),
            None => chunk.split_at(
                chunk.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(chunk.len()),
            ),
        };
        expanded += &resolve(name)
            .ok_or_else(|| format!("the variable `${name}` is not supported here; use a fixed value"))?;
        expanded += &literal(rest);
    }
    Ok(expanded)
}

pub(super) fn is_host_variable(name: &str) -> bool {
    matches!(name, "host" | "http_host" | "best_http_host" | "server_name")
}

/// Converts a URL with nginx's variables into the target of a redirect.
pub(super) fn redirect_target(url: &str) -> Result<String, String> {
    expand_variables(&url.replace("$is_args$args", "?$args"), |name| {
        let placeholder = match name {
            "scheme" | "pass_access_scheme" => "{scheme}",
            "request_uri" | "escaped_request_uri" => "{uri}",
            "uri" => "{path}",
            "args" | "query_string" => "{query}",
            _ if is_host_variable(name) => "{host}",
            _ => return None,
        };
        Some(placeholder.to_owned())
    })
}
