//! What `gogate top` knows and shows, and what each key does to it.
//!
//! Invariant: nothing here awaits, draws or reads a clock. Neighbours: `top` feeds it, `draw` shows it.

use super::{
    lists::{List, Snapshot, omitted},
    row::{Row, View},
    terminal::Key,
};

/// Characters of a filter.
const FILTER_MAX: usize = 64;

/// Rows that a page key moves by.
const PAGE: isize = 10;

/// The views that have a key of their own: 1, 2, …
pub(super) const TABS: [(&str, View); 4] = [
    ("Routes", View::Routes),
    ("Services", View::Services),
    ("Nodes", View::Nodes),
    ("Failures", View::Failures),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sort {
    Rate,
    Errors,
    P99,
    Name,
}

/// What the view that is shown requires beside what is always requested.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Needs {
    Nothing,
    Failures,
    /// The endpoints of this service, of which a long list may lack some.
    Service(String),
}

/// Why there is nothing newer to see.
pub(super) struct Problem {
    pub(super) is_refusal: bool,
    pub(super) message: String,
}

pub(super) struct TopState {
    pub(super) seen: Option<Snapshot>,
    pub(super) problem: Option<Problem>,
    /// The path to the view that is shown, which is the last one.
    pub(super) path: Vec<Place>,
    pub(super) sort: Sort,
    pub(super) is_paused: bool,
    pub(super) is_typing: bool,
    pub(super) is_help: bool,
}

/// A view, and what is chosen in it.
pub(super) struct Place {
    pub(super) view: View,
    /// Only rows that have this text somewhere are shown.
    pub(super) filter: String,
    /// Its place, and its id unless it is the first: the first row is whichever is on top.
    selected: (usize, Option<String>),
}

// === impl TopState ===

impl TopState {
    pub(super) fn new() -> Self {
        Self {
            seen: None,
            problem: None,
            path: vec![Place::new(View::Routes)],
            sort: Sort::Rate,
            is_paused: false,
            is_typing: false,
            is_help: false,
        }
    }

    /// Takes what was seen, or why nothing was; what was seen before stays.
    pub(super) fn update(&mut self, seen: Result<Snapshot, Problem>) {
        match seen {
            Ok(seen) => {
                self.seen = Some(seen);
                self.problem = None;
            }
            Err(problem) => self.problem = Some(problem),
        }
    }

    pub(super) fn needs(&self) -> Needs {
        match &self.place().view {
            View::Failures | View::FailedRequest(_) => Needs::Failures,
            View::Service(service) | View::Endpoint { service, .. } => Needs::Service(service.clone()),
            View::Routes | View::Route(_) | View::Services | View::Nodes | View::Node(_) => Needs::Nothing,
        }
    }

    /// The text of a view that has no rows.
    pub(super) fn empty(&self) -> String {
        let Place { view, filter, .. } = self.place();
        if !filter.is_empty() {
            return format!("nothing has `{filter}` in it");
        }
        let text = match (&self.seen, view) {
            (None, _) => "",
            (Some(seen), View::Failures) if seen.failures.is_none() => "not requested yet",
            (_, View::Failures) => "no request has failed",
            (_, View::Routes) => "no requests yet",
            (_, View::Services) => "no services",
            (Some(seen), View::Service(name)) if omitted(&seen.backends, name) > 0 => "not listed",
            (_, View::Service(_)) => "no endpoints",
            _ => "nothing is left of it",
        };
        text.to_owned()
    }

    pub(super) fn place(&self) -> &Place {
        self.path.last().expect("the path begins with a view that no key leaves")
    }

    fn place_mut(&mut self) -> &mut Place {
        self.path.last_mut().expect("the path begins with a view that no key leaves")
    }

    /// The rows of the view that is shown, in order, and which of them is selected.
    pub(super) fn list(&self) -> (List, usize) {
        let place = self.place();
        let nothing = Snapshot::default();
        let mut list = List::new(&place.view, self.seen.as_ref().unwrap_or(&nothing));
        let filter = place.filter.to_lowercase();
        list.rows.retain(|row| row.matches(&filter));
        if list.is_sortable {
            list.rows.sort_by(|a, b| self.sort.compare(a, b));
        }
        let (at, id) = &place.selected;
        let found = id.as_ref().and_then(|id| list.rows.iter().position(|row| row.id == *id));
        let selected = found.unwrap_or(*at).min(list.rows.len().saturating_sub(1));
        (list, selected)
    }

