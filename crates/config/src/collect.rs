//! Collects iterators into B-trees with little machine code.
//!
//! `Iterator::collect` sorts the items before it builds a B-tree, and every call site gets its own copy of the sort. These
//! copies are expensive to compile, and inserting the items is fast enough for a document.

pub(crate) trait CollectBTree: Iterator + Sized {
    /// Inserts the items into a new map or set. As with `collect`, the last value of a repeated key wins.
    fn collect_btree<C: Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> CollectBTree for I {}
