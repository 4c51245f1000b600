//! An ordered map whose copies share unchanged parts. The state is copied before each change, because readers keep
//! their copy. Entries are in chunks, and chunks are in groups. A copy costs one pointer for each group; a later change
//! copies one chunk, and the pointers of one group.
//!
//! `imbl::OrdMap` could do the same. It is not used, for three reasons:
//!
//! - Many commands and queries walk a whole map. With 10,000 entries, a walk takes 17 µs here and 84 µs in imbl 7.0.2.
//!   A copy, one change and the comparison of both take about the same time: 3.1 µs here and 2.6 µs there.
//! - Events are replicated state, and derive from [`SharedMap::differences`], which must therefore be exact. In imbl
//!   7.0.0 and 7.0.1, `diff` missed one in eight changes.
//! - Its licence, MPL-2.0, is not among those that `deny.toml` allows.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    fmt, iter,
    ops::{Bound, Index, RangeBounds},
    slice,
    sync::Arc,
};

use crate::layout::{LayoutError, Reader, Stored, Writer};

/// Maximum entries in a chunk.
const CHUNK: usize = 128;
/// Maximum chunks in a group. In tests, small maps have several groups.
const GROUP: usize = if cfg!(test) { 4 } else { 64 };

/// Entries ordered by key; never empty.
type Chunk<K, V> = Vec<(K, V)>;
/// Chunks ordered by key; never empty.
type Group<K, V> = Vec<Arc<Chunk<K, V>>>;

/// An ordered map with cheap copies.
#[derive(Clone)]
pub struct SharedMap<K, V> {
    /// Ordered by key.
    groups: Vec<Arc<Group<K, V>>>,
    len: usize,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self {
            groups: Vec::new(),
            len: 0,
        }
    }
}

impl<K, V> SharedMap<K, V> {
    /// Number of entries.
    pub fn len(&self) -> usize {
        self.len
    }

    /// True if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// All entries, ordered by key.
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter {
            entries: [].iter(),
            chunks: [].iter(),
            groups: self.groups.iter(),
        }
    }

    /// All keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// All values, ordered by key.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K, V> SharedMap<K, V> {
    /// The entry with the largest key.
    pub fn last(&self) -> Option<(&K, &V)> {
        let (key, value) = self.groups.last()?.last()?.last()?;
        Some((key, value))
    }
}

impl<K: Ord, V: PartialEq> SharedMap<K, V> {
    /// Iterates over the differences to `other`, ordered by key. Each item is the key, the value in `other` and the
    /// value in `self`. Groups and chunks that both maps share are skipped without reading their entries.
    pub fn differences<'a>(&'a self, other: &'a Self) -> Differences<'a, K, V> {
        Differences {
            before: Cursor::at_the_beginning(&other.groups),
            after: Cursor::at_the_beginning(&self.groups),
        }
    }
}

/// Where a key is, or would be inserted.
#[derive(Default)]
struct Position {
    group: usize,
    chunk: usize,
    entry: usize,
    exists: bool,
}

impl<K: Ord, V> SharedMap<K, V> {
    /// Finds a key. A key beyond all others belongs at the end of the last chunk.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Position
    where
        K: Borrow<Q>,
    {
        let Some((_, earlier_groups)) = self.groups.split_last() else {
            return Position::default();
        };
        let is_before = |chunk: &Arc<Chunk<K, V>>| chunk[chunk.len() - 1].0.borrow() < key;

        let group = earlier_groups.partition_point(|group| is_before(&group[group.len() - 1]));
        let chunks = &self.groups[group];
        let chunk = chunks[..chunks.len() - 1].partition_point(is_before);
        let found = chunks[chunk].binary_search_by(|(known, _)| known.borrow().cmp(key));
        let (Ok(entry) | Err(entry)) = found;
        Position {
            group,
            chunk,
            entry,
            exists: found.is_ok(),
        }
    }