    /// Handles a key; false: the user quits.
    pub(super) fn press(&mut self, key: Key) -> bool {
        if let Key::Control(character) = key {
            return character != 'c';
        }
        if self.is_typing {
            self.type_filter(key);
            return true;
        }
        if std::mem::take(&mut self.is_help) {
            return key != Key::Character('q');
        }
        match key {
            Key::Character('q') => return false,
            Key::Character('?' | 'h') => self.is_help = true,
            Key::Character(' ') => self.is_paused = !self.is_paused,
            Key::Character('/') => self.is_typing = true,
            Key::Character('s') => self.sort = self.sort.next(),
            Key::Character(digit @ '1'..='4') => self.open_tab(digit as usize - '1' as usize),
            Key::Tab | Key::Right => self.open_tab(self.tab() + 1),
            Key::BackTab | Key::Left => self.open_tab(self.tab() + TABS.len() - 1),
            Key::Up | Key::Character('k') => self.select(-1),
            Key::Down | Key::Character('j') => self.select(1),
            Key::PageUp => self.select(-PAGE),
            Key::PageDown => self.select(PAGE),
            Key::Home => self.select(isize::MIN),
            Key::End => self.select(isize::MAX),
            Key::Enter => self.open_selected(),
            Key::Escape | Key::Backspace => self.back(),
            _ => {}
        }
        true
    }

    /// The tab that the path begins with.
    pub(super) fn tab(&self) -> usize {
        TABS.iter().position(|(_, view)| *view == self.path[0].view).unwrap_or(0)
    }

    fn open_tab(&mut self, tab: usize) {
        self.path = vec![Place::new(TABS[tab % TABS.len()].1.clone())];
    }

    fn select(&mut self, by: isize) {
        let (list, selected) = self.list();
        let last = list.rows.len().saturating_sub(1);
        let selected = selected.saturating_add_signed(by).min(last);
        let id = list.rows.get(selected).filter(|_| selected > 0).map(|row| row.id.clone());
        self.place_mut().selected = (selected, id);
    }

    fn open_selected(&mut self) {
        let (mut list, selected) = self.list();
        if selected < list.rows.len()
            && let Some(view) = list.rows.swap_remove(selected).detail
        {
            self.path.push(Place::new(view));
        }
    }

    /// Shows all rows again, or the view before.
    fn back(&mut self) {
        if !self.place().filter.is_empty() {
            self.place_mut().filter.clear();
        } else if self.path.len() > 1 {
            self.path.pop();
        }
    }

    fn type_filter(&mut self, key: Key) {
        let filter = &mut self.place_mut().filter;
        match key {
            Key::Character(character) if filter.chars().count() < FILTER_MAX => filter.push(character),
            Key::Backspace => drop(filter.pop()),
            Key::Enter => self.is_typing = false,
            Key::Escape => {
                filter.clear();
                self.is_typing = false;
            }
            _ => {}
        }
    }
}

// === impl Problem ===

impl Problem {
    pub(super) fn title(&self) -> &'static str {
        if self.is_refusal { "REFUSED" } else { "NO CONNECTION" }
    }
}

// === impl Place ===

impl Place {
    fn new(view: View) -> Self {
        Self { view, filter: String::new(), selected: (0, None) }
    }
}

// === impl Sort ===

impl Sort {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Rate => "rate",
            Self::Errors => "errors",
            Self::P99 => "p99",
            Self::Name => "name",
        }
    }

    fn next(self) -> Self {
        match self {
            Self::Rate => Self::Errors,
            Self::Errors => Self::P99,
            Self::P99 => Self::Name,
            Self::Name => Self::Rate,
        }
    }

    /// The largest first; what is equal by name, so that rows do not jump.
    fn compare(self, a: &Row, b: &Row) -> std::cmp::Ordering {
        let ordering = match self {
            Self::Rate => b.sort_keys.rate.total_cmp(&a.sort_keys.rate),
            Self::Errors => b.sort_keys.errors.total_cmp(&a.sort_keys.errors),
            Self::P99 => b.sort_keys.p99.total_cmp(&a.sort_keys.p99),
            Self::Name => std::cmp::Ordering::Equal,
        };
        ordering.then_with(|| a.id.cmp(&b.id))
    }
}
