//! Recognizes the header directives that need no policy, and the changes of headers that nginx makes without a directive.

use gogate_config::spec::{HeaderEditSpec, Map, PolicySpec, ReplaceValueSpec};

use super::{conditions::location_path, scope::Scope};
use crate::{
    policies::{GATEWAY_HEADERS, MANAGED_HEADERS, Policy},
    syntax::Directive,
    values::{escape_regex, list_contains, percent_encode_path},
};

/// nginx variables whose values match those that gogate already sends in `Host` and the forwarding headers.
const FORWARDED_VARIABLES: &str = "$host $http_host $host:$server_port $remote_addr $proxy_add_x_forwarded_for $scheme $server_port \
                     $request_id $http_x_forwarded_for $http_x_forwarded_proto $http_x_real_ip $http_x_forwarded_host";

/// Returns whether gogate already sends the header `name` with this value, or manages the header itself.
pub(super) fn is_redundant_header(name: &str, value: &str) -> bool {
    is_header_variable(value, "$http_", name)
        || list_contains(MANAGED_HEADERS, name)
        || list_contains(GATEWAY_HEADERS, name) && list_contains(FORWARDED_VARIABLES, value)
}

/// Returns the `auth_request` that protects a location, if any.
pub(super) fn active_auth_request<'a>(scope: &Scope<'a>) -> Option<&'a Directive> {
    scope.last_directive_named("auth_request").filter(|request| request.argument(0) != "off")
}

/// Returns the `auth_request_set` through which the `proxy_set_header` directive `header` copies the header of the same
/// name from the authentication response.
pub(super) fn find_copied_header<'a>(scope: &Scope<'a>, header: &Directive) -> Option<&'a Directive> {
    active_auth_request(scope)?;
    let mut assignments = scope.directives_named("auth_request_set").into_iter();
    let assignment = assignments.rfind(|assignment| assignment.argument(0) == header.argument(1))?;
    is_header_variable(assignment.argument(1), "$upstream_http_", header.argument(0)).then_some(assignment)
}

/// Returns whether `variable` is the header `name` in nginx's spelling, as `$http_x_user` is for `X-User`.
fn is_header_variable(variable: &str, prefix: &str, name: &str) -> bool {
    variable.strip_prefix(prefix).is_some_and(|own| own.replace('_', "-").eq_ignore_ascii_case(name))
}

/// Translates `proxy_redirect default`, which turns a redirect to the target of `proxy_pass` into one to the location. That target
/// consists of `origin` and `uri`.
pub(super) fn default_redirect_policy(
    location: &Directive,
    scope: &Scope<'_>,
    origin: &str,
    uri: &str,
) -> Option<Policy> {
    let rules = scope.directives_named("proxy_redirect");
    if !rules.is_empty() && rules.iter().all(|rule| rule.argument(0) != "default") {
        return None;
    }
    let (from, to) = if uri.is_empty() {
        ("/", "/".to_owned())
    } else {
        (uri, percent_encode_path(&location_path(location)))
    };
    let replacement = ReplaceValueSpec {
        regex: Some(format!("^{}", escape_regex(&format!("{origin}{from}")))),
        with: Some(to.replace('$', "$$")),
    };
    let edit =
        HeaderEditSpec { replace: Map::from([("Location".to_owned(), replacement)]), ..Default::default() };
    Some(Policy::new("redirects", PolicySpec { response_headers: Some(edit), ..Default::default() }))
}

/// Returns whether an `add_header` allows caching, and nginx applies it only to successful responses and redirects.
pub(super) fn allows_caching_only_on_success(scope: &Scope<'_>) -> bool {
    scope.directives_named("add_header").into_iter().any(|header| {
        let value = header.argument(1).replace("max-age=0", "");
        header.argument(0).eq_ignore_ascii_case("cache-control")
            && (value.contains("max-age") || value.contains("s-maxage"))
            && header.argument(2) != "always"
    })
}
