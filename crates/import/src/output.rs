//! The result of an import: a gateway document, and notes about everything that could not be translated.

use std::collections::BTreeSet;

use gogate_config::{
    Problem,
    spec::{DocumentSpec, Map, PolicySpec, Shorthand, one_line},
};

/// The maximum number of characters of the original configuration that a note quotes.
const QUOTED_CHARS_MAX: usize = 160;

const UNUSED_ACCESS_RULE_HINT: &str = "no route has this access rule: add it when you complete its routes";

/// A gateway document together with the work that is left for the operator.
#[derive(Debug, Default)]
pub struct Translation {
    /// The translated document. It may lack values that the original does not contain, such as certificate files.
    pub document: DocumentSpec,
    /// General advice to read before applying the document.
    pub advice: BTreeSet<&'static str>,
    /// Untranslated settings that do not belong to a single route.
    pub notes: Vec<Note>,
    /// The origin of each route, in the order of `document.routes`.
    pub origins: Vec<RouteOrigin>,
    /// Set if gogate may determine client addresses differently from the imported proxy. Routes that filter
    /// by IP address then respond with 503.
    pub(super) client_ip_note: Option<Note>,
    /// The translated access rules, each with the note that it gets if no route of the document has its policy.
    access_rules: Vec<(PolicySpec, Note)>,
}

/// Information about a translated route that the gateway document cannot express.
#[derive(Debug)]
pub struct RouteOrigin {
    /// The untranslated setting because of which the route responds with 503.
    pub note: Option<Note>,
    /// The index of the Traefik router that produced this route, in the list passed to
    /// [`translate_routers`](crate::routers::translate_routers).
    pub router: Option<usize>,
    /// The positions in the route's `policies` list of the policies that are declared outside the translated
    /// document.
    pub external_policies: Vec<usize>,
}

/// A setting of the original configuration that the operator has to translate by hand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The source position, such as `line 3`. The file name comes first if there are several files.
    pub position: String,
    /// The original setting, truncated if it is long.
    pub original: String,
    /// The reason or a suggested replacement; may be empty.
    pub hint: String,
}

/// Returns the name of an entry that equals `value`, inserting one if necessary.
///
/// Use [`insert_new`] for rate limits, because two limits with equal settings must count requests separately.
pub(super) fn find_or_insert<T: PartialEq>(section: &mut Map<T>, hint: &str, value: T) -> String {
    let existing = section.iter().find(|(_, entry)| **entry == value).map(|(name, _)| name.clone());
    existing.unwrap_or_else(|| insert_new(section, hint, value))
}

/// Inserts `value` under an unused name derived from `hint`, and returns that name.
pub(super) fn insert_new<T>(section: &mut Map<T>, hint: &str, value: T) -> String {
    let name = unique_name(hint, section.keys().map(String::as_str));
    section.insert(name.clone(), value);
    name
}

/// Derives a valid name from `hint`, and appends a number if that name is taken.
pub(super) fn unique_name<'a>(hint: &str, taken: impl Iterator<Item = &'a str>) -> String {
    let words = hint.split(|c: char| !(c.is_ascii_alphanumeric() || "_.".contains(c)));
    let words = words.map(|word| word.trim_matches(['.', '_'])).filter(|word| !word.is_empty());
    let base = words.take(12).collect::<Vec<_>>().join("-");
    let base = if base.is_empty() { "default" } else { &base[..base.len().min(100)] };
    let taken: Vec<&str> = taken.filter(|name| name.starts_with(base)).collect();
    let numbered = (taken.len() + 1..).map(|number| format!("{base}-{number}"));
    let mut names = std::iter::once(base.to_owned()).chain(numbered);
    names.find(|name| !taken.contains(&name.as_str())).unwrap_or_default()
}

/// Validates a fragment of a document and returns its first problem.
pub(super) fn first_problem(fragment: &DocumentSpec) -> Option<Problem> {
    fragment.validate().err()?.into_iter().next()
}

impl Note {
    pub(super) fn new(position: &str, original: &str, hint: &str) -> Self {
        let end = original.char_indices().nth(QUOTED_CHARS_MAX).map(|(end, _)| end);
        let original = end.map_or_else(|| original.to_owned(), |end| format!("{}…", &original[..end]));
        Self { position: position.to_owned(), original, hint: hint.to_owned() }
    }

    /// Formats the setting and the hint as a single line without control characters.
    #[must_use]
    pub fn message(&self) -> String {
        let Self { original, hint, .. } = self;
        if hint.is_empty() { one_line(original) } else { one_line(&format!("{original} ({hint})")) }
    }
}

impl Translation {
    /// Sets the trusted proxies. If `networks` is `None`, the setting could not be translated and `note` is recorded instead.
    pub(super) fn set_trusted_proxies(&mut self, networks: Option<Vec<String>>, note: Note) {
        self.client_ip_note = networks.is_none().then_some(note);
        self.notes.extend(self.client_ip_note.clone());
        self.document.trusted_proxies = networks.into_iter().flatten().map(Shorthand::Short).collect();
    }

    pub(super) fn add_note(&mut self, note: Note) {
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    /// Like [`Self::add_note`], without taking quadratic time for many notes.
    pub(super) fn add_notes(&mut self, notes: Vec<Note>) {
        let key = |note: &Note| (note.position.clone(), note.original.clone(), note.hint.clone());
        let mut known = BTreeSet::new();
        known.extend(self.visible_notes().map(key));
        self.notes.extend(notes.into_iter().filter(|note| known.insert(key(note))));
    }

    /// Returns the general notes and those of the routes.
    pub(super) fn visible_notes(&self) -> impl Iterator<Item = &Note> {
        self.notes.iter().chain(self.origins.iter().filter_map(|origin| origin.note.as_ref()))
    }

    /// Records the source of `policy` if the policy restricts access. Its routes may still be replaced with a 503
    /// because of another setting, and [`Self::note_unused_access_rules`] then names the source.
    pub(super) fn track_access_rule(&mut self, policy: &PolicySpec, position: &str, name: &str) {
        let authenticates = policy.basic_auth.is_some() || policy.forward_auth.is_some();
        if authenticates || policy.ip_allow.is_some() || policy.ip_deny.is_some() {
            self.access_rules.push((policy.clone(), Note::new(position, name, UNUSED_ACCESS_RULE_HINT)));
        }
    }

    /// Adds a note for each tracked access rule whose policy is not in the document.
    pub(super) fn note_unused_access_rules(&mut self) {
        let rules = std::mem::take(&mut self.access_rules).into_iter();
        let unused = rules.filter(|(policy, _)| !self.document.policies.values().any(|used| used == policy));
        let notes = unused.map(|(_, note)| note).collect();
        self.add_notes(notes);
    }

    /// Writes the document as YAML, with the advice and the notes as comments.
    pub(super) fn to_yaml(&self, file_names: &str) -> String {
        let comment = |note: &Note| format!("by hand: {}: not translated: {}", note.position, note.message());
        let mut header = vec![format!("A gateway document, made of {file_names} by `gogate import`.")];
        header.extend(self.advice.iter().map(ToString::to_string));
        if self.origins.iter().any(|origin| origin.note.is_some()) {
            header.push("Routes with a comment `by hand` respond with 503 until you translate it.".into());
        }
        header.extend(self.notes.iter().map(comment));
        self.document.to_commented_yaml(&header, &|route| self.origins.get(route)?.note.as_ref().map(comment))
    }
}
