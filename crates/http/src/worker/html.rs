//! HTML error pages for browsers, with the same information as the JSON error responses.

use http::{HeaderMap, StatusCode, header};

/// The CSS of error pages. It is inline, because a request for a separate stylesheet might fail too.
const ERROR_PAGE_CSS: &str = "body{font:16px/1.5 system-ui,sans-serif;max-width:36rem;margin:20vh auto;padding:0 1.5rem;color:#1c2024;background:#fff}\
    h1{font-size:1.5rem;margin:0 0 .5rem}p{margin:.25rem 0}small,code{color:#60646c}\
    @media(prefers-color-scheme:dark){body{color:#edeef0;background:#111113}a{color:#70b8ff}small,code{color:#b0b4ba}}";

/// Returns whether the Accept header lists HTML before JSON, as a navigating browser does.
pub fn prefers_html(headers: &HeaderMap) -> bool {
    let Some(accept) = headers.get(header::ACCEPT) else { return false };
    let offset_of = |word: &[u8]| memchr::memmem::find(accept.as_bytes(), word);
    offset_of(b"text/html").is_some_and(|html| offset_of(b"json").is_none_or(|json| html < json))
}

/// Renders a paragraph with a link, for the `actions` of [`render_page`].
pub fn link(label: &str, url: &str) -> String {
    format!("<p><a href=\"{}\">{}</a></p>", escape(url), escape(label))
}

/// Renders a page that reports `status`. The first letter of `detail` is capitalized. `actions` is the HTML of links or forms
/// that lead on, so its values must be escaped.
pub fn render_page(status: StatusCode, detail: &str, actions: &str, request_id: &str) -> String {
    let (code, title) = (status.as_str(), status.canonical_reason().unwrap_or("Error"));
    let mut letters = detail.chars();
    let first = letters.next().map(|first| first.to_ascii_uppercase()).into_iter().collect::<String>();
    let (detail, id) = (escape(&(first + letters.as_str())), escape(request_id));
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\">\
         <title>{code} {title}</title><style>{ERROR_PAGE_CSS}</style><h1>{code} {title}</h1><p>{detail}.</p>{actions}\
         <p><small>Request <code>{id}</code></small></p></html>\n"
    )
}

/// Escapes the HTML special characters in `text`.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            letter => escaped.push(letter),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn html_is_chosen_only_if_accepted_before_json() {
        let accepts =
            |value: &str| prefers_html(&HeaderMap::from_iter([(header::ACCEPT, value.parse().unwrap())]));
        assert!(accepts("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"));
        assert!(accepts("text/html, application/json"));
        for value in ["*/*", "application/json, text/html", "application/problem+json", "text/plain"] {
            assert!(!accepts(value), "{value}");
        }
        assert!(!prefers_html(&HeaderMap::new()));
    }

    #[test]
    fn the_request_id_is_html_escaped() {
        let page =
            render_page(StatusCode::BAD_GATEWAY, "no endpoint took the connection", "", "<script>&'\"");
        assert!(page.contains("<code>&lt;script&gt;&amp;&#39;&quot;</code>"), "{page}");
        assert!(page.contains("<p>No endpoint took the connection.</p>"), "{page}");
    }
}
