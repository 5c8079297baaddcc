//! Renders the state of `gogate top` as screen lines.
//!
//! Any terminal size works, because content that does not fit is omitted. Colour is never the only indication
//! of a problem. Cell text arrives with its control characters already escaped.

use gogate_api::{Service, Totals};

use super::{
    line::{BOLD, COLUMN_GAP, Line, PLAIN, REVERSED, Styles, width as columns},
    lists::{List, Snapshot, is_unreachable, omitted_endpoint_count},
    row::{Column, View, format_milliseconds, format_percent, format_rate},
    state::{TABS, TopState},
};
use crate::cli::{config::trial::describe_regression, output::printable};

/// Fraction of failed requests at which the summary reports a problem.
const ERROR_RATIO_MAX: f64 = 0.01;

/// Minimum width to which a text column is truncated.
const TEXT_WIDTH_MIN: u16 = 12;

/// Minimum width to which the first column is truncated on a terminal of at least [`STANDARD_WIDTH`]. It fits
/// any IPv4 address with a port, so that endpoints remain distinguishable.
const NAME_WIDTH_MIN: u16 = 21;

/// The default width of most terminals.
const STANDARD_WIDTH: u16 = 80;

/// Minimum width of a numeric column, so that the layout stays stable as the values change.
const NUMBER_WIDTH_MIN: u16 = 6;

const HELP: &[&str] = &[
    "1 2 3 4, Tab    routes, services, nodes, failed requests",
    "up down, j k    select a row; also PgUp, PgDn, Home, End",
    "Enter           show details: a route's services, their endpoints, ...",
    "Esc             back; clear the filter",
    "/               filter rows by text, such as a name or a request id",
    "s               sort by rate, errors, p99, name",
    "Space           pause",
    "q, Ctrl-C       quit",
    "",
    "REQ/S, ERR/S (5xx) and latencies cover the last ten seconds on all",
    "nodes; TOTAL counts since startup. The top line shows the slowest node's",
    "p99. OK means that all nodes respond, there is a leader, all endpoints are",
    "up, every route has an endpoint, fewer than 1 % of the requests fail, and no",
    "errors jumped after a recent change.",
];

/// Renders the whole screen for the given terminal size.
pub(super) fn draw((width, height): (u16, u16), state: &TopState, styles: Styles) -> Vec<String> {
    let (height, alert) = (usize::from(height), render_regression(width, state, styles));
    let available = height.saturating_sub(3 + alert.len());
    let (list, selected) = state.visible_rows_and_selection();
    let has_more = list.rows.len() >= available;
    let position = if has_more { format!("{}/{}", selected + 1, list.rows.len()) } else { String::new() };
    let mut lines = vec![render_summary(width, state, styles)];
    lines.extend(alert);
    lines.push(render_tabs(width, state, &position));
    if state.is_help {
        lines.extend(HELP.iter().take(available).map(|line| unstyled_line(width, line)));
    } else if let (None, Some(problem)) = (&state.snapshot, &state.problem) {
        // Wrap the error instead of truncating it, because the advice comes at the end of the message.
        let message: Vec<char> = problem.message.chars().collect();
        let broken = message.split(|character| *character == '\n');
        let broken = broken.flat_map(|line| line.chunks(usize::from(width).max(1)));
        lines.extend(
            broken.take(available).map(|line| unstyled_line(width, &line.iter().collect::<String>())),
        );
    } else if list.rows.is_empty() {
        lines.push(unstyled_line(width, &state.empty_message()));
    } else {
        lines.extend(render_rows(width, available, &list, selected, styles));
    }
    if height > 3 {
        lines.resize(height - 1, String::new());
        lines.push(render_footer(width, state, list.is_sortable, styles));
    }
    lines.truncate(height);
    lines
}

