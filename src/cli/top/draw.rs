//! Puts the state of `gogate top` on the screen.
//!
//! Invariants: any size will do, what finds no room is left out; what a colour says, the text says too. Neighbour:
//! `lists` has replaced what could move the cursor.

use gogate_api::{Service, Totals};

use super::{
    line::{BOLD, GAP, Line, PLAIN, REVERSED, Styles, width as columns},
    lists::{List, Snapshot, is_lost, omitted},
    row::{Column, View, milliseconds, percent, rate},
    state::{TABS, TopState},
};
use crate::cli::output::printable;

/// Of all requests, which part may fail before it counts as a problem.
const ERROR_RATIO_MAX: f64 = 0.01;

/// What a text has at least, if it is longer.
const TEXT_WIDTH_MIN: u16 = 12;

/// What a number has at least: columns that change their width all the time are hard to read.
const NUMBER_WIDTH_MIN: u16 = 6;

const HELP: &[&str] = &[
    "1 2 3 4, Tab    routes, services, nodes, failed requests",
    "up down, j k    select a row; also PgUp, PgDn, Home, End",
    "Enter           open it: a route's services, their endpoints, ...",
    "Esc             back; clear the filter",
    "/               show only rows with a text, such as a name or a request id",
    "s               sort by rate, errors, p99, name",
    "Space           pause",
    "q, Ctrl-C       quit",
    "",
    "REQ/S, ERR/S (5xx) and latencies are those of the last ten seconds, of",
    "all nodes together; TOTAL counts since they started. On top, p99 is that",
    "of the slowest node. OK: all nodes respond, one leads, all endpoints are",
    "up, no route lacks one, and fewer than 1 % of the requests fail.",
];

/// The lines of a screen of this size.
pub(super) fn draw((width, height): (u16, u16), state: &TopState, styles: Styles) -> Vec<String> {
    let (height, room) = (usize::from(height), usize::from(height.saturating_sub(3)));
    let (list, selected) = state.list();
    let has_more = list.rows.len() >= room;
    let position = if has_more { format!("{}/{}", selected + 1, list.rows.len()) } else { String::new() };
    let mut lines = vec![summary(width, state, styles), tabs(width, state, &position)];
    if state.is_help {
        lines.extend(HELP.iter().take(room).map(|line| plain(width, line)));
    } else if let (None, Some(problem)) = (&state.seen, &state.problem) {
        // What to do stands at the end of a message, which is often longer than a line.
        let message: Vec<char> = problem.message.chars().collect();
        let broken = message.split(|character| *character == '\n');
        let broken = broken.flat_map(|line| line.chunks(usize::from(width).max(1)));
        lines.extend(broken.take(room).map(|line| plain(width, &line.iter().collect::<String>())));
    } else if list.rows.is_empty() {
        lines.push(plain(width, &state.empty()));
    } else {
        lines.extend(rows(width, room, &list, selected, styles));
    }
    if height > 3 {
        lines.resize(height - 1, String::new());
        lines.push(footer(width, state, list.is_sortable, styles));
    }
    lines.truncate(height);
    lines
}

/// Are we fine?
fn summary(width: u16, state: &TopState, styles: Styles) -> String {
    let mut line = Line::new(width, PLAIN);
    if let Some(problem) = &state.problem {
        line.write(&format!("{}, trying again", problem.title()), styles.bad());
        if let Some(seen) = &state.seen {
            line.write(&format!("; last seen at {}", seen.at), styles.bad());
        }
        return line.finish();
    }
    let Some(seen) = &state.seen else { return plain(width, "connecting ...") };
    let mut facts = facts(seen);
    // What is wrong comes first, and is never what finds no room.
    facts.sort_by_key(|(_, is_bad)| !is_bad);
    if facts[0].1 {
        line.write("PROBLEM", styles.alarm());
    } else {
        line.write("OK", styles.good());
    }
    for (fact, is_bad) in facts {
        line.skip(GAP);
        if line.room() >= columns(&fact) {
            line.write(&fact, if is_bad { styles.bad() } else { PLAIN });
        }
    }
    line.finish()
}

/// The facts that decide it, and whether each is a problem.
fn facts(seen: &Snapshot) -> Vec<(String, bool)> {
    let nodes = &seen.cluster.nodes;
    let up = nodes.iter().filter(|node| !is_lost(node, seen)).count();
    let leader = nodes.iter().find(|node| Some(node.id) == seen.cluster.leader);
    let totals = || seen.stats.nodes.iter().map(|node| &node.totals);
    let requests: f64 = totals().map(|totals| totals.rate).sum();
    let errors: f64 = totals().map(|totals| totals.error_rate).sum();
    let ratio = if requests > 0.0 { errors / requests } else { 0.0 };
    let p99 = |totals: &Totals| totals.latency_ms.p99;
    let p99 = totals().filter_map(p99).max_by(f64::total_cmp);
    let services = &seen.backends.services;
    let (well, count) =
        services.iter().map(Service::up).fold((0, 0), |sum, own| (sum.0 + own.0, sum.1 + own.1));
    let empty = match services.iter().filter(|service| service.lacks_endpoints()).count() {
        0 => None,
        1 => Some(("1 service without endpoints".to_owned(), true)),
        many => Some((format!("{many} services without endpoints"), true)),
    };
    let facts = [
        (format!("{up}/{} nodes", nodes.len()), up < nodes.len()),
        leader
            .map_or(("no leader".into(), true), |node| (format!("leader {}", printable(&node.name)), false)),
        (format!("{} req/s", rate(requests)), false),
        (format!("{} 5xx", percent(ratio)), ratio >= ERROR_RATIO_MAX),
        (format!("p99 {}", p99.map_or_else(|| "-".into(), milliseconds)), false),
        (format!("{well}/{count} endpoints"), well < count),
    ];
    facts.into_iter().chain(empty).collect()
}

