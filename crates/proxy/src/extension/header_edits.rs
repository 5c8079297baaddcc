//! Validates and applies the header changes that an extension requests.
//!
//! Changes of the headers that frame, address or forward a message are ignored, as in Envoy. An extension therefore cannot
//! make a message ambiguous, and may send back all headers that it has received.

use gogate_http::head::{headers::is_managed_by_gateway, path};
use gogate_proto::extensions::common::{HeaderValueOption, header_value_option::HeaderAppendAction};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};

use crate::extension::call::CallFailure;

/// Maximum number of changes in one message.
const CHANGES_MAX: usize = 256;
/// Maximum size of the headers that one message sets.
const SET_BYTES_MAX: usize = 64 << 10;

/// The validated changes to the headers of one message, in the order in which they apply.
#[derive(Debug, Default)]
pub(crate) struct HeaderEdits {
    changes: Vec<(HeaderName, Change)>,
    /// The new `:path` of a request, normalized.
    pub(crate) target: Option<Box<NewTarget>>,
    /// The new `:status` of a response.
    pub(crate) status: Option<StatusCode>,
}

#[derive(Debug)]
enum Change {
    Set(HeaderValue, HeaderAppendAction),
    Remove,
}

/// The effect of a header that specifies neither `append` nor `append_action`. Envoy's protocols differ in this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DefaultAction {
    Replace,
    Append,
}

impl HeaderEdits {
    /// Adds the removal of each named header.
    pub(crate) fn remove(&mut self, names: &[String]) -> Result<(), CallFailure> {
        check_count(names.len())?;
        // A name that cannot be parsed, such as a pseudo-header, is not in the message.
        let names = names.iter().filter_map(|name| HeaderName::try_from(name).ok());
        self.changes
            .extend(names.filter(|name| !is_managed_by_gateway(name)).map(|name| (name, Change::Remove)));
        Ok(())
    }

    /// Adds the headers that an extension sets.
    pub(crate) fn set(
        &mut self,
        options: &[HeaderValueOption],
        default: DefaultAction,
    ) -> Result<(), CallFailure> {
        check_count(options.len())?;
        let mut bytes = 0;
        for option in options {
            let Some(header) = &option.header else { continue };
            let value = if header.raw_value.is_empty() { header.value.as_bytes() } else { &header.raw_value };
            bytes += header.key.len() + value.len();
            if bytes > SET_BYTES_MAX {
                return Err(CallFailure::invalid("the headers of one message exceed 64 KiB"));
            }
            match header.key.as_str() {
                ":path" => self.target = Some(Box::new(parse_target(value)?)),
                ":status" => self.status = Some(parse_status(value)?),
                name if name.starts_with(':') => {}
                name => self.set_header(name, value, action_of(option, default)?)?,
            }
        }
        Ok(())
    }

    fn set_header(
        &mut self,
        name: &str,
        value: &[u8],
        action: HeaderAppendAction,
    ) -> Result<(), CallFailure> {
        let name =
            HeaderName::try_from(name).map_err(|_| CallFailure::invalid("a header has an invalid name"))?;
        // HTTP/2 forbids whitespace around a value.
        let value = HeaderValue::from_bytes(value)
            .and_then(|_| HeaderValue::from_bytes(value.trim_ascii()))
            .map_err(|_| {
                CallFailure::invalid(format!("the value of the header `{name}` has a control character"))
            })?;
        if !is_managed_by_gateway(&name) {
            self.changes.push((name, Change::Set(value, action)));
        }
        Ok(())
    }

    /// Adds the changes of a later message.
    pub(crate) fn append(&mut self, mut later: Self) {
        self.changes.append(&mut later.changes);
        self.target = later.target.or(self.target.take());
        self.status = later.status.or(self.status);
    }

    /// Returns the names of the headers that are set or removed.
    pub(crate) fn names(&self) -> impl Iterator<Item = &HeaderName> {
        self.changes.iter().map(|(name, _)| name)
    }