/// Renders the top line, which summarizes the health of the cluster.
fn render_summary(width: u16, state: &TopState, styles: Styles) -> String {
    let mut line = Line::new(width, PLAIN);
    if let Some(problem) = &state.problem {
        line.write(&format!("{}, trying again", problem.title()), styles.problem_style());
        if let Some(snapshot) = &state.snapshot {
            line.write(&format!("; last seen at {}", snapshot.at), styles.problem_style());
        }
        return line.finish();
    }
    let Some(snapshot) = &state.snapshot else { return unstyled_line(width, "connecting ...") };
    let mut indicators = health_indicators(snapshot);
    // Sort problems first, so that a narrow terminal drops the healthy indicators instead.
    indicators.sort_by_key(|(_, is_bad)| !is_bad);
    if indicators[0].1 {
        line.write("PROBLEM", styles.alarm_style());
    } else {
        line.write("OK", styles.healthy_style());
    }
    for (indicator, is_bad) in indicators {
        line.skip(COLUMN_GAP);
        if line.remaining_columns() >= columns(&indicator) {
            line.write(&indicator, if is_bad { styles.problem_style() } else { PLAIN });
        }
    }
    line.finish()
}

/// Renders the latest jump of errors after a change, with the command that undoes the change.
fn render_regression(width: u16, state: &TopState, styles: Styles) -> Vec<String> {
    let regression = state.snapshot.as_ref().and_then(|snapshot| snapshot.rollouts.regressions.first());
    let render = |text: String| {
        let mut line = Line::new(width, PLAIN);
        line.write(&printable(&text), styles.problem_style());
        line.finish()
    };
    regression.into_iter().flat_map(describe_regression).map(render).collect()
}

/// Returns the health indicators of the summary line as `(text, is_problem)`.
fn health_indicators(snapshot: &Snapshot) -> Vec<(String, bool)> {
    let nodes = &snapshot.cluster.nodes;
    let up = nodes.iter().filter(|node| !is_unreachable(node, snapshot)).count();
    let leader = nodes.iter().find(|node| Some(node.id) == snapshot.cluster.leader);
    let totals = || snapshot.stats.nodes.iter().map(|node| &node.totals);
    let requests: f64 = totals().map(|totals| totals.rate).sum();
    let errors: f64 = totals().map(|totals| totals.error_rate).sum();
    let ratio = if requests > 0.0 { errors / requests } else { 0.0 };
    let p99 = |totals: &Totals| totals.latency_ms.p99;
    let p99 = totals().filter_map(p99).max_by(f64::total_cmp);
    let services = &snapshot.backends.services;
    let (healthy, count) =
        services.iter().map(Service::up).fold((0, 0), |sum, own| (sum.0 + own.0, sum.1 + own.1));
    let empty = match services.iter().filter(|service| service.lacks_endpoints()).count() {
        0 => None,
        1 => Some(("1 service without endpoints".to_owned(), true)),
        many => Some((format!("{many} services without endpoints"), true)),
    };
    let indicators = [
        (format!("{up}/{} nodes", nodes.len()), up < nodes.len()),
        leader
            .map_or(("no leader".into(), true), |node| (format!("leader {}", printable(&node.name)), false)),
        (format!("{} req/s", format_rate(requests)), false),
        (format!("{} 5xx", format_percent(ratio)), ratio >= ERROR_RATIO_MAX),
        (format!("p99 {}", p99.map_or_else(|| "-".into(), format_milliseconds)), false),
        (format!("{healthy}/{count} endpoints"), healthy < count),
    ];
    let client_errors: f64 = totals().map(|totals| totals.client_error_rate).sum();
    let client_errors =
        (client_errors > 0.0).then(|| (format!("{} 4xx", format_percent(client_errors / requests)), false));
    let regression = snapshot.rollouts.regressions.first();
    let regression =
        regression.map(|regression| (format!("errors since version {}", regression.version), true));
    regression.into_iter().chain(indicators).chain(empty).chain(client_errors).collect()
}

/// Renders the tab bar, or breadcrumbs in a detail view. The scroll position and the time of the snapshot
/// appear on the right.
fn render_tabs(width: u16, state: &TopState, position: &str) -> String {
    let mut line = Line::new(width, PLAIN);
    let opened = &state.path[1..];
    if opened.is_empty() {
        for (index, (name, _)) in TABS.iter().enumerate() {
            let is_shown = index == state.active_tab_index();
            line.write(&format!(" {} {name} ", index + 1), if is_shown { REVERSED } else { PLAIN });
        }
    } else {
        line.write(TABS[state.active_tab_index()].0, PLAIN);
        for level in opened {
            line.write(&format!(" > {}", level.view.title()), PLAIN);
        }
    }
    if let Some(snapshot) = &state.snapshot {
        if let View::Service(name) = &state.current_view().view
            && let omitted @ 1.. = omitted_endpoint_count(&snapshot.backends, name)
        {
            line.write(&format!("  ({omitted} more endpoints are not listed)"), BOLD);
        }
        let paused = if state.is_paused { "PAUSED at " } else { "" };
        line.write_right(&format!("  {position}  {paused}{}", snapshot.at));
    }
    line.finish()
}

