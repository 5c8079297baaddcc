//! The `error_pages` policy, which replaces the gateway's built-in HTML error pages with templates from
//! files.

use std::{
    io,
    ops::RangeInclusive,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{Buf, Bytes};
use gogate_config::document;
use gogate_http::{
    framing::local_body::{LocalBody, LocalResponse},
    worker::{error::ProxyError, html::escape},
};
use http::{HeaderValue, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;

use crate::reloading::refresher::{Refreshable, WatchedFiles};

const PAGE_BYTES_MAX: usize = 64 << 10;
/// A page is rendered in chunks of about this size, so that a slow client does not hold a copy of the whole page.
const CHUNK_BYTES: usize = 16 << 10;

#[derive(Debug)]
pub(crate) struct ErrorPages {
    pages: Vec<(RangeInclusive<u16>, HeaderValue)>,
    /// The templates, in the same order as `pages`.
    templates: Arc<WatchedFiles<Vec<Bytes>>>,
}

impl ErrorPages {
    pub(super) fn new(policy: &[document::ErrorPage]) -> Result<Self, String> {
        let files = policy.iter().map(|page| page.file.clone()).collect();
        let pages = policy.iter().map(|page| (page.codes.clone(), page.content_type.clone())).collect();
        let templates = WatchedFiles::open_all(files, |templates| {
            if templates.iter().any(|text| text.len() > PAGE_BYTES_MAX) {
                return Err(("a page is larger than 64 KiB".to_owned(), None));
            }
            Ok(templates.iter().cloned().map(Bytes::from).collect())
        })?;
        Ok(Self { pages, templates })
    }

    pub(super) fn refreshable(&self) -> Arc<dyn Refreshable> {
        Arc::clone(&self.templates) as Arc<dyn Refreshable>
    }

    /// Replaces the body of `response` if there is a page for its status.
    pub(crate) fn replace(&self, response: &mut LocalResponse, error: &ProxyError, request_id: &HeaderValue) {
        let status = response.status();
        let Some(index) = self.pages.iter().position(|(codes, _)| codes.contains(&status.as_u16())) else {
            return;
        };
        let values = [
            ("{{status}}", status.as_str().to_owned()),
            ("{{title}}", status.canonical_reason().unwrap_or("Error").to_owned()),
            ("{{detail}}", error.report_info().detail.to_owned()),
            ("{{request_id}}", escape(request_id.to_str().unwrap_or(""))),
        ];
        let mut page = PageBody { template: self.templates.value()[index].clone(), values, bytes_left: 0 };
        page.bytes_left = page.template_segments().map(|(_, text)| text.len()).sum();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, self.pages[index].1.clone());
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(page.bytes_left));
        *response.body_mut() = LocalBody::Stream(page.boxed_unsync());
    }
}

/// A page that is rendered while it is sent.
struct PageBody {
    /// The part of the template that has not been rendered yet.
    template: Bytes,
    /// Each placeholder with its value.
    values: [(&'static str, String); 4],
    bytes_left: usize,
}

impl PageBody {
    /// Splits the error page template into placeholders and literal text. For each segment, yields its length
    /// in the template and the bytes to send in its place.
    fn template_segments(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let mut rest = &self.template[..];
        std::iter::from_fn(move || {
            let literal = rest.chunks(CHUNK_BYTES).next()?.chunk_by(|_, next| *next != b'{').next()?;
            let found = self.values.iter().find(|(name, _)| rest.starts_with(name.as_bytes()));
            let (source, text) =
                found.map_or((literal, literal), |(name, value)| (name.as_bytes(), value.as_bytes()));
            rest = &rest[source.len()..];
            Some((source.len(), text))
        })
    }
}

impl Body for PageBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let (mut chunk, mut consumed) = (Vec::with_capacity(self.bytes_left.min(CHUNK_BYTES)), 0);
        for (length, text) in self.template_segments() {
            if !chunk.is_empty() && chunk.len() + text.len() > CHUNK_BYTES {
                break;
            }
            chunk.extend_from_slice(text);
            consumed += length;
        }
        self.template.advance(consumed);
        self.bytes_left -= chunk.len();
        Poll::Ready((!chunk.is_empty()).then(|| Ok(Frame::data(chunk.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.bytes_left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes_left as u64)
    }
}
