//! An ordered map whose clones share their memory.
//!
//! The map is a B+ tree of reference-counted nodes. Cloning takes constant time, and a change copies only those nodes on its
//! path that a clone still uses. Nodes have no spare capacity, so an entry costs little more than its own size. Nodes are
//! removed when they become empty, but are never merged.

use std::{borrow::Borrow, fmt, slice, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, ser::SerializeSeq};

const NODE_ENTRIES_MAX: usize = 32;

#[derive(Clone)]
pub(crate) struct SharedMap<K, V> {
    root: Node<K, V>,
    len: usize,
}

#[derive(Clone)]
enum Node<K, V> {
    Leaf(Arc<[(K, V)]>),
    /// The children, each with a lower bound of its keys. The first child's bound is ignored.
    Branch(Arc<[(K, Node<K, V>)]>),
}

/// An iterator over the entries of a [`SharedMap`], in the order of their keys.
pub(crate) struct Entries<'a, K, V> {
    root: &'a Node<K, V>,
    leaf: slice::Iter<'a, (K, V)>,
    /// The lower bound of the next leaf. Finding that leaf from the root avoids allocating a stack.
    next_leaf: Option<&'a K>,
}

/// A key of a [`SharedMap`].
pub(crate) trait MapKey: Ord {
    /// Whether keys can be compared without following a pointer. Nodes with such keys are scanned, because the processor then
    /// loads their cache lines in parallel, whereas a binary search waits for one cache miss after another.
    const IS_INLINE: bool = true;
}

impl MapKey for u64 {}

impl<T: Ord + Copy> MapKey for (T, u64) {}

impl MapKey for str {
    const IS_INLINE: bool = false;
}

impl MapKey for Arc<str> {
    const IS_INLINE: bool = false;
}

/// Returns the number of leading entries whose keys satisfy `is_before`.
fn partition_point<K: Borrow<Q>, V, Q: MapKey + ?Sized>(
    entries: &[(K, V)],
    is_before: impl Fn(&Q) -> bool,
) -> usize {
    if Q::IS_INLINE {
        entries.iter().filter(|(key, _)| is_before(key.borrow())).count()
    } else {
        entries.partition_point(|(key, _)| is_before(key.borrow()))
    }
}

fn child_index<K: Borrow<Q>, V, Q: MapKey + ?Sized>(children: &[(K, V)], key: &Q) -> usize {
    partition_point(&children[1..], |bound: &Q| bound <= key)
}

fn search<K: Borrow<Q>, V, Q: MapKey + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    let index = partition_point(entries, |stored: &Q| stored < key);
    if entries.get(index).is_some_and(|(stored, _)| stored.borrow() == key) { Ok(index) } else { Err(index) }
}

/// Inserts an entry into a node. If the node overflows, it keeps the lower half and the upper half is returned.
fn insert_at<T: Clone>(entries: &mut Arc<[T]>, index: usize, entry: T) -> Option<Arc<[T]>> {
    let (before, after) = entries.split_at(index);
    let all: Arc<[T]> = before.iter().cloned().chain([entry]).chain(after.iter().cloned()).collect();
    if all.len() <= NODE_ENTRIES_MAX {
        *entries = all;
        return None;
    }
    let (lower, upper) = all.split_at(all.len() / 2);
    *entries = lower.into();
    Some(upper.into())
}

fn remove_at<T: Clone>(entries: &mut Arc<[T]>, index: usize) {
    *entries = entries[..index].iter().chain(&entries[index + 1..]).cloned().collect();
}

impl<K: MapKey + Clone, V: Clone> Node<K, V> {
    /// Pairs a node that is not empty with its first key, as its parent stores it.
    fn with_bound(self) -> (K, Self) {
        let bound = match &self {
            Self::Leaf(entries) => entries[0].0.clone(),
            Self::Branch(children) => children[0].0.clone(),
        };
        (bound, self)
    }

    /// Inserts a key that is not in the map. Returns the new right sibling if the node was split.
    fn insert_new(&mut self, key: K, value: V) -> Option<Self> {
        match self {
            Self::Leaf(entries) => {
                let (Ok(index) | Err(index)) = search(entries, &key);
                insert_at(entries, index, (key, value)).map(Self::Leaf)
            }
            Self::Branch(children) => {
                let index = child_index(children, &key);
                let sibling = Arc::make_mut(children)[index].1.insert_new(key, value)?;
                insert_at(children, index + 1, sibling.with_bound()).map(Self::Branch)
            }
        }
    }

    /// Removes a key, and returns whether the node is now empty.
    fn remove(&mut self, key: &K) -> bool {
        match self {
            Self::Leaf(entries) => {
                if let Ok(index) = search(entries, key) {
                    remove_at(entries, index);
                }
                entries.is_empty()
            }
            Self::Branch(children) => {
                let index = child_index(children, key);
                if Arc::make_mut(children)[index].1.remove(key) {
                    remove_at(children, index);
                }
                children.is_empty()
            }
        }
    }

    fn update_many<T>(&mut self, mut updates: &[(K, T)], update: &mut impl FnMut(&(K, T), Option<&mut V>)) {
        match self {
            Self::Leaf(entries) => {
                let entries = Arc::make_mut(entries);
                for item in updates {
                    update(item, search(entries, &item.0).ok().map(|index| &mut entries[index].1));
                }
            }
            Self::Branch(children) => {
                let children = Arc::make_mut(children);
                while let Some((first, _)) = updates.first() {
                    let index = child_index(children, first);
                    let end = children.get(index + 1).map(|(bound, _)| bound);
                    let run =
                        updates.iter().take_while(|(key, _)| first <= key && end.is_none_or(|end| key < end));
                    let (run, rest) = updates.split_at(run.count());
                    children[index].1.update_many(run, update);
                    updates = rest;
                }
            }
        }
    }

