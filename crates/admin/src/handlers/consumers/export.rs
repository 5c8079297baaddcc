//! `GET /v1/usage`: streams the usage of all consumers as JSON or CSV, so that an export needs memory for only one chunk.

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use gogate_api as api;
use http::{HeaderValue, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};

use super::snapshot::{ConsumerSnapshot, PeriodChoice};
use crate::response::{Body, Response, json_bytes};

const CONSUMERS_PER_CHUNK: usize = 250;

/// Spreadsheets display a longer number in scientific notation.
const UNCHANGED_DIGITS_MAX: usize = 11;

#[derive(Clone, Copy)]
pub(crate) enum ExportFormat {
    Json,
    Csv,
}

/// The remaining rows of an export.
pub(crate) struct UsageExport {
    pub(crate) snapshot: ConsumerSnapshot,
    pub(crate) period: PeriodChoice,
    pub(crate) format: ExportFormat,
    /// The name after which the export continues.
    pub(crate) after: String,
    /// The maximum number of further rows.
    pub(crate) limit: usize,
}

impl UsageExport {
    pub(crate) fn into_response(mut self) -> Response {
        let (content_type, start, end) = match self.format {
            ExportFormat::Json => ("application/json", "[", "]"),
            ExportFormat::Csv => {
                ("text/csv; charset=utf-8", "consumer,plan,used,quota,period_start,period_end\r\n", "")
            }
        };
        let rows = (0_usize..).map_while(move |index| self.next_chunk(index == 0));
        let chunks = [Bytes::from(start)].into_iter().chain(rows).chain([Bytes::from(end)]);
        let frames = stream::iter(chunks).then(|chunk: Bytes| async move {
            // All admin calls share one thread.
            tokio::task::yield_now().await;
            Ok::<_, Infallible>(Frame::data(chunk))
        });
        let mut response = Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        response
    }

    fn next_chunk(&mut self, is_first: bool) -> Option<Bytes> {
        let page = self.snapshot.usage_page(self.period, &self.after, self.limit.min(CONSUMERS_PER_CHUNK));
        self.after.clone_from(&page.last()?.consumer);
        self.limit -= page.len();
        let mut chunk: Vec<u8> = Vec::new();
        for usage in &page {
            match self.format {
                ExportFormat::Csv => chunk.extend(csv_row(usage).bytes()),
                ExportFormat::Json if is_first && chunk.is_empty() => chunk.extend(json_bytes(usage)),
                ExportFormat::Json => chunk.extend([b','].into_iter().chain(json_bytes(usage))),
            }
        }
        Some(chunk.into())
    }
}

fn csv_row(usage: &api::Usage) -> String {
    let api::Usage { consumer, plan, used, quota, period_start, period_end, previous: _ } = usage;
    let quota = quota.map(|quota| quota.to_string()).unwrap_or_default();
    format!("{},{},{used},{quota},{period_start},{period_end}\r\n", csv_text(consumer), csv_text(plan))
}

/// Quotes a text, and puts an apostrophe before a text that a spreadsheet would evaluate or reformat. A text that begins with an
/// apostrophe gets another one, so that a program restores every text by removing one leading apostrophe.
fn csv_text(text: &str) -> String {
    let is_formula = text.starts_with(['=', '+', '-', '@', '\'', '＝', '＋', '－', '＠']);
    let is_number_or_date = text.contains(|c: char| c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_digit() || " .,:/+-%eE".contains(c));
    let is_plain_integer = text.len() <= UNCHANGED_DIGITS_MAX
        && !text.starts_with('0')
        && text.bytes().all(|byte| byte.is_ascii_digit());
    let prefix = if is_formula || (is_number_or_date && !is_plain_integer) { "'" } else { "" };
    format!("\"{prefix}{}\"", text.replace('"', "\"\""))
}
