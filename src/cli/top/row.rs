//! The views of `gogate top`, and the rows, columns and numbers that they list.

use gogate_api::{FailedRequest, Latencies, Totals};

use crate::cli::output::printable;

/// What is looked at.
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
    /// As wide as there is room for.
    Text(&'static str),
    Number(&'static str),
}

#[derive(Default)]
pub(super) struct Row {
    /// What the row is about: the selection stays with it while rows come and go.
    pub(super) id: String,
    pub(super) cells: Vec<Cell>,
    pub(super) sort_keys: SortKeys,
    /// What is shown of it in a view of its own.
    pub(super) detail: Option<View>,
}

pub(super) struct Cell {
    pub(super) text: String,
    /// Whether it is a problem.
    pub(super) is_bad: bool,
}

/// What rows are ordered by.
#[derive(Clone, Copy, Default)]
pub(super) struct SortKeys {
    pub(super) rate: f64,
    pub(super) errors: f64,
    pub(super) p99: f64,
}

/// What stands for a route without a name, and for requests that no route took.
pub(super) const NO_ROUTE: &str = "(no name, or no route)";

/// What is shown of all that has traffic.
pub(super) const TRAFFIC: [Column; 6] = [
    Column::Number("REQ/S"),
    Column::Number("ERR/S"),
    Column::Number("P99"),
    Column::Number("P95"),
    Column::Number("P50"),
    Column::Number("TOTAL"),
];

/// A number of requests, short.
fn count(count: u64) -> String {
    match count {
        0..100_000 => count.to_string(),
        100_000..1_000_000 => format!("{}k", count / 1000),
        1_000_000..100_000_000 => format!("{}.{}M", count / 1_000_000, count / 100_000 % 10),
        _ => format!("{}M", count / 1_000_000),
    }
}

/// A part of 1.
pub(super) fn percent(ratio: f64) -> String {
    match ratio * 100.0 {
        none if none <= 0.0 => "0%".into(),
        little if little < 0.1 => format!("{little:.2}%"),
        some if some < 10.0 => format!("{some:.1}%"),
        much => format!("{much:.0}%"),
    }
}

/// Requests a second.
pub(super) fn rate(rate: f64) -> String {
    match rate {
        rate if rate <= 0.0 => "0".into(),
        rate if rate < 10.0 => format!("{rate:.1}"),
        rate if rate < 100_000.0 => format!("{rate:.0}"),
        rate => format!("{:.0}k", rate / 1000.0),
    }
}

pub(super) fn milliseconds(milliseconds: f64) -> String {
    match milliseconds {
        short if short < 10.0 => format!("{short:.1} ms"),
        middle if middle < 1000.0 => format!("{middle:.0} ms"),
        long => format!("{:.1} s", long / 1000.0),
    }
}

// === impl View ===

impl View {
    /// What it is about.
    pub(super) fn title(&self) -> String {
        match self {
            Self::Routes => "routes".into(),
            Self::Services => "services".into(),
            Self::Nodes => "nodes".into(),
            Self::Failures => "failures".into(),
            Self::Route(name) if name.is_empty() => NO_ROUTE.into(),
            Self::Route(name) | Self::Service(name) | Self::Node(name) => printable(name),
            Self::Endpoint { address, .. } => printable(address),
            Self::FailedRequest(failure) => printable(&failure.request_id),
        }
    }
}

// === impl Column ===

impl Column {
    pub(super) fn head(self) -> &'static str {
        match self {
            Self::Text(head) | Self::Number(head) => head,
        }
    }

    pub(super) fn is_number(self) -> bool {
        matches!(self, Self::Number(_))
    }
}

// === impl Row ===

impl Row {
    pub(super) fn new(id: &str, cells: impl IntoIterator<Item = Cell>, detail: Option<View>) -> Self {
        Self { id: id.to_owned(), cells: cells.into_iter().collect(), detail, ..Self::default() }
    }

    /// The same row with the columns of `TRAFFIC`; none: nothing was counted.
    pub(super) fn traffic(mut self, totals: Option<&Totals>) -> Self {
        let Some(totals) = totals else {
            self.cells.extend(TRAFFIC.map(|_| Cell::none()));
            return self;
        };
        let Latencies { p50, p95, p99 } = totals.latency_ms;
        self.sort_keys = SortKeys { rate: totals.rate, errors: totals.error_rate, p99: p99.unwrap_or(0.0) };
        let errors = Cell::from(rate(totals.error_rate)).bad(totals.error_rate > 0.0);
        self.cells.extend([rate(totals.rate).into(), errors]);
        self.cells.extend([p99, p95, p50].map(|latency| Cell::from(&latency.map(milliseconds))));
        self.cells.push(count(totals.requests).into());
        self
    }

    /// Whether a text in lower case stands anywhere in it.
    pub(super) fn matches(&self, text: &str) -> bool {
        self.id.to_lowercase().contains(text)
            || self.cells.iter().any(|cell| cell.text.to_lowercase().contains(text))
    }
}

// === impl Cell ===

impl Cell {
    pub(super) fn none() -> Self {
        "-".into()
    }

    /// The same, marked as a problem or not.
    pub(super) fn bad(self, is_bad: bool) -> Self {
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
