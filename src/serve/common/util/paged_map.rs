//! A memory-efficient sorted map for large numbers of small entries.

/// The maximum number of entries per page. On average, an insertion shifts half this many.
const PAGE_LEN_MAX: usize = 128;

/// A sorted map, stored as a list of small sorted vectors (pages), with about 10% memory overhead.
///
/// A `BTreeMap` wastes more. Its nodes end up half empty when keys are inserted in order, as they
/// are when loading a snapshot, and even its smallest node has capacity for eleven entries.
///
/// Invariant: no page is empty, and keys are strictly increasing within and across pages.
#[derive(Debug)]
pub struct PagedMap<K, V>(Vec<Vec<(K, V)>>);

impl<K, V> Default for PagedMap<K, V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<K: Ord, V> PagedMap<K, V> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the index of the page where `key` belongs, and the result of a binary search in that
    /// page.
    fn find(&self, key: &K) -> (usize, Result<usize, usize>) {
        let page = self.0.partition_point(|page| page[0].0 <= *key);
        let page = page.saturating_sub(1);
        let entries = self.0.get(page).map_or(&[][..], Vec::as_slice);
        (page, entries.binary_search_by(|(other, _)| other.cmp(key)))
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        let (page, index) = self.find(key);
        index.ok().map(|index| &self.0[page][index].1)
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (page, index) = self.find(key);
        index.ok().map(|index| &mut self.0[page][index].1)
    }

    /// Inserts an entry, and returns the previous value for `key`, if any.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (page, index) = self.find(&key);
        let index = match index {
            Ok(index) => return Some(std::mem::replace(&mut self.0[page][index].1, value)),
            Err(index) => index,
        };
        let Some(entries) = self.0.get_mut(page) else {
            self.0 = vec![vec![(key, value)]];
            return None;
        };
        // Grow by an eighth. Left to itself, `Vec` would double and waste up to half its capacity.
        if entries.len() == entries.capacity() {
            entries.reserve_exact(1 + entries.len() / 8);
        }
        entries.insert(index, (key, value));
        if entries.len() > PAGE_LEN_MAX {
            let upper_half = entries.split_off(PAGE_LEN_MAX / 2);
            entries.shrink_to_fit();
            self.0.insert(page + 1, upper_half);
        }
        None
    }

    /// Retains only the entries for which `keep` returns `true`.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        self.0.retain_mut(|page| {
            page.retain(|(key, value)| keep(key, value));
            page.shrink_to_fit();
            !page.is_empty()
        });
    }

    /// Iterates in key order over the entries that follow `after`, or over all entries if it is
    /// `None`.
    pub fn after(&self, after: Option<&K>) -> impl Iterator<Item = &(K, V)> + use<'_, K, V> {
        let (page, skipped) = match after.map(|key| self.find(key)) {
            Some((page, Ok(index))) => (page, index + 1),
            Some((page, Err(index))) => (page, index),
            None => (0, 0),
        };
        self.0[page..].iter().flatten().skip(skipped)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn matches_btree_map(keys in prop::collection::vec(0..900u16, 0..900), pivot in 0..900u16) {
            let mut map = PagedMap::default();
            let mut model = BTreeMap::new();
            for (value, key) in keys.into_iter().enumerate() {
                prop_assert_eq!(map.insert(key, value), model.insert(key, value));
                if value == 600 {
                    map.retain(|key, _| !(pivot / 2..pivot).contains(key));
                    model.retain(|key, _| !(pivot / 2..pivot).contains(key));
                }
            }
            prop_assert_eq!(map.get(&pivot), model.get(&pivot));
            let later = model.range(pivot + 1..).map(|(key, value)| (*key, *value));
            prop_assert!(map.after(Some(&pivot)).copied().eq(later));
            prop_assert!(map.after(None).copied().eq(model));
        }
    }

    #[test]
    fn wastes_little_capacity() {
        for step in [1, 7919] {
            let mut map = PagedMap::default();
            (0..10_000).for_each(|key| _ = map.insert(key * step % 10_007, ()));
            assert!(map.0.iter().map(Vec::capacity).sum::<usize>() < 11_000);
        }
    }
}