/// The views, or the path to the one that is shown; on the right, which row is selected if not all are seen,
/// and what time is shown.
fn tabs(width: u16, state: &TopState, position: &str) -> String {
    let mut line = Line::new(width, PLAIN);
    let opened = &state.path[1..];
    if opened.is_empty() {
        for (place, (name, _)) in TABS.iter().enumerate() {
            let is_shown = place == state.tab();
            line.write(&format!(" {} {name} ", place + 1), if is_shown { REVERSED } else { PLAIN });
        }
    } else {
        line.write(TABS[state.tab()].0, PLAIN);
        for place in opened {
            line.write(&format!(" > {}", place.view.title()), PLAIN);
        }
    }
    if let Some(seen) = &state.seen {
        if let View::Service(name) = &state.place().view
            && let omitted @ 1.. = omitted(&seen.backends, name)
        {
            line.write(&format!("  ({omitted} more endpoints are not listed)"), BOLD);
        }
        let paused = if state.is_paused { "PAUSED at " } else { "" };
        line.write_right(&format!("  {position}  {paused}{}", seen.at));
    }
    line.finish()
}

/// The head, and as many rows as there is room for, around the selected one.
fn rows(width: u16, room: usize, list: &List, selected: usize, styles: Styles) -> Vec<String> {
    let Some(room) = room.checked_sub(1) else { return Vec::new() };
    let widths = widths(list, width);
    let mut head = Line::new(width, PLAIN);
    for (column, width) in list.columns.iter().zip(&widths) {
        head.cell(column.head(), *width, column.is_number(), BOLD);
    }
    let first = selected.saturating_sub(room / 2).min(list.rows.len().saturating_sub(room));
    let rows = list.rows.iter().enumerate().skip(first).take(room).map(|(place, row)| {
        let mut line = Line::new(width, if place == selected { REVERSED } else { PLAIN });
        for ((column, cell), width) in list.columns.iter().zip(&row.cells).zip(&widths) {
            line.cell(&cell.text, *width, column.is_number(), if cell.is_bad { styles.bad() } else { PLAIN });
        }
        line.finish()
    });
    std::iter::once(head.finish()).chain(rows).collect()
}

/// The widths of the columns that find room; texts share what numbers leave.
fn widths(list: &List, room: u16) -> Vec<u16> {
    let wanted = |(place, column): (usize, &Column)| {
        let cells = list.rows.iter().filter_map(|row| row.cells.get(place)).map(|cell| columns(&cell.text));
        let widest = cells.max().unwrap_or(0).max(columns(column.head()));
        match column {
            Column::Text(_) => (widest.min(TEXT_WIDTH_MIN), widest),
            Column::Number(_) => (widest.max(NUMBER_WIDTH_MIN), widest.max(NUMBER_WIDTH_MIN)),
        }
    };
    let mut left = room;
    let mut widths = Vec::new();
    for (least, wanted) in list.columns.iter().enumerate().map(wanted) {
        let taken = if widths.is_empty() { least } else { least.saturating_add(GAP) };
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

/// What is typed, or what can be done.
fn footer(width: u16, state: &TopState, is_sortable: bool, styles: Styles) -> String {
    let mut line = Line::new(width, PLAIN);
    let filter = &state.place().filter;
    if state.is_typing {
        line.write(&format!("/{filter}_"), BOLD);
        line.write("   Enter keep  Esc clear", PLAIN);
    } else if let (Some(_), Some(problem)) = (&state.seen, &state.problem) {
        line.write(problem.message.lines().next().unwrap_or_default(), styles.bad());
    } else {
        if !filter.is_empty() {
            line.write(&format!("/{filter}"), BOLD);
            line.skip(GAP);
        }
        line.write("q quit  ? help  Enter open  Esc back  / filter  Space pause", PLAIN);
        if is_sortable {
            line.write(&format!("  s sort: {}", state.sort.name()), PLAIN);
        }
    }
    line.finish()
}

fn plain(width: u16, text: &str) -> String {
    let mut line = Line::new(width, PLAIN);
    line.write(&printable(text), PLAIN);
    line.finish()
}
