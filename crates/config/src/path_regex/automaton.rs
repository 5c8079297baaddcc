//! A host's expressions as one automaton, which says of a path which of them match it.
//!
//! Invariants: the same expressions in the same order are built once in a process for as long as a document or a routing table
//! holds them, so that checking, compiling and the next version share the work; building and searching take time in proportion
//! to the expressions and to the path. Neighbours: `path_regex` reads an expression, `proxy::routing::route_match` searches.

use std::{
    collections::HashMap,
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::{Arc, LazyLock, Weak},
};

use parking_lot::Mutex;
use regex_automata::{
    Anchored, Input, MatchKind, PatternSet,
    hybrid::dfa::{Cache, DFA},
    nfa::thompson::{self, NFA, WhichCaptures},
    util::{pool::Pool, syntax},
};
use regex_syntax::hir::{Hir, Look};

use crate::sha256::sha256;

/// Bytes that a host's expressions may take together.
const HOST_BYTES_MAX: usize = 16 << 20;

/// Bytes in which one thread remembers what it has found out about a host's expressions.
const CACHE_BYTES_MAX: usize = 16 << 20;

/// What a search needs of the cache before it remembers anything, for each state of the expressions.
const CACHE_BYTES_PER_STATE: usize = 40;

/// Those that were built, by [`Automaton::key`].
static BUILT: LazyLock<Mutex<HashMap<Key, Weak<Automaton>>>> = LazyLock::new(Mutex::default);

/// Expressions that are searched for together; each is known by its place among them.
pub struct Automaton {
    /// The hash of their texts.
    key: Key,
    first: Searcher,
    every: Searcher,
}

/// Why expressions cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// They take more memory than they may.
    #[error("they are too large")]
    TooLarge,
    /// One is no regular expression.
    #[error("{0}")]
    Syntax(String),
}

type Key = [u8; 32];

type NewCache = Box<dyn Fn() -> Cache + Send + Sync + UnwindSafe + RefUnwindSafe>;

/// A lazy DFA alone: the other engines of `regex` take time or memory in proportion to the square of the number of
/// expressions. It gives up only at `(?u:\b)` beside what is not ASCII, which no path in normal form has.
struct Searcher {
    dfa: Arc<DFA>,
    /// Made at a thread's first search.
    caches: Pool<Cache, NewCache>,
}

/// How all expressions over paths are read.
#[must_use]
pub fn syntax() -> syntax::Config {
    syntax::Config::new().unicode(false).utf8(false)
}

/// The states of expressions, each of which has to match up to the end.
pub(super) fn states<'a>(
    texts: impl IntoIterator<Item = &'a str>,
    bytes_max: usize,
) -> Result<NFA, BuildError> {
    let whole = |text| match syntax::parse_with(text, &syntax()) {
        Ok(expression) => Ok(Hir::concat(vec![expression, Hir::look(Look::End)])),
        Err(error) => Err(BuildError::Syntax(error.to_string())),
    };
    let expressions = texts.into_iter().map(whole).collect::<Result<Vec<_>, _>>()?;
    let config = NFA::config().utf8(false).which_captures(WhichCaptures::None);
    let built = thompson::Compiler::new()
        .configure(config.nfa_size_limit(Some(bytes_max)))
        .build_many_from_hir(&expressions);
    built.map_err(|error| match error.size_limit() {
        Some(_) => BuildError::TooLarge,
        None => BuildError::Syntax(error.to_string()),
    })
}

// === impl Automaton ===

impl Automaton {
    /// Of these expressions: the one that is there, or a new one.
    pub fn of(texts: &[impl AsRef<str>]) -> Result<Arc<Self>, BuildError> {
        let texts = || texts.iter().map(|text| text.as_ref());
        // No text has this byte.
        let key = sha256(texts().flat_map(|text| text.bytes().chain([0xff])).collect::<Vec<u8>>());
        let built = || BUILT.lock();
        if let Some(known) = built().get(&key).and_then(Weak::upgrade) {
            return Ok(known);
        }
        let states = states(texts(), HOST_BYTES_MAX)?;
        let first = Searcher::new(states.clone(), MatchKind::LeftmostFirst)?;
        let new = Arc::new(Self { key, first, every: Searcher::new(states, MatchKind::All)? });
        let mut built = built();
        if built.len() == built.capacity() {
            built.retain(|_, known| known.strong_count() > 0);
        }
        built.insert(key, Arc::downgrade(&new));
        Ok(new)
    }