    /// Returns the value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let at = self.find(key);
        at.exists
            .then(|| &self.groups[at.group][at.chunk][at.entry].1)
    }

    /// True if the key exists.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).exists
    }

    /// Entries with keys in a range.
    pub fn range<R: RangeBounds<K>>(&self, range: R) -> impl Iterator<Item = (&K, &V)> {
        let mut at = match range.start_bound() {
            Bound::Unbounded => Position::default(),
            Bound::Included(key) | Bound::Excluded(key) => self.find(key),
        };
        if at.exists && matches!(range.start_bound(), Bound::Excluded(_)) {
            at.entry += 1;
        }

        let mut groups = self.groups[at.group..].iter();
        let mut chunks = groups
            .next()
            .map_or(&[][..], |first| &first[at.chunk..])
            .iter();
        let entries = chunks
            .next()
            .map_or(&[][..], |first| &first[at.entry..])
            .iter();
        Iter {
            entries,
            chunks,
            groups,
        }
        .take_while(move |&(key, _)| match range.end_bound() {
            Bound::Unbounded => true,
            Bound::Included(end) => key <= end,
            Bound::Excluded(end) => key < end,
        })
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Returns the value of a key for changes.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let at = Some(self.find(key)).filter(|at| at.exists)?;
        let chunks = Arc::make_mut(&mut self.groups[at.group]);
        Some(&mut Arc::make_mut(&mut chunks[at.chunk])[at.entry].1)
    }

    /// Inserts an entry. Returns the previous value of the key.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let at = self.find(&key);
        if self.groups.is_empty() {
            self.groups.push(Arc::new(vec![Arc::default()]));
        }

        let chunks = Arc::make_mut(&mut self.groups[at.group]);
        let entries = Arc::make_mut(&mut chunks[at.chunk]);
        if at.exists {
            return Some(std::mem::replace(&mut entries[at.entry].1, value));
        }
        let is_largest = at.entry == entries.len();
        entries.insert(at.entry, (key, value));
        self.len += 1;

        split_if_large(chunks, at.chunk, CHUNK, is_largest);
        split_if_large(&mut self.groups, at.group, GROUP, is_largest);
        None
    }

    /// Removes an entry and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let at = Some(self.find(key)).filter(|at| at.exists)?;
        let chunks = Arc::make_mut(&mut self.groups[at.group]);
        let (_, value) = Arc::make_mut(&mut chunks[at.chunk]).remove(at.entry);
        self.len -= 1;

        join_if_small(chunks, at.chunk, CHUNK);
        join_if_small(&mut self.groups, at.group, GROUP);
        Some(value)
    }
}

/// Splits the chunk or group at `index` if it has more than `max` items.
fn split_if_large<T: Clone>(
    all: &mut Vec<Arc<Vec<T>>>,
    index: usize,
    max: usize,
    was_appended: bool,
) {
    if all[index].len() > max {
        // New ids are larger than all others. Splitting off only the new item keeps their chunks full.
        let kept = if was_appended { max } else { max / 2 };
        let first = Arc::make_mut(&mut all[index]);
        let rest = first.split_off(kept);
        first.shrink_to(max);
        all.insert(index + 1, Arc::new(rest));
    }
}

/// Removes the chunk or group at `index` if it is empty, and merges it with a neighbour if both are small.
fn join_if_small<T: Clone>(all: &mut Vec<Arc<Vec<T>>>, index: usize, max: usize) {
    if all[index].is_empty() {
        all.remove(index);
    }

    for index in [index, index.saturating_sub(1)] {
        if let Some([first, second]) = all.get_mut(index..index + 2)
            && first.len() + second.len() <= max / 2
        {
            Arc::make_mut(first).extend(second.iter().cloned());
            all.remove(index + 1);
        }
    }
}

/// Iterator over the entries of a [`SharedMap`], ordered by key.
#[derive(Debug)]
pub struct Iter<'a, K, V> {
    /// Remaining entries of the current chunk.
    entries: slice::Iter<'a, (K, V)>,
    /// Remaining chunks of the current group.
    chunks: slice::Iter<'a, Arc<Chunk<K, V>>>,
    /// Groups after the current one.
    groups: slice::Iter<'a, Arc<Group<K, V>>>,
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, value)) = self.entries.next() {
                return Some((key, value));
            }
            match self.chunks.next() {
                Some(chunk) => self.entries = chunk.iter(),
                None => self.chunks = self.groups.next()?.iter(),
            }
        }
    }
}

/// A position in a map.
#[derive(Debug)]
struct Cursor<'a, K, V> {
    groups: &'a [Arc<Group<K, V>>],
    chunk: usize,
    entry: usize,
}