    /// Returns the entries from the key `start` on, or all entries if `start` is `None`.
    fn seek<Q: MapKey + ?Sized>(&self, start: Option<&Q>) -> Entries<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let (mut node, mut next_leaf) = (self, None);
        loop {
            match node {
                Self::Branch(children) => {
                    let index = start.map_or(0, |key| child_index(children, key));
                    next_leaf = children.get(index + 1).map(|(bound, _)| bound).or(next_leaf);
                    node = &children[index].1;
                }
                Self::Leaf(entries) => {
                    let (Ok(index) | Err(index)) = start.map_or(Ok(0), |key| search(entries, key));
                    return Entries { root: self, leaf: entries[index..].iter(), next_leaf };
                }
            }
        }
    }
}

impl<K: MapKey + Clone, V: Clone> SharedMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get<Q: MapKey + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (found, value) = self.iter_from(key).leaf.next()?;
        (found.borrow() == key).then_some(value)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let mut node = &mut self.root;
        loop {
            match node {
                Node::Branch(children) => {
                    let index = child_index(children, key);
                    node = &mut Arc::make_mut(children)[index].1;
                }
                Node::Leaf(entries) => {
                    let index = search(entries, key).ok()?;
                    return Some(&mut Arc::make_mut(entries)[index].1);
                }
            }
        }
    }

    /// Calls `update` with each item and the value of its key. Any order works, but sorted items visit each node only once.
    pub(crate) fn update_many<T>(
        &mut self,
        items: &[(K, T)],
        mut update: impl FnMut(&(K, T), Option<&mut V>),
    ) {
        self.root.update_many(items, &mut update);
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        if let Some(stored) = self.get_mut(&key) {
            *stored = value;
            return;
        }
        self.len += 1;
        if let Some(sibling) = self.root.insert_new(key, value) {
            self.root = Node::Branch([self.root.clone().with_bound(), sibling.with_bound()].into());
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let value = self.get(key)?.clone();
        self.len -= 1;
        if self.root.remove(key) {
            *self = Self::default();
        }
        Some(value)
    }

    pub(crate) fn iter(&self) -> Entries<'_, K, V> {
        self.root.seek::<K>(None)
    }

    /// Returns the entries whose keys are at least `start`.
    pub(crate) fn iter_from<Q: MapKey + ?Sized>(&self, start: &Q) -> Entries<'_, K, V>
    where
        K: Borrow<Q>,
    {
        self.root.seek(Some(start))
    }

    /// Returns the keys whose values differ from those in `earlier`, or that `earlier` lacks. Leaves that both maps share
    /// are skipped without a comparison.
    pub(crate) fn changed_since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = &'a K>
    where
        V: PartialEq,
    {
        let leaves =
            std::iter::successors(Some(self.iter()), |entries| Some(self.iter_from(entries.next_leaf?)));
        let is_shared = |leaf: &[(K, V)]| {
            leaf.first().is_some_and(|(key, _)| std::ptr::eq(earlier.iter_from(key).leaf.as_slice(), leaf))
        };
        let copied = leaves.map(|entries| entries.leaf.as_slice()).filter(move |leaf| !is_shared(leaf));
        copied.flatten().filter(|(key, value)| earlier.get(key) != Some(value)).map(|(key, _)| key)
    }

    /// Serializes the map as a sequence with one element for each entry.
    pub(crate) fn serialize_as<'a, T: Serialize, S: Serializer>(
        &'a self,
        element: impl Fn(&'a (K, V)) -> T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut sequence = serializer.serialize_seq(Some(self.len))?;
        self.iter().try_for_each(|entry| sequence.serialize_element(&element(entry)))?;
        sequence.end()
    }
}

impl<'a, K: MapKey + Clone, V: Clone> Iterator for Entries<'a, K, V> {
    type Item = &'a (K, V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.leaf.as_slice().is_empty() {
            *self = self.root.seek(Some(self.next_leaf?));
        }
        self.leaf.next()
    }
}

/// Builds the tree from the leaves up, which is several times faster than inserting each entry.
impl<K: MapKey + Clone, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut entries: Vec<(K, V)> = entries.into_iter().collect();
        entries.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        entries.dedup_by(|one, other| one.0 == other.0);
        let mut level: Vec<(K, Node<K, V>)> =
            entries.chunks(NODE_ENTRIES_MAX).map(|chunk| Node::Leaf(chunk.into()).with_bound()).collect();
        while level.len() > 1 {
            level =
                level.chunks(NODE_ENTRIES_MAX).map(|chunk| Node::Branch(chunk.into()).with_bound()).collect();
        }
        level.pop().map_or_else(Self::default, |(_, root)| Self { root, len: entries.len() })
    }
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self { root: Node::Leaf(Arc::default()), len: 0 }
    }
}

impl<K: MapKey + Clone, V: Clone + PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: MapKey + Clone, V: Clone + Eq> Eq for SharedMap<K, V> {}

impl<K, V> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SharedMap").field("len", &self.len).finish_non_exhaustive()
    }
}

impl<K: MapKey + Clone + Serialize, V: Clone + Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.serialize_as(|entry| entry, serializer)
    }
}

impl<'de, K: MapKey + Clone + Deserialize<'de>, V: Clone + Deserialize<'de>> Deserialize<'de>
    for SharedMap<K, V>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<(K, V)>::deserialize(deserializer).map(Self::from_iter)
    }
}
