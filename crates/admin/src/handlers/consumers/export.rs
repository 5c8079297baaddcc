//! `GET /v1/usage`: streams the usage of all consumers as JSON or CSV, so that an export needs memory for only one chunk.

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use gogate_api as api;
use http::{HeaderValue, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};

use super::{snapshot::ConsumerSnapshot, usage::UsageQuery};
use crate::response::{Body, Response, json_bytes};

const CONSUMERS_PER_CHUNK: usize = 1000;

/// Spreadsheets display a longer number in scientific notation.
const UNCHANGED_DIGITS_MAX: usize = 11;

#[derive(Clone, Copy)]
pub(crate) enum ExportFormat {
    Json,
    /// One row for each consumer.
    Csv,
    /// One row for each plan that a consumer had, with the further columns that an invoice needs.
    CsvByPlan,
}

/// The remaining rows of an export.
pub(crate) struct UsageExport {
    pub(crate) snapshot: ConsumerSnapshot,
    pub(crate) query: UsageQuery,
    pub(crate) format: ExportFormat,
    /// The name after which the export continues.
    pub(crate) after: String,
    /// The maximum number of further consumers.
    pub(crate) limit: usize,
}

impl UsageExport {
    pub(crate) fn into_response(self) -> Response {
        let (content_type, start) = match self.format {
            ExportFormat::Json => ("application/json", "[".to_owned()),
            ExportFormat::Csv | ExportFormat::CsvByPlan => ("text/csv; charset=utf-8", self.csv_header()),
        };
        let rest = stream::unfold(Some((self, true)), |state| async move {
            let (mut export, is_first) = state?;
            // After a failure, the missing end of a JSON array shows that the export is incomplete.
            let page = export
                .snapshot
                .usage_page(&export.query, &export.after, export.limit.min(CONSUMERS_PER_CHUNK))
                .await
                .ok()?;
            let Some(last) = page.last() else {
                return matches!(export.format, ExportFormat::Json).then(|| (Bytes::from("]"), None));
            };
            export.after.clone_from(&last.consumer);
            export.limit = export.limit.saturating_sub(page.len());
            Some((export.encode(&page, is_first), Some((export, false))))
        });
        let frames = stream::iter([Bytes::from(start)])
            .chain(rest)
            .map(|chunk| Ok::<_, Infallible>(Frame::data(chunk)));
        let mut response = Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        response
    }

    fn csv_header(&self) -> String {
        let further = if matches!(self.format, ExportFormat::CsvByPlan) {
            ",credited,overage,final,deleted"
        } else {
            ""
        };
        let metadata: String = self.query.metadata.iter().map(|name| format!(",metadata.{name}")).collect();
        format!("consumer,plan,used,quota,period_start,period_end{further}{metadata}\r\n")
    }

    fn encode(&self, page: &[api::Usage], is_first: bool) -> Bytes {
        let mut chunk: Vec<u8> = Vec::new();
        for usage in page {
            match self.format {
                ExportFormat::Csv | ExportFormat::CsvByPlan => chunk.extend(self.csv_rows(usage).bytes()),
                ExportFormat::Json if is_first && chunk.is_empty() => chunk.extend(json_bytes(usage)),
                ExportFormat::Json => chunk.extend([b','].into_iter().chain(json_bytes(usage))),
            }
        }
        chunk.into()
    }

    fn csv_rows(&self, usage: &api::Usage) -> String {
        let value_of =
            |name: &String| usage.metadata.get(name).map(|value| csv_text(value)).unwrap_or_default();
        let metadata: String =
            self.query.metadata.iter().map(|name| format!(",{}", value_of(name))).collect();
        let row = |plan: &str, used: u64, quota: Option<u64>, further: &str| {
            let (consumer, quota) =
                (csv_text(&usage.consumer), quota.map(|quota| quota.to_string()).unwrap_or_default());
            let (start, end) = (&usage.period_start, &usage.period_end);
            format!("{consumer},{},{used},{quota},{start},{end}{further}{metadata}\r\n", csv_text(plan))
        };
        if matches!(self.format, ExportFormat::Csv) {
            return row(&usage.plan, usage.used, usage.quota, "");
        }
        // The figures of the whole period appear only in the row of the last plan, so that the columns can be summed.
        let rows = usage.plans.iter().map(|api::PlanUsage { plan, used }| {
            let (quota, credited, overage) =
                if *plan == usage.plan { (usage.quota, usage.credited, usage.overage) } else { (None, 0, 0) };
            row(plan, *used, quota, &format!(",{credited},{overage},{},{}", usage.r#final, usage.deleted))
        });
        rows.collect()
    }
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