    /// Returns the last value that is set for a header.
    pub(crate) fn value_of(&self, wanted: &str) -> Option<&HeaderValue> {
        self.changes.iter().rev().find_map(|(name, change)| match change {
            Change::Set(value, _) if name == wanted => Some(value),
            _ => None,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        use HeaderAppendAction::{
            AddIfAbsent, AppendIfExistsOrAdd, OverwriteIfExists, OverwriteIfExistsOrAdd,
        };
        for (name, change) in &self.changes {
            match change {
                Change::Remove => drop(headers.remove(name)),
                Change::Set(_, AddIfAbsent) if headers.contains_key(name) => {}
                Change::Set(_, OverwriteIfExists) if !headers.contains_key(name) => {}
                Change::Set(value, AppendIfExistsOrAdd) => {
                    headers.append(name, value.clone());
                    // HTTP/1.1 allows only one line of cookies (RFC 6265, section 5.4).
                    if name == header::COOKIE {
                        join_lines(headers, name, b"; ");
                    }
                }
                Change::Set(value, AddIfAbsent | OverwriteIfExists | OverwriteIfExistsOrAdd) => {
                    headers.insert(name, value.clone());
                }
            }
        }
    }

    /// Joins the lines of each changed header, so that a service that reads only the first line also sees an appended value.
    pub(crate) fn join_changed_headers(&self, headers: &mut HeaderMap) {
        for name in self.names() {
            join_lines(headers, name, b",");
        }
    }
}

fn join_lines(headers: &mut HeaderMap, name: &HeaderName, separator: &[u8]) {
    if headers.get_all(name).iter().nth(1).is_none() {
        return;
    }
    let lines: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
    let joined = lines.join(separator);
    if let Ok(value) = HeaderValue::from_bytes(joined.trim_ascii()) {
        headers.insert(name, value);
    }
}

/// Returns the headers of an authorization service's denial. A repeated header keeps all its values.
pub(crate) fn denial_headers(options: &[HeaderValueOption]) -> Result<HeaderMap, CallFailure> {
    let mut edits = HeaderEdits::default();
    edits.set(options, DefaultAction::Append)?;
    let mut headers = HeaderMap::new();
    for (name, change) in edits.changes {
        if let Change::Set(value, _) = change {
            headers.append(name, value);
        }
    }
    Ok(headers)
}

/// Returns `None` unless `code` is the status of a final response.
pub(crate) fn final_status(code: i32) -> Option<StatusCode> {
    u16::try_from(code).ok().filter(|code| (200..600).contains(code)).and_then(|code| code.try_into().ok())
}

fn check_count(count: usize) -> Result<(), CallFailure> {
    if count > CHANGES_MAX {
        return Err(CallFailure::invalid(format!(
            "a message changes {count} headers, and the limit is {CHANGES_MAX}"
        )));
    }
    Ok(())
}

fn action_of(option: &HeaderValueOption, default: DefaultAction) -> Result<HeaderAppendAction, CallFailure> {
    let action = HeaderAppendAction::try_from(option.append_action)
        .map_err(|_| CallFailure::invalid("a header has an unknown `append_action`"))?;
    // Protobuf cannot distinguish `AppendIfExistsOrAdd` from an action that is not set.
    Ok(match (option.append, action, default) {
        (Some(true), ..) | (None, HeaderAppendAction::AppendIfExistsOrAdd, DefaultAction::Append) => {
            HeaderAppendAction::AppendIfExistsOrAdd
        }
        (Some(false), ..) | (None, HeaderAppendAction::AppendIfExistsOrAdd, DefaultAction::Replace) => {
            HeaderAppendAction::OverwriteIfExistsOrAdd
        }
        (None, action, _) => action,
    })
}

/// The request target that a processor has set.
#[derive(Debug, Clone)]
pub(crate) struct NewTarget {
    /// The target as the processor wrote it. It applies if the path has not changed, so that the path keeps its spelling.
    pub(crate) written: Uri,
    pub(crate) normalized: Uri,
}

/// Parses a request target under the rules for a client's target, because the actions rely on a normalized path.
fn parse_target(value: &[u8]) -> Result<NewTarget, CallFailure> {
    let text = str::from_utf8(value).ok().filter(|text| text.starts_with('/') && !text.contains('#'));
    let target = text.and_then(|text| {
        let (path, query) = text.split_once('?').map_or((text, None), |(path, query)| (path, Some(query)));
        let normalized = path::normalize(path).ok()?.into_uri_with_query(query).ok()?;
        Some(NewTarget { written: text.parse().unwrap_or_else(|_| normalized.clone()), normalized })
    });
    target.ok_or(CallFailure::invalid("`:path` is not a valid path"))
}

fn parse_status(value: &[u8]) -> Result<StatusCode, CallFailure> {
    let status = StatusCode::from_bytes(value).ok().filter(|status| status.as_u16() < 600);
    status.ok_or(CallFailure::invalid("`:status` is not a status code"))
}