impl<'a, K, V> Cursor<'a, K, V> {
    fn at_the_beginning(groups: &'a [Arc<Group<K, V>>]) -> Self {
        Self {
            groups,
            chunk: 0,
            entry: 0,
        }
    }

    fn entry(&self) -> Option<&'a (K, V)> {
        Some(&self.groups.first()?[self.chunk][self.entry])
    }

    fn advance(&mut self) {
        self.entry += 1;
        if self.entry == self.groups[0][self.chunk].len() {
            self.pass_chunk();
        }
    }

    fn pass_chunk(&mut self) {
        self.entry = 0;
        self.chunk += 1;
        if self.chunk == self.groups[0].len() {
            self.pass_group();
        }
    }

    fn pass_group(&mut self) {
        *self = Self::at_the_beginning(&self.groups[1..]);
    }

    /// Moves both cursors past the groups and chunks that their maps share.
    fn pass_shared(&mut self, other: &mut Self) {
        while self.entry == 0
            && other.entry == 0
            && let Some((own, theirs)) = self.groups.first().zip(other.groups.first())
        {
            if self.chunk == other.chunk && Arc::ptr_eq(own, theirs) {
                self.pass_group();
                other.pass_group();
            } else if Arc::ptr_eq(&own[self.chunk], &theirs[other.chunk]) {
                self.pass_chunk();
                other.pass_chunk();
            } else {
                return;
            }
        }
    }
}

/// Iterator returned by [`SharedMap::differences`].
#[derive(Debug)]
pub struct Differences<'a, K, V> {
    before: Cursor<'a, K, V>,
    after: Cursor<'a, K, V>,
}

impl<'a, K: Ord, V: PartialEq> Iterator for Differences<'a, K, V> {
    type Item = (&'a K, Option<&'a V>, Option<&'a V>);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let Self { before, after } = self;
            before.pass_shared(after);

            let old = before.entry();
            let new = after.entry();
            let order = match (old, new) {
                (None, None) => return None,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((old, _)), Some((new, _))) => old.cmp(new),
            };

            let old = if order.is_le() { old } else { None };
            let new = if order.is_ge() { new } else { None };
            if old.is_some() {
                before.advance();
            }
            if new.is_some() {
                after.advance();
            }
            match (old, new) {
                (Some((_, old)), Some((_, new))) if old == new => {}
                (Some((key, old)), None) => return Some((key, Some(old), None)),
                (old, Some((key, new))) => return Some((key, old.map(|(_, old)| old), Some(new))),
                (None, None) => return None,
            }
        }
    }
}

impl<'a, K, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && iter::zip(self, other).all(|(one, another)| one == another)
    }
}

impl<K: Eq, V: Eq> Eq for SharedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

/// # Panics
///
/// If the key does not exist.
impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SharedMap<K, V> {
    type Output = V;

    #[allow(clippy::expect_used)]
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("no entry has this key")
    }
}

impl<K: Stored + Ord + Clone, V: Stored + Clone> Stored for SharedMap<K, V> {
    fn write(&self, writer: &mut Writer) {
        writer.entries(self.len(), self.iter());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.items()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        Insert(u16, u8),
        Remove(u16),
        Change(u16, u8),
        Copy,
    }

    fn step() -> impl Strategy<Value = Step> {
        let key = 0..1500_u16;
        prop_oneof![
            4 => (key.clone(), any::<u8>()).prop_map(|(key, value)| Step::Insert(key, value)),
            3 => key.clone().prop_map(Step::Remove),
            1 => (key, any::<u8>()).prop_map(|(key, value)| Step::Change(key, value)),
            1 => Just(Step::Copy),
        ]
    }

    fn check(map: &SharedMap<u16, u8>, model: &BTreeMap<u16, u8>) {
        assert!(map.iter().eq(model.iter()));
        assert_eq!(map.len(), model.len());
        assert!(
            map.groups
                .iter()
                .all(|group| (1..=GROUP).contains(&group.len()))
        );
        assert!(chunks(map).all(|chunk| (1..=CHUNK).contains(&chunk.len())));
    }

    fn chunks<K, V>(map: &SharedMap<K, V>) -> impl Iterator<Item = &Arc<Chunk<K, V>>> {
        map.groups.iter().flat_map(|group| group.iter())
    }

