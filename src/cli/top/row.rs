//! The views of `gogate top`, and the rows, columns and numbers that they list.

use gogate_api::{FailedRequest, Latencies, Totals};

use crate::cli::output::printable;

/// A screen of `gogate top`, either a tab or a detail view.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum View {
    Routes,
    Services,
    Nodes,
    Failures,
    /// The services that a route leads to.
    Route(String),
    /// The endpoints of a service.
    Service(String),
    /// An endpoint as each node sees it.
    Endpoint {
        service: String,
        address: String,
    },
    Node(String),
    FailedRequest(Box<FailedRequest>),
}

#[derive(Clone, Copy)]
pub(super) enum Column {
    /// A left-aligned column that grows into the available space.
    Text(&'static str),
    Number(&'static str),
}

#[derive(Default)]
pub(super) struct Row {
    /// A stable identifier, so that the selection follows this row across refreshes.
    pub(super) id: String,
    pub(super) cells: Vec<Cell>,
    pub(super) sort_keys: SortKeys,
    /// The detail view that Enter opens for this row.
    pub(super) detail: Option<View>,
}

pub(super) struct Cell {
    pub(super) text: String,
    /// Whether the cell is highlighted as a problem.
    pub(super) is_bad: bool,
}

#[derive(Clone, Copy, Default)]
pub(super) struct SortKeys {
    pub(super) rate: f64,
    pub(super) errors: f64,
    pub(super) p99: f64,
}

/// The label for unnamed routes and for requests that matched no route.
pub(super) const NO_ROUTE_LABEL: &str = "(no name, or no route)";

/// The traffic columns shared by the route, service, endpoint and node views.
pub(super) const TRAFFIC_COLUMNS: [Column; 7] = [
    Column::Number("REQ/S"),
    Column::Number("ERR/S"),
    Column::Number("P99"),
    Column::Number("4XX/S"),
    Column::Number("P95"),
    Column::Number("P50"),
    Column::Number("TOTAL"),
];

/// Formats a request count compactly, such as `250k` or `1.2M`.
fn format_count(count: u64) -> String {
    match count {
        0..100_000 => count.to_string(),
        100_000..1_000_000 => format!("{}k", count / 1000),
        1_000_000..100_000_000 => format!("{}.{}M", count / 1_000_000, count / 100_000 % 10),
        _ => format!("{}M", count / 1_000_000),
    }
}

/// Formats a ratio between 0 and 1 as a percentage.
pub(super) fn format_percent(ratio: f64) -> String {
    match ratio * 100.0 {
        none if none <= 0.0 => "0%".into(),
        little if little < 0.1 => format!("{little:.2}%"),
        some if some < 10.0 => format!("{some:.1}%"),
        much => format!("{much:.0}%"),
    }
}

/// Formats a rate in requests per second.
pub(super) fn format_rate(rate: f64) -> String {
    match rate {
        rate if rate <= 0.0 => "0".into(),
        rate if rate < 10.0 => format!("{rate:.1}"),
        rate if rate < 100_000.0 => format!("{rate:.0}"),
        rate => format!("{:.0}k", rate / 1000.0),
    }
}

pub(super) fn format_milliseconds(milliseconds: f64) -> String {
    match milliseconds {
        short if short < 10.0 => format!("{short:.1} ms"),
        middle if middle < 1000.0 => format!("{middle:.0} ms"),
        long => format!("{:.1} s", long / 1000.0),
    }
}

impl View {
    /// Returns the view's label in the breadcrumbs.
    pub(super) fn title(&self) -> String {
        match self {
            Self::Routes => "routes".into(),
            Self::Services => "services".into(),
            Self::Nodes => "nodes".into(),
            Self::Failures => "failures".into(),
            Self::Route(name) if name.is_empty() => NO_ROUTE_LABEL.into(),
            Self::Route(name) | Self::Service(name) | Self::Node(name) => printable(name),
            Self::Endpoint { address, .. } => printable(address),
            Self::FailedRequest(failure) => printable(&failure.request_id),
        }
    }
}

impl Column {
    pub(super) fn header_text(self) -> &'static str {
        match self {
            Self::Text(head) | Self::Number(head) => head,
        }
    }

    pub(super) fn is_number(self) -> bool {
        matches!(self, Self::Number(_))
    }
}

impl Row {
    pub(super) fn new(id: &str, cells: impl IntoIterator<Item = Cell>, detail: Option<View>) -> Self {
        Self { id: id.to_owned(), cells: cells.into_iter().collect(), detail, ..Self::default() }
    }

    /// Appends the `TRAFFIC_COLUMNS` cells to the row, or dashes if `totals` is `None`.
    pub(super) fn with_traffic_cells(mut self, totals: Option<&Totals>) -> Self {
        let Some(totals) = totals else {
            self.cells.extend(TRAFFIC_COLUMNS.map(|_| Cell::dash()));
            return self;
        };
        let Latencies { p50, p95, p99 } = totals.latency_ms;
        self.sort_keys = SortKeys { rate: totals.rate, errors: totals.error_rate, p99: p99.unwrap_or(0.0) };
        let errors = Cell::from(format_rate(totals.error_rate)).highlighted_if(totals.error_rate > 0.0);
        self.cells.extend([format_rate(totals.rate).into(), errors]);
        let [p99, p95, p50] = [p99, p95, p50].map(|latency| Cell::from(&latency.map(format_milliseconds)));
        self.cells.extend([p99, format_rate(totals.client_error_rate).into(), p95, p50]);
        self.cells.push(format_count(totals.requests).into());
        self
    }

    /// Returns whether the row's id or any cell contains `text`, ignoring case. `text` must be lowercase.
    pub(super) fn matches(&self, text: &str) -> bool {
        self.id.to_lowercase().contains(text)
            || self.cells.iter().any(|cell| cell.text.to_lowercase().contains(text))
    }
}

impl Cell {
    pub(super) fn dash() -> Self {
        "-".into()
    }

    /// Sets whether the cell is highlighted as a problem.
    pub(super) fn highlighted_if(self, is_bad: bool) -> Self {
        Self { is_bad, ..self }
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        Self { text: printable(text), is_bad: false }
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl From<&Option<String>> for Cell {
    fn from(text: &Option<String>) -> Self {
        text.as_deref().unwrap_or("-").into()
    }
}