/// Renders the table header and as many rows around the selection as fit.
fn render_rows(width: u16, available: usize, list: &List, selected: usize, styles: Styles) -> Vec<String> {
    let Some(available) = available.checked_sub(1) else { return Vec::new() };
    let widths = column_widths(list, width);
    let mut head = Line::new(width, PLAIN);
    for (column, width) in list.columns.iter().zip(&widths) {
        head.write_cell(column.header_text(), *width, column.is_number(), BOLD);
    }
    let first = selected.saturating_sub(available / 2).min(list.rows.len().saturating_sub(available));
    let rows = list.rows.iter().enumerate().skip(first).take(available).map(|(index, row)| {
        let mut line = Line::new(width, if index == selected { REVERSED } else { PLAIN });
        for ((column, cell), width) in list.columns.iter().zip(&row.cells).zip(&widths) {
            line.write_cell(
                &cell.text,
                *width,
                column.is_number(),
                if cell.is_bad { styles.problem_style() } else { PLAIN },
            );
        }
        line.finish()
    });
    std::iter::once(head.finish()).chain(rows).collect()
}

/// Returns the widths of the columns that fit. Text columns share the space left by the numeric columns.
fn column_widths(list: &List, available: u16) -> Vec<u16> {
    let wanted = |(index, column): (usize, &Column)| {
        let cells = list.rows.iter().filter_map(|row| row.cells.get(index)).map(|cell| columns(&cell.text));
        let widest = cells.max().unwrap_or(0).max(columns(column.header_text()));
        match column {
            Column::Text(_) if index == 0 && available >= STANDARD_WIDTH => {
                (widest.min(NAME_WIDTH_MIN), widest)
            }
            Column::Text(_) => (widest.min(TEXT_WIDTH_MIN), widest),
            Column::Number(_) => (widest.max(NUMBER_WIDTH_MIN), widest.max(NUMBER_WIDTH_MIN)),
        }
    };
    let mut left = available;
    let mut widths = Vec::new();
    for (least, wanted) in list.columns.iter().enumerate().map(wanted) {
        let taken = if widths.is_empty() { least } else { least.saturating_add(COLUMN_GAP) };
        let Some(rest) = left.checked_sub(taken) else { break };
        left = rest;
        widths.push((least, wanted));
    }
    let widen = |(least, wanted): (u16, u16)| {
        let more = (wanted - least).min(left);
        left -= more;
        least + more
    };
    widths.into_iter().map(widen).collect()
}

/// Renders the bottom line, which shows the filter being typed, the latest error or the key hints.
fn render_footer(width: u16, state: &TopState, is_sortable: bool, styles: Styles) -> String {
    let mut line = Line::new(width, PLAIN);
    let filter = &state.current_view().filter;
    if state.is_typing {
        line.write(&format!("/{filter}_"), BOLD);
        line.write("   Enter keep  Esc clear", PLAIN);
    } else if let (Some(_), Some(problem)) = (&state.snapshot, &state.problem) {
        line.write(problem.message.lines().next().unwrap_or_default(), styles.problem_style());
    } else {
        if !filter.is_empty() {
            line.write(&format!("/{filter}"), BOLD);
            line.skip(COLUMN_GAP);
        }
        line.write("q quit  ? help  Enter open  Esc back  / filter  Space pause", PLAIN);
        if is_sortable {
            line.write(&format!("  s sort: {}", state.sort.name()), PLAIN);
        }
    }
    line.finish()
}

fn unstyled_line(width: u16, text: &str) -> String {
    let mut line = Line::new(width, PLAIN);
    line.write(&printable(text), PLAIN);
    line.finish()
}