    proptest! {
        #[test]
        fn it_is_a_map_and_its_copies_stay_as_they_were(
            filled in 0..1500_u16,
            steps in vec(step(), 0..800),
            range in (0..1550_u16, 0..1550_u16),
        ) {
            let mut map: SharedMap<u16, u8> = (0..filled).map(|key| (key, 0)).collect();
            let mut model: BTreeMap<u16, u8> = (0..filled).map(|key| (key, 0)).collect();
            let mut copies = Vec::new();
            for step in steps {
                match step {
                    Step::Insert(key, value) => {
                        prop_assert_eq!(map.insert(key, value), model.insert(key, value));
                    }
                    Step::Remove(key) => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                    Step::Change(key, value) => {
                        let (one, other) = (map.get_mut(&key), model.get_mut(&key));
                        prop_assert_eq!(one.is_some(), other.is_some());
                        if let (Some(one), Some(other)) = (one, other) {
                            (*one, *other) = (value, value);
                        }
                    }
                    Step::Copy => copies.push((map.clone(), model.clone())),
                }
            }
            copies.push((map, model));
            let range = range.0.min(range.1)..range.0.max(range.1);
            for (map, model) in &copies {
                check(map, model);
                prop_assert!(map.range(range.clone()).eq(model.range(range.clone())));
                prop_assert!(map.range(..=range.end).eq(model.range(..=range.end)));
                let after = (Bound::Excluded(range.start), Bound::Unbounded);
                prop_assert!(map.range(after).eq(model.range(after)));
                for key in [range.start, range.end] {
                    prop_assert_eq!(map.get(&key), model.get(&key));
                    prop_assert_eq!(map.contains_key(&key), model.contains_key(&key));
                }
            }
        }
    }

    proptest! {
        #[test]
        fn differences_are_all_that_differs(first in vec(step(), 0..300), then in vec(step(), 0..60)) {
            let mut map = SharedMap::<u16, u8>::default();
            let carry_out = |map: &mut SharedMap<u16, u8>, step: Step| match step {
                Step::Insert(key, value) => {
                    map.insert(key, value);
                }
                Step::Remove(key) => {
                    map.remove(&key);
                }
                Step::Change(key, value) => {
                    if let Some(there) = map.get_mut(&key) {
                        *there = value;
                    }
                }
                Step::Copy => {}
            };
            for key in (0..1500).step_by(2) {
                map.insert(key, 0);
            }
            first.into_iter().for_each(|step| carry_out(&mut map, step));
            let before = map.clone();
            then.into_iter().for_each(|step| carry_out(&mut map, step));
            let keys: std::collections::BTreeSet<_> = before.keys().chain(map.keys()).collect();
            let expected = keys
                .into_iter()
                .map(|key| (key, before.get(key), map.get(key)))
                .filter(|(_, was, is)| was != is);
            prop_assert!(map.differences(&before).eq(expected));
            prop_assert_eq!(map.last(), map.iter().last());
        }
    }

    #[test]
    fn a_change_copies_one_chunk_and_one_group() {
        let before: SharedMap<u32, u32> = (0..10_000).map(|key| (key, key)).collect();
        let mut after = before.clone();
        after.insert(5_000, 0);

        let chunk_pairs = iter::zip(chunks(&before), chunks(&after));
        assert_eq!(
            chunk_pairs
                .filter(|(one, other)| !Arc::ptr_eq(one, other))
                .count(),
            1
        );
        let group_pairs = iter::zip(&before.groups, &after.groups);
        assert_eq!(
            group_pairs
                .filter(|(one, other)| !Arc::ptr_eq(one, other))
                .count(),
            1
        );
        assert_eq!(before.groups.len(), 10_000_usize.div_ceil(CHUNK * GROUP));
    }

    #[test]
    fn a_map_that_shrinks_gives_up_its_chunks_and_groups() {
        let before: SharedMap<u32, u32> = (0..10_000).map(|key| (key, key)).collect();
        let mut after = before.clone();
        for key in (0..10_000).filter(|key| key % 500 != 0) {
            after.remove(&key);
        }

        assert!(after.keys().copied().eq((0..10_000).step_by(500)));
        assert!(chunks(&after).count() <= GROUP);
        assert_eq!(after.differences(&before).count(), 10_000 - 20);
    }
}
