//! Determines the URL that an application should see as its own, although the gateway has normalized or rewritten the path.

use gogate_http::head::path::normalize;
use http::{Uri, request::Parts};

use super::resource_protection::differing_prefixes;
use crate::{
    exchange::{client::Client, lookup::find_route::Target, routed::RoutedRequest},
    routing::view::View,
};

/// Returns the target of `head` with the path as the client wrote it, unless that spelling could bypass another route.
pub(in crate::exchange) fn as_written(
    head: &Parts,
    request: &RoutedRequest<'_>,
    client: &Client,
    view: &View,
) -> Option<Uri> {
    let target = Target::from_request(head, request.host.as_ref()).ok()?;
    let path = target.unambiguous_path(&view.table.routing, view.table.routes(client.listener.id)?);
    // Authentication removes credentials from the query, which must not reach the application in this way.
    let removes_parameters = request.policies.is_some_and(|policies| policies.has_authentication());
    let query = if removes_parameters { request.uri.query() } else { head.uri.query() };
    query.map_or_else(|| path.to_owned(), |query| format!("{path}?{query}")).parse().ok()
}

/// Returns the prefix that a policy has removed from `requested`, which is empty if the paths differ at most in their spelling.
/// Returns `None` if a policy has changed the path in another way.
pub(in crate::exchange) fn stripped_prefix(requested: &str, rewritten: &str) -> Option<String> {
    let (requested, rewritten) = (normalize(requested).ok()?.text, normalize(rewritten).ok()?.text);
    let (removed, added) = differing_prefixes(&requested, &rewritten);
    added.is_empty().then(|| removed.to_owned())
}
