//! The UI state of `gogate top` and its key handling. This module does no I/O and reads no clock.

use super::{
    lists::{List, Snapshot, omitted_endpoint_count},
    row::{Row, View},
    terminal::Key,
};

/// Maximum length of the filter, in characters.
const FILTER_CHARS_MAX: usize = 64;

/// Number of rows that PageUp and PageDown move the selection.
const ROWS_PER_PAGE: isize = 10;

/// The top-level views, selected by the keys 1 to 4.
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

/// Data that the current view needs in addition to the data fetched on every refresh.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum ExtraData {
    Nothing,
    Failures,
    /// All endpoints of this service. They need their own request, because the response for all services may
    /// omit some.
    Service(String),
}

/// The error from a failed refresh.
pub(super) struct RefreshError {
    pub(super) is_refusal: bool,
    pub(super) message: String,
}

pub(super) struct TopState {
    pub(super) snapshot: Option<Snapshot>,
    pub(super) problem: Option<RefreshError>,
    /// The navigation stack. The last element is the current view.
    pub(super) path: Vec<ViewState>,
    pub(super) sort: Sort,
    pub(super) is_paused: bool,
    pub(super) is_typing: bool,
    pub(super) is_help: bool,
}

/// An open view with its filter and selection.
pub(super) struct ViewState {
    pub(super) view: View,
    /// Only rows that have this text somewhere are shown.
    pub(super) filter: String,
    /// The index and id of the selected row. The id is `None` for the first row, so that the selection stays
    /// at the top when rows are reordered.
    selected: (usize, Option<String>),
}

impl TopState {
    pub(super) fn new() -> Self {
        Self {
            snapshot: None,
            problem: None,
            path: vec![ViewState::new(View::Routes)],
            sort: Sort::Rate,
            is_paused: false,
            is_typing: false,
            is_help: false,
        }
    }

    /// Stores the result of a refresh. After an error, the previous snapshot remains visible.
    pub(super) fn update(&mut self, snapshot: Result<Snapshot, RefreshError>) {
        match snapshot {
            Ok(snapshot) => {
                self.snapshot = Some(snapshot);
                self.problem = None;
            }
            Err(problem) => self.problem = Some(problem),
        }
    }

    pub(super) fn extra_data_to_fetch(&self) -> ExtraData {
        match &self.current_view().view {
            View::Failures | View::FailedRequest(_) => ExtraData::Failures,
            View::Service(service) | View::Endpoint { service, .. } => ExtraData::Service(service.clone()),
            View::Routes | View::Route(_) | View::Services | View::Nodes | View::Node(_) => {
                ExtraData::Nothing
            }
        }
    }

    /// The text of a view that has no rows.
    pub(super) fn empty_message(&self) -> String {
        let ViewState { view, filter, .. } = self.current_view();
        if !filter.is_empty() {
            return format!("no rows match `{filter}`");
        }
        let text = match (&self.snapshot, view) {
            (None, _) => "",
            (Some(snapshot), View::Failures) if snapshot.failures.is_none() => "not requested yet",
            (_, View::Failures) => "no request has failed",
            (_, View::Routes) => "no requests yet",
            (_, View::Services) => "no services",
            (Some(snapshot), View::Service(name)) if omitted_endpoint_count(&snapshot.backends, name) > 0 => {
                "not listed"
            }
            (_, View::Service(_)) => "no endpoints",
            _ => "no longer available",
        };
        text.to_owned()
    }

    pub(super) fn current_view(&self) -> &ViewState {
        self.path.last().expect("the navigation stack is never empty")
    }

    fn current_view_mut(&mut self) -> &mut ViewState {
        self.path.last_mut().expect("the navigation stack is never empty")
    }

    /// Returns the filtered and sorted rows of the current view, and the index of the selected row.
    pub(super) fn visible_rows_and_selection(&self) -> (List, usize) {
        let current = self.current_view();
        let nothing = Snapshot::default();
        let mut list = List::new(&current.view, self.snapshot.as_ref().unwrap_or(&nothing));
        let filter = current.filter.to_lowercase();
        list.rows.retain(|row| row.matches(&filter));
        if list.is_sortable {
            list.rows.sort_by(|a, b| self.sort.compare(a, b));
        }
        let (at, id) = &current.selected;
        let found = id.as_ref().and_then(|id| list.rows.iter().position(|row| row.id == *id));
        let selected = found.unwrap_or(*at).min(list.rows.len().saturating_sub(1));
        (list, selected)
    }

    /// Handles a key press. Returns `false` if the user quits.
    pub(super) fn handle_key(&mut self, key: Key) -> bool {
        if let Key::Control(character) = key {
            return character != 'c';
        }
        if self.is_typing {
            self.edit_filter(key);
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
            Key::Tab | Key::Right => self.open_tab(self.active_tab_index() + 1),
            Key::BackTab | Key::Left => self.open_tab(self.active_tab_index() + TABS.len() - 1),
            Key::Up | Key::Character('k') => self.move_selection(-1),
            Key::Down | Key::Character('j') => self.move_selection(1),
            Key::PageUp => self.move_selection(-ROWS_PER_PAGE),
            Key::PageDown => self.move_selection(ROWS_PER_PAGE),
            Key::Home => self.move_selection(isize::MIN),
            Key::End => self.move_selection(isize::MAX),
            Key::Enter => self.open_selected(),
            Key::Escape | Key::Backspace => self.clear_filter_or_go_back(),
            _ => {}
        }
        true
    }

    /// Returns the index of the active tab.
    pub(super) fn active_tab_index(&self) -> usize {
        TABS.iter().position(|(_, view)| *view == self.path[0].view).unwrap_or(0)
    }

    fn open_tab(&mut self, tab: usize) {
        self.path = vec![ViewState::new(TABS[tab % TABS.len()].1.clone())];
    }

    fn move_selection(&mut self, by: isize) {
        let (list, selected) = self.visible_rows_and_selection();
        let last = list.rows.len().saturating_sub(1);
        let selected = selected.saturating_add_signed(by).min(last);
        let id = list.rows.get(selected).filter(|_| selected > 0).map(|row| row.id.clone());
        self.current_view_mut().selected = (selected, id);
    }

    fn open_selected(&mut self) {
        let (mut list, selected) = self.visible_rows_and_selection();
        if selected < list.rows.len()
            && let Some(view) = list.rows.swap_remove(selected).detail
        {
            self.path.push(ViewState::new(view));
        }
    }

    /// Clears the filter if there is one, otherwise returns to the previous view.
    fn clear_filter_or_go_back(&mut self) {
        if !self.current_view().filter.is_empty() {
            self.current_view_mut().filter.clear();
        } else if self.path.len() > 1 {
            self.path.pop();
        }
    }

    fn edit_filter(&mut self, key: Key) {
        let filter = &mut self.current_view_mut().filter;
        match key {
            Key::Character(character) if filter.chars().count() < FILTER_CHARS_MAX => filter.push(character),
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

impl RefreshError {
    pub(super) fn title(&self) -> &'static str {
        if self.is_refusal { "REFUSED" } else { "NO CONNECTION" }
    }
}

impl ViewState {
    fn new(view: View) -> Self {
        Self { view, filter: String::new(), selected: (0, None) }
    }
}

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

    /// Orders rows by descending value. Ties are broken by name, so that rows do not jump between refreshes.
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