    /// The first expression that matches the whole path.
    #[must_use]
    pub fn first(&self, path: &str) -> Option<usize> {
        let Searcher { dfa, caches } = &self.first;
        let found = dfa.try_search_fwd(&mut caches.get(), &Input::new(path).anchored(Anchored::Yes));
        Some(found.ok()??.pattern().as_usize())
    }

    /// All that do.
    #[must_use]
    pub fn every(&self, path: &str) -> PatternSet {
        let Searcher { dfa, caches } = &self.every;
        let (input, mut found) =
            (Input::new(path).anchored(Anchored::Yes), PatternSet::new(dfa.pattern_len()));
        // Where it gives up, nothing matches.
        let _ = dfa.try_which_overlapping_matches(&mut caches.get(), &input, &mut found);
        found
    }
}

impl PartialEq for Automaton {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl Eq for Automaton {}

impl fmt::Debug for Automaton {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Automaton({} expressions)", self.first.dfa.pattern_len())
    }
}

// === impl Searcher ===

impl Searcher {
    fn new(states: NFA, kind: MatchKind) -> Result<Self, BuildError> {
        let capacity = CACHE_BYTES_MAX + CACHE_BYTES_PER_STATE * states.states().len();
        let config = DFA::config().match_kind(kind).unicode_word_boundary(true).cache_capacity(capacity);
        let dfa = DFA::builder().configure(config).build_from_nfa(states);
        let dfa = Arc::new(dfa.map_err(|_| BuildError::TooLarge)?);
        let shared = Arc::clone(&dfa);
        let new_cache: NewCache = Box::new(move || shared.create_cache());
        Ok(Self { dfa, caches: Pool::new(new_cache) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_expressions_are_built_once_and_go_with_their_last_holder() {
        let held = Automaton::of(&["/once/a", "/once/b"]).unwrap();
        assert!(Arc::ptr_eq(&held, &Automaton::of(&["/once/a", "/once/b"]).unwrap()));
        assert_eq!(Automaton::of(&["/once/b", "/once/a"]).unwrap().first("/once/a"), Some(1));
        assert_eq!(Automaton::of(&["/once/a/once/b"]).unwrap().first("/once/a"), None);
        let weak = Arc::downgrade(&held);
        drop(held);
        assert!(weak.upgrade().is_none());
        assert_eq!(Automaton::of(&["/once/a", "/once/b"]).unwrap().first("/once/b"), Some(1));
    }

    #[test]
    fn ten_thousand_expressions_are_told_apart() {
        let mut texts: Vec<String> = (0..10_000).map(|n| format!("/api/s{n}/items/([0-9]+)")).collect();
        texts.push("/api/.*".into());
        let automaton = Automaton::of(&texts).unwrap();
        for number in [0, 1, 10, 4711, 9999] {
            let path = format!("/api/s{number}/items/7");
            assert_eq!(automaton.first(&path), Some(number));
            let every: Vec<usize> = automaton.every(&path).iter().map(|place| place.as_usize()).collect();
            assert_eq!(every, [number, 10_000]);
        }
        assert_eq!([automaton.first("/api/s1/items/7x"), automaton.first("/other")], [Some(10_000), None]);
    }

    #[test]
    fn an_expression_may_ask_for_unicode() {
        let automaton = Automaton::of(&[r"/(?u:\w+\b)", "/a|/a-b"]).unwrap();
        assert_eq!(["/abc", "/a-b", "/-"].map(|path| automaton.first(path)), [Some(0), Some(1), None]);
    }
}
