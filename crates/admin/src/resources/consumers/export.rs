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
    Csv(CsvLayout),
}

/// The rows and columns of a CSV export. The columns of tokens are optional, so that existing readers get the same columns.
#[derive(Clone, Copy)]
pub(crate) enum CsvLayout {
    /// One row for each consumer.
    Consumers { has_tokens: bool },
    /// One row for each plan that a consumer had, with the further columns that an invoice needs.
    Plans { has_tokens: bool },
    /// One row for each model that a consumer has used.
    Models,
    /// One row for each target that a consumer has used.
    Targets,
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
            ExportFormat::Csv(layout) => ("text/csv; charset=utf-8", self.csv_header(layout)),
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

    fn csv_header(&self, layout: CsvLayout) -> String {
        const REQUESTS: &str = "consumer,plan,used,quota,period_start,period_end";
        const INVOICE: &str = "credited,overage,final,deleted";
        const TOKENS: &str = "input_tokens,output_tokens,token_quota";
        const PERIOD: &str = "period_start,period_end,final,deleted";
        let columns: &[&str] = match layout {
            CsvLayout::Consumers { has_tokens: false } => &[REQUESTS],
            CsvLayout::Consumers { has_tokens: true } => &[REQUESTS, TOKENS],
            CsvLayout::Plans { has_tokens: false } => &[REQUESTS, INVOICE],
            CsvLayout::Plans { has_tokens: true } => {
                &[REQUESTS, INVOICE, TOKENS, "credited_tokens,token_overage"]
            }
            CsvLayout::Models => &["consumer,plan,model,requests,input_tokens,output_tokens", PERIOD],
            CsvLayout::Targets => &[
                "consumer,plan,service,model,requests",
                "input_tokens,cached_input_tokens,cache_write_tokens,output_tokens",
                PERIOD,
            ],
        };
        let metadata: String = self.query.metadata.iter().map(|name| format!(",metadata.{name}")).collect();
        format!("{}{metadata}\r\n", columns.join(","))
    }

    fn encode(&self, page: &[api::Usage], is_first: bool) -> Bytes {
        let mut chunk: Vec<u8> = Vec::new();
        for usage in page {
            match self.format {
                ExportFormat::Csv(layout) => chunk.extend(self.csv_rows(layout, usage).bytes()),
                ExportFormat::Json if is_first && chunk.is_empty() => chunk.extend(json_bytes(usage)),
                ExportFormat::Json => chunk.extend(std::iter::once(b',').chain(json_bytes(usage))),
            }
        }
        chunk.into()
    }

    fn csv_rows(&self, layout: CsvLayout, usage: &api::Usage) -> String {
        let value_of =
            |name: &String| usage.metadata.get(name).map(|value| csv_text(value)).unwrap_or_default();
        let metadata: String =
            self.query.metadata.iter().map(|name| format!(",{}", value_of(name))).collect();
        let rows: Vec<String> = match layout {
            CsvLayout::Consumers { has_tokens } => {
                let tokens = has_tokens.then(|| token_cells(usage.tokens, usage.token_quota));
                vec![request_cells(usage, &usage.plan, usage.used, usage.quota) + &tokens.unwrap_or_default()]
            }
            CsvLayout::Plans { has_tokens } => {
                usage.plans.iter().map(|plan| plan_cells(usage, plan, has_tokens)).collect()
            }
            CsvLayout::Models => usage.models.iter().map(|model| model_cells(usage, model)).collect(),
            CsvLayout::Targets => usage.targets.iter().map(|target| target_cells(usage, target)).collect(),
        };
        rows.iter().map(|cells| format!("{},{cells}{metadata}\r\n", csv_text(&usage.consumer))).collect()
    }
}

fn optional_cell(number: Option<u64>) -> String {
    number.map(|number| number.to_string()).unwrap_or_default()
}

fn request_cells(usage: &api::Usage, plan: &str, used: u64, quota: Option<u64>) -> String {
    format!("{},{used},{},{},{}", csv_text(plan), optional_cell(quota), usage.period_start, usage.period_end)
}

fn token_cells(tokens: api::Tokens, quota: Option<u64>) -> String {
    format!(",{},{},{}", tokens.input, tokens.output, optional_cell(quota))
}

fn plan_cells(usage: &api::Usage, plan: &api::PlanUsage, has_tokens: bool) -> String {
    // The figures of the whole period appear only in the row of the last plan, so that the columns can be summed.
    let empty = api::Usage::default();
    let period = if plan.plan == usage.plan { usage } else { &empty };
    let requests = request_cells(usage, &plan.plan, plan.used, period.quota);
    let cells =
        format!("{requests},{},{},{},{}", period.credited, plan.overage, usage.r#final, usage.deleted);
    if !has_tokens {
        return cells;
    }
    let tokens = token_cells(plan.tokens, period.token_quota);
    format!("{cells}{tokens},{},{}", period.credited_tokens.total(), plan.token_overage)
}

fn model_cells(usage: &api::Usage, api::ModelUsage { model, requests, tokens }: &api::ModelUsage) -> String {
    let (plan, model, api::Tokens { input, output }) = (csv_text(&usage.plan), csv_text(model), tokens);
    format!("{plan},{model},{requests},{input},{output},{}", period_cells(usage))
}

fn target_cells(usage: &api::Usage, target: &api::TargetUsage) -> String {
    let names = [&usage.plan, &target.service, &target.model].map(|name| csv_text(name)).join(",");
    let (requests, api::Tokens { input, output }) = (target.requests, target.tokens);
    let (cached_input, cache_writes) = (target.cached_input_tokens, target.cache_write_tokens);
    format!("{names},{requests},{input},{cached_input},{cache_writes},{output},{}", period_cells(usage))
}

fn period_cells(usage: &api::Usage) -> String {
    format!("{},{},{},{}", usage.period_start, usage.period_end, usage.r#final, usage.deleted)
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
