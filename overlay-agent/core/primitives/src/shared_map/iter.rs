//! Iterates over the entries of a [`SharedMap`](super::SharedMap).

use std::sync::Arc;

use super::{Chunk, Position, Section};

/// An iterator over the entries of a [`SharedMap`](super::SharedMap), in key order.
pub struct Iter<'a, K, V> {
    sections: &'a [(K, Section<K, V>)],
    /// The remaining entries of the current chunk.
    entries: &'a [(K, V)],
    /// The position that follows `entries`.
    next: Position,
    end: Position,
}

impl<'a, K, V> Iter<'a, K, V> {
    pub(super) fn new(sections: &'a [(K, Section<K, V>)], next: Position, end: Position) -> Self {
        Self {
            sections,
            entries: &[],
            next,
            end,
        }
    }

    /// Returns the next key without entering its chunk, which can then still be skipped.
    pub(super) fn peek_key(&self) -> Option<&'a K> {
        let following = || self.upcoming_chunk().map(|it| &it[self.next.2]);
        self.entries.first().or_else(following).map(|(key, _)| key)
    }

    /// Skips the sections and chunks that both iterators would enter next. Both must iterate over
    /// whole maps.
    pub(super) fn skip_shared(&mut self, other: &mut Self) {
        if !self.entries.is_empty() || !other.entries.is_empty() {
            return;
        }
        while self.next < self.end && other.next < other.end {
            let (own, others) = (
                &self.sections[self.next.0].1,
                &other.sections[other.next.0].1,
            );
            // The pointers suffice to skip a section. Reading it would cost a cache miss.
            if Arc::ptr_eq(own, others) && self.next.1 == other.next.1 {
                self.next = (self.next.0 + 1, 0, 0);
                other.next = (other.next.0 + 1, 0, 0);
            } else if Arc::ptr_eq(&own[self.next.1].1, &others[other.next.1].1) {
                self.skip_chunk();
                other.skip_chunk();
            } else {
                break;
            }
        }
    }

    fn upcoming_chunk(&self) -> Option<&'a Chunk<K, V>> {
        let (sections, (section, chunk, _)) = (self.sections, self.next);
        if self.next >= self.end {
            return None;
        }
        Some(&sections[section].1[chunk].1)
    }

    fn skip_chunk(&mut self) {
        let (section, chunk, _) = self.next;
        self.next = match chunk + 1 < self.sections[section].1.len() {
            true => (section, chunk + 1, 0),
            false => (section + 1, 0, 0),
        };
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.entries.is_empty() {
            let entries = self.upcoming_chunk()?;
            let is_last = (self.next.0, self.next.1) == (self.end.0, self.end.1);
            let end = if is_last { self.end.2 } else { entries.len() };
            self.entries = &entries[self.next.2..end];
            self.skip_chunk();
        }
        let ((key, value), rest) = self.entries.split_first()?;
        self.entries = rest;
        #[cfg(any(test, feature = "testing"))]
        super::VISITS.set(super::VISITS.get() + 1);
        Some((key, value))
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}
