//! Translates the filters that change requests and responses.

use gogate_config::spec::{CorsSpec, HeaderEditSpec, Map, PolicySpec, RedirectSpec, ReplacePathSpec};

use crate::{
    part::values::normalize_path,
    resources::{
        gateway_api::Listener,
        routes::{Cors, Filter, Header, HeaderModifier, Mirror, PathModifier, Redirect},
    },
};

/// The gateway's limit for caching a preflight response. No browser caches a preflight response for longer.
const CORS_AGE_SECONDS_MAX: u32 = 24 * 3600;

/// Adds the effect of a filter to `policy`. `prefix` is the path prefix that the rule matches.
pub(super) fn extend_policy(policy: &mut PolicySpec, filter: &Filter, prefix: &str) -> Result<(), String> {
    match filter.r#type.as_str() {
        "RequestHeaderModifier" => edit_headers(&mut policy.request_headers, &filter.request_header_modifier),
        "ResponseHeaderModifier" => {
            edit_headers(&mut policy.response_headers, &filter.response_header_modifier);
        }
        "URLRewrite" => {
            if let Some(host) = &filter.url_rewrite.hostname {
                policy.request_headers.get_or_insert_default().set.insert("host".into(), host.clone());
            }
            policy.replace_path = rewrite_path(&filter.url_rewrite.path, prefix)?;
        }
        // Without an origin, the filter allows nothing, which is also what browsers assume without a policy.
        "CORS" if filter.cors.allow_origins.is_empty() => {}
        "CORS" => policy.cors = Some(translate_cors(&filter.cors)),
        other => return Err(format!("the filter {other} is not supported in this position")),
    }
    Ok(())
}

fn edit_headers(edit: &mut Option<HeaderEditSpec>, modifier: &HeaderModifier) {
    if *modifier == HeaderModifier::default() {
        return;
    }
    let extend = |map: &mut Map<String>, headers: &[Header]| {
        for Header { name, value } in headers {
            map.entry(name.to_ascii_lowercase()).or_insert_with(|| value.clone());
        }
    };
    let edit = edit.get_or_insert_default();
    extend(&mut edit.set, &modifier.set);
    extend(&mut edit.add, &modifier.add);
    edit.remove.extend_from_slice(&modifier.remove);
}

/// Normalises a path, and gives a non-empty path its leading slash.
fn absolute_path(path: &str) -> Result<String, String> {
    let path = normalize_path(path)?;
    Ok(if path.is_empty() || path.starts_with('/') { path } else { format!("/{path}") })
}

fn rewrite_path(modifier: &PathModifier, prefix: &str) -> Result<Option<ReplacePathSpec>, String> {
    let (regex, with) = match (&modifier.replace_full_path, &modifier.replace_prefix_match) {
        (Some(path), _) => ("^.*$".to_owned(), path.as_str()),
        (None, Some(replacement)) => {
            let prefix = regex::escape(&absolute_path(prefix.trim_end_matches('/'))?);
            let replacement = replacement.trim_end_matches('/');
            (if replacement.is_empty() { format!("^{prefix}/?") } else { format!("^{prefix}") }, replacement)
        }
        (None, None) => return Ok(None),
    };
    let with = if with.is_empty() { "/".into() } else { absolute_path(with)?.replace('$', "$$") };
    Ok(Some(ReplacePathSpec { regex: Some(regex), with: Some(with), ..ReplacePathSpec::default() }))
}

fn translate_cors(cors: &Cors) -> CorsSpec {
    // An empty list allows only the safelisted values in the Gateway API, but everything in the gateway document.
    let or_safelisted = |list: &[String], safelisted: &[&str]| {
        if list.is_empty() {
            safelisted.iter().map(|value| (*value).to_owned()).collect()
        } else if list.iter().any(|value| value == "*") {
            Vec::new()
        } else {
            list.to_vec()
        }
    };
    // Browsers leave the default port out of an origin.
    let origins = cors.allow_origins.iter().map(|origin| {
        origin
            .strip_suffix(if origin.starts_with("https:") { ":443" } else { ":80" })
            .unwrap_or(origin)
            .to_owned()
    });
    CorsSpec {
        allowed_origins: origins.collect(),
        allowed_methods: or_safelisted(&cors.allow_methods, &["GET", "HEAD", "POST"]),
        allowed_headers: or_safelisted(&cors.allow_headers, &["Accept"]),
        exposed_headers: cors.expose_headers.clone(),
        credentials: Some(cors.allow_credentials),
        max_age: cors.max_age.map(|seconds| format!("{}s", seconds.min(CORS_AGE_SECONDS_MAX))),
    }
}

pub(super) fn translate_redirect(
    redirect: &Redirect,
    listener: &Listener,
    prefix: &str,
) -> Result<RedirectSpec, String> {
    let scheme = redirect.scheme.clone().unwrap_or_else(|| listener.protocol.to_ascii_lowercase());
    let port = match (scheme.as_str(), redirect.port.or(redirect.scheme.is_none().then_some(listener.port))) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => String::new(),
        (_, Some(port)) => format!(":{port}"),
    };
    let mut strip_prefix = None;
    let target = match (&redirect.path.replace_full_path, &redirect.path.replace_prefix_match) {
        (Some(path), _) => format!("{}?{{query}}", absolute_path(path)?),
        (None, Some(replacement)) => {
            strip_prefix =
                Some(absolute_path(prefix.trim_end_matches('/'))?).filter(|prefix| !prefix.is_empty());
            format!("{}{{uri}}", absolute_path(replacement.trim_end_matches('/'))?)
        }
        (None, None) => "{uri}".to_owned(),
    };
    let host = redirect.hostname.as_deref().unwrap_or("{host}");
    Ok(RedirectSpec {
        to: Some(format!("{scheme}://{host}{port}{target}")),
        status: Some(redirect.status_code.unwrap_or(302)),
        strip_prefix,
    })
}

/// Returns the share of the requests to copy. A fraction is rounded up to a whole percentage.
pub(super) fn mirror_percent(mirror: &Mirror) -> Option<u64> {
    let fraction = mirror.fraction.as_ref();
    mirror.percent.or(fraction.map(|fraction| {
        (u64::from(fraction.numerator) * 100).div_ceil(fraction.denominator.unwrap_or(100).max(1).into())
    }))
}
