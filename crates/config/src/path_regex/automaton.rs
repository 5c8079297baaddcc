//! Matches a path against all regexes of a host at once.
//!
//! Automata are cached process-wide while a document or routing table holds them, so that validation, routing
//! and later versions share one build. Building is linear in the size of the regexes, and searching in the
//! length of the path.

use std::{
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
};

use regex_automata::{
    Anchored, Input, MatchKind, PatternSet,
    hybrid::dfa::{Cache, DFA},
    nfa::thompson::{self, NFA, WhichCaptures},
    util::{pool::Pool, syntax},
};
use regex_syntax::hir::{Hir, Look};

use crate::weak_cache::{SourceHash, WeakCache, source_hash};

/// Maximum compiled size of all regexes of one host.
const COMPILED_BYTES_PER_HOST_MAX: usize = 16 << 20;

/// Maximum size of the lazy DFA cache, per thread and host.
const CACHE_BYTES_MAX: usize = 16 << 20;

/// The cache's fixed overhead per NFA state.
const CACHE_BYTES_PER_STATE: usize = 40;

/// The cache of compiled automata, by [`Automaton::key`].
static AUTOMATA: WeakCache<Automaton> = WeakCache::new();

/// A compiled set of regexes, each identified by its index.
pub struct Automaton {
    /// The SHA-256 hash of the regex sources.
    key: SourceHash,
    first: DfaSearcher,
    every: DfaSearcher,
}

/// An error from compiling regexes.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The compiled regexes exceed the size limit.
    #[error("they are too large")]
    TooLarge,
    /// A regex has invalid syntax.
    #[error("{0}")]
    Syntax(String),
}

type DfaCacheFactory = Box<dyn Fn() -> Cache + Send + Sync + UnwindSafe + RefUnwindSafe>;

/// A lazy DFA, used directly because the other `regex` engines are quadratic in the number of patterns. It
/// fails only for `(?u:\b)` on non-ASCII input, which normalized paths never contain.
struct DfaSearcher {
    dfa: Arc<DFA>,
    /// Per-thread caches, created on first use.
    caches: Pool<Cache, DfaCacheFactory>,
}

/// Returns the syntax options for all path regexes.
#[must_use]
pub fn syntax() -> syntax::Config {
    syntax::Config::new().unicode(false).utf8(false)
}

/// Compiles regexes into one NFA, each anchored at the end of the input.
pub(super) fn compile_nfa<'a>(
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

impl Automaton {
    /// Returns the cached automaton for these regexes, or compiles a new one.
    pub fn of(texts: &[impl AsRef<str>]) -> Result<Arc<Self>, BuildError> {
        let texts = || texts.iter().map(|text| text.as_ref());
        let key = source_hash(texts());
        AUTOMATA.get_or_build(key, || {
            let states = compile_nfa(texts(), COMPILED_BYTES_PER_HOST_MAX)?;
            let first = DfaSearcher::new(states.clone(), MatchKind::LeftmostFirst)?;
            Ok(Self { key, first, every: DfaSearcher::new(states, MatchKind::All)? })
        })
    }

    /// Returns the index of the first regex that matches the whole path.
    #[must_use]
    pub fn first(&self, path: &str) -> Option<usize> {
        let DfaSearcher { dfa, caches } = &self.first;
        let found = dfa.try_search_fwd(&mut caches.get(), &Input::new(path).anchored(Anchored::Yes));
        Some(found.ok()??.pattern().as_usize())
    }

    /// Returns all regexes that match the whole path.
    #[must_use]
    pub fn every(&self, path: &str) -> PatternSet {
        let DfaSearcher { dfa, caches } = &self.every;
        let (input, mut found) =
            (Input::new(path).anchored(Anchored::Yes), PatternSet::new(dfa.pattern_len()));
        // Treat a failed search as no match.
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

impl DfaSearcher {
    fn new(states: NFA, kind: MatchKind) -> Result<Self, BuildError> {
        let capacity = CACHE_BYTES_MAX + CACHE_BYTES_PER_STATE * states.states().len();
        let config = DFA::config().match_kind(kind).unicode_word_boundary(true).cache_capacity(capacity);
        let dfa = DFA::builder().configure(config).build_from_nfa(states);
        let dfa = Arc::new(dfa.map_err(|_| BuildError::TooLarge)?);
        let shared = Arc::clone(&dfa);
        let new_cache: DfaCacheFactory = Box::new(move || shared.create_cache());
        Ok(Self { dfa, caches: Pool::new(new_cache) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identical_regex_sets_share_an_automaton_until_it_is_dropped() {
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
    fn the_matching_regex_is_found_among_ten_thousand() {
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
    fn a_regex_can_enable_unicode() {
        let automaton = Automaton::of(&[r"/(?u:\w+\b)", "/a|/a-b"]).unwrap();
        assert_eq!(["/abc", "/a-b", "/-"].map(|path| automaton.first(path)), [Some(0), Some(1), None]);
    }
}
