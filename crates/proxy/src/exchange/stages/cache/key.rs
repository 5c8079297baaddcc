//! Derives the cache key of a request.

use std::sync::Arc;

use gogate_http::head::{
    headers::{self, X_FORWARDED_HOST, X_FORWARDED_PREFIX, without_port},
    origin::client_authority,
};
use http::header;

use crate::{
    cache::{
        digest::Digest,
        request::{CacheKey, Credentials, Partition, normalize_escapes, url_key},
    },
    exchange::state::Exchange,
    policy::CachePolicy,
    upstream::{LocalUpstream, sticky},
};

pub(super) fn cache_key(exchange: &Exchange<'_>, policy: &CachePolicy, upstream: &LocalUpstream) -> CacheKey {
    let Exchange { client, parts, request, context, .. } = exchange;
    // The URL is the client's, because purges and writes name public URLs.
    let public_query = policy.query.public_query(parts.uri.query());
    let mut url = url_with_query(exchange, public_query.as_deref());
    let spelling = normalize_escapes(&mut url);
    let queries = [&parts.uri, &request.uri].map(|target| policy.query.significant_query(target.query()));
    let has_other_query = queries.iter().any(|query| *query != public_query);
    // One URL can be redirected to several targets, because routes also match headers and cookies.
    let redirect = exchange.protection.filter(|protection| protection.was_redirected());
    let redirect_path = redirect.map(|protection| protection.target.path());
    let other_path = (policy.has_variable_path || redirect.is_some()).then(|| request.uri.path());
    let has_certificate = client.peer.tls.as_ref().is_some_and(|tls| tls.certificate.is_some());
    CacheKey {
        url,
        partition: Partition {
            route: Arc::clone(&request.route.written_name),
            service: Arc::clone(&upstream.plan.name),
            policies: policy.fingerprint ^ context.share_edits.as_ref().map_or(0, |edits| edits.fingerprint),
            is_https: is_https(exchange),
            is_proxied: is_proxied(exchange),
            has_origin: parts.headers.contains_key(header::ORIGIN),
            spelling,
            queries: (has_other_query || other_path.is_some()).then(|| {
                Digest::of(queries.iter().map(|query| query.as_deref()).chain([other_path, redirect_path]))
            }),
        },
        credentials: Credentials::of_request(
            &parts.headers,
            policy.authenticates || has_certificate,
            |name, value| {
                sticky::is_sticky_cookie(name, value, &upstream.plan, exchange.view.table.upstreams.iter())
            },
        ),
    }
}

/// Returns the URL without a port that the client requested from a trusted proxy, or `None` if that is the key's URL.
pub(super) fn public_url(exchange: &Exchange<'_>, key: &CacheKey) -> Option<Box<str>> {
    let presented = exchange.request.presented_headers.as_deref().filter(|_| key.partition.is_proxied)?;
    // Only the forwarded headers have the host of a `Forwarded` header.
    let host = presented.get(X_FORWARDED_HOST).or_else(|| exchange.parts.headers.get(X_FORWARDED_HOST))?;
    let prefix = presented.get(X_FORWARDED_PREFIX).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let authority = client_authority(host.as_bytes());
    // Each proxy of a chain appends the prefix that it has stripped.
    let prefix: String = prefix.split(',').map(|own| own.trim().trim_end_matches('/')).collect();
    let mut url = [without_port(&authority), &prefix, &key.url[key.url.find('/')?..]].concat();
    normalize_escapes(&mut url);
    (url != key.url).then(|| url.into())
}

/// Returns the host and the path that the client requested, followed by `query`.
pub(super) fn url_with_query(exchange: &Exchange<'_>, query: Option<&str>) -> String {
    let host = exchange.request.host.as_ref().and_then(|host| host.to_str().ok()).unwrap_or_default();
    url_key(is_https(exchange), host, exchange.parts.uri.path(), query)
}

fn is_proxied(exchange: &Exchange<'_>) -> bool {
    exchange.view.table.is_trusted_proxy(exchange.client.address)
}

fn is_https(exchange: &Exchange<'_>) -> bool {
    if is_proxied(exchange) {
        headers::is_https(&exchange.parts.headers)
    } else {
        exchange.client.peer.tls.is_some()
    }
}
