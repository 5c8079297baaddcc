//! The `request_headers` and `response_headers` policies.
//!
//! Validation of the document prevents edits to headers that determine the framing of a message.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use gogate_config::{
    document::{HeaderEdit, PolicyKind},
    header_text::utf8_header_value,
    rewrite_regex,
};
use gogate_http::head::headers::remove_underscore_aliases_of;
use http::{HeaderMap, HeaderName};
use regex::Regex;

use crate::policy::step::{RequestStep, ResponseStep};

/// A set of header edits with its regular expressions compiled.
#[derive(Debug)]
struct CompiledHeaderEdit {
    settings: HeaderEdit,
    replace: Vec<(HeaderName, Arc<Regex>, String)>,
}

impl CompiledHeaderEdit {
    fn new(settings: &HeaderEdit) -> Self {
        // Compiling the regular expressions cannot fail, because configuration validation has already checked
        // them.
        let replace = settings.replace.iter().filter_map(|(name, value)| {
            Some((name.clone(), rewrite_regex::compile(&value.regex).ok()?, value.with.clone()))
        });
        Self { replace: replace.collect(), settings: settings.clone() }
    }

    fn apply_to_request(&self, headers: &mut HeaderMap) {
        let HeaderEdit { remove, set, .. } = &self.settings;
        remove_underscore_aliases_of(headers, || remove.iter().chain(set.iter().map(|(name, _)| name)));
        self.apply(headers);
    }

    /// Applies the edits in the order `remove`, `replace`, `set`, `add`.
    fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.settings.remove {
            headers.remove(name);
        }
        for (name, regex, with) in &self.replace {
            let http::header::Entry::Occupied(mut field) = headers.entry(name) else { continue };
            for value in field.iter_mut() {
                let replaced =
                    std::str::from_utf8(value.as_bytes()).map(|text| regex.replace_all(text, with));
                if let Some(replaced) = replaced.ok().and_then(|text| utf8_header_value(text).ok()) {
                    *value = replaced;
                }
            }
        }
        for (name, value) in &self.settings.set {
            headers.insert(name.clone(), value.clone());
        }
        for (name, value) in &self.settings.add {
            headers.append(name.clone(), value.clone());
        }
    }
}

/// The header edits of one share of a traffic split.
#[derive(Debug)]
pub(crate) struct ShareEdits {
    request: Vec<CompiledHeaderEdit>,
    response: Vec<CompiledHeaderEdit>,
    /// A hash of the request edits, which separates the cached responses of shares that have the same service.
    pub(crate) fingerprint: u64,
}

impl ShareEdits {
    pub(crate) fn new<'a>(kinds: impl Iterator<Item = &'a PolicyKind>) -> Self {
        let (mut request, mut response, mut hasher) = (Vec::new(), Vec::new(), DefaultHasher::new());
        for kind in kinds {
            match kind {
                PolicyKind::RequestHeaders(edit) => {
                    (&edit.set, &edit.add, &edit.remove, format!("{:?}", edit.replace)).hash(&mut hasher);
                    request.push(CompiledHeaderEdit::new(edit));
                }
                PolicyKind::ResponseHeaders(edit) => response.push(CompiledHeaderEdit::new(edit)),
                _ => {}
            }
        }
        Self { request, response, fingerprint: hasher.finish() }
    }

    pub(crate) fn edit_request(&self, headers: &mut HeaderMap) {
        self.request.iter().for_each(|edit| edit.apply_to_request(headers));
    }

    pub(crate) fn edit_response(&self, headers: &mut HeaderMap) {
        self.response.iter().for_each(|edit| edit.apply(headers));
    }
}

pub(super) fn request_step(settings: &HeaderEdit) -> RequestStep {
    let edit = CompiledHeaderEdit::new(settings);
    Box::new(move |request, _| {
        edit.apply_to_request(&mut request.parts.headers);
        Ok(None)
    })
}

pub(super) fn response_step(settings: &HeaderEdit) -> ResponseStep {
    let edit = CompiledHeaderEdit::new(settings);
    Box::new(move |_, headers| edit.apply(headers))
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use gogate_config::document::ReplaceValue;

    use super::*;

    #[test]
    fn headers_are_removed_then_replaced_then_set_then_added() {
        let field = |name, value| (HeaderName::from_static(name), HeaderValue::from_static(value));
        let part = |name, regex: &str, with: &str| {
            (HeaderName::from_static(name), ReplaceValue { regex: regex.to_owned(), with: with.to_owned() })
        };
        let change = HeaderEdit {
            set: vec![field("x-set", "new"), field("x-gone", "back")],
            add: vec![field("x-set", "more")],
            remove: vec![HeaderName::from_static("x-gone")],
            replace: vec![
                part("destination", "^https://([^/]+)", "http://$1:80"),
                part("x-gone", "1", "2"),
                part("x-kept", "2", "3"),
            ],
        };
        let mut headers: HeaderMap = [
            field("x-set", "old"),
            field("x-gone", "1"),
            field("x-kept", "1"),
            field("destination", "https://dav.example/a"),
        ]
        .into_iter()
        .collect();
        CompiledHeaderEdit::new(&change).apply(&mut headers);
        assert_eq!(headers.get_all("x-set").iter().collect::<Vec<_>>(), ["new", "more"]);
        for (name, value) in [("x-gone", "back"), ("x-kept", "1"), ("destination", "http://dav.example:80/a")]
        {
            assert_eq!(headers[name], value, "{name}");
        }
    }
}
