//! Finds the model or the stored response that a path names, and rewrites the path for a target.

use std::{borrow::Cow, ops::Range};

use gogate_http::{head::query::remove_parameters, worker::error::ProxyError};
use http::{Method, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::api::Api;

const ESCAPED_IN_SEGMENT: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':').remove(b'@');

/// The collections of stored responses, of OpenAI and of Gemini.
const COLLECTIONS: [&str; 2] = ["/responses/", "/interactions/"];
const DEPLOYMENTS: &str = "/deployments/";

/// Decodes the percent escapes of a path or a segment, and replaces invalid UTF-8.
pub fn decode(segment: &str) -> Cow<'_, str> {
    percent_decode_str(segment).decode_utf8_lossy()
}

/// Returns the position of the model in a path of Azure, Gemini, Bedrock or OpenAI's old engines. These go by the path, not by the body.
pub fn find_model(path: &str) -> Result<Option<Range<usize>>, ProxyError> {
    let (mut found, mut start, mut earlier) = (None, 0, ["", ""]);
    for segment in path.split('/') {
        let (follows, rest) =
            (|name: &str| earlier[1].eq_ignore_ascii_case(name), &path[start + segment.len()..]);
        let is_name = follows("deployments")
            || (follows("engines") && earlier[0] == "v1")
            || (follows("model") && (rest.starts_with("/invoke") || rest.starts_with("/converse")));
        let length =
            if is_name { Some(segment.len()) } else { segment.rfind(':').filter(|_| follows("models")) };
        if let Some(length @ 1..) = length
            && found.replace(start..start + length).is_some()
        {
            return Err(ProxyError::InvalidModelRequest("the path names more than one model"));
        }
        start += segment.len() + 1;
        if !segment.is_empty() {
            earlier = [earlier[1], segment];
        }
    }
    Ok(found)
}

fn find_collection(path: &str) -> Option<Range<usize>> {
    COLLECTIONS.iter().find_map(|name| path.rfind(name).map(|start| start..start + name.len()))
}

/// Returns the position of the id if the request fetches, cancels or deletes a stored response.
pub fn find_stored_response(method: &Method, path: &str) -> Option<Range<usize>> {
    let start = find_collection(path)?.end;
    let (id, action) = path[start..].split_once('/').unwrap_or((&path[start..], ""));
    let is_known = matches!(
        (method.as_str(), action),
        ("GET" | "DELETE", "") | ("GET", "input_items") | ("POST", "cancel")
    );
    is_known.then(|| start..start + id.len())
}

/// Returns the length of the part of a path that an SDK takes from its base URL.
fn base_length(path: &str) -> usize {
    let after_deployment = || {
        let name = path.find(DEPLOYMENTS)? + DEPLOYMENTS.len();
        Some(name + path[name..].find('/')?)
    };
    // The paths of Gemini and Bedrock have the model before the API's own part.
    let before_api = || Api::of_path(path).start_in(path).filter(|_| matches!(find_model(path), Ok(None)));
    after_deployment()
        .or_else(|| path.rfind("/v1/").map(|start| start + "/v1".len()))
        .or_else(before_api)
        .or_else(|| Some(find_collection(path)?.start))
        .unwrap_or(0)
}

fn with_path(uri: &Uri, mut path: String) -> Result<Uri, ProxyError> {
    path.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
    Uri::try_from(path).map_err(|_| ProxyError::InvalidModelRequest("the path is too long"))
}

/// Returns the URI for a target, with another name in one segment and with the provider's base path.
pub fn for_target(
    uri: &Uri,
    segment: Option<(Range<usize>, &str)>,
    base_path: Option<&str>,
) -> Result<Uri, ProxyError> {
    if segment.is_none() && base_path.is_none() {
        return Ok(uri.clone());
    }
    let mut path = uri.path().to_owned();
    if let Some((range, name)) = segment {
        path.replace_range(range, &Cow::from(utf8_percent_encode(name, ESCAPED_IN_SEGMENT)));
    }
    if let Some(base_path) = base_path {
        path.replace_range(..base_length(&path), base_path);
    }
    let mut target = with_path(uri, path)?;
    // An API with its version in the path refuses the parameter that Azure's SDK adds.
    if base_path.is_some_and(|own| own.contains("/v1")) {
        remove_parameters(&mut target, |pair| pair.starts_with("api-version="));
    }
    Ok(target)
}

/// Returns the URI of the response `id`, which a request to `created_at` has created.
pub fn of_stored_response(created_at: &Uri, id: &str) -> Result<Uri, ProxyError> {
    let collection = created_at.path().trim_end_matches('/');
    with_path(created_at, format!("{collection}/{}", utf8_percent_encode(id, ESCAPED_IN_SEGMENT)))
}
