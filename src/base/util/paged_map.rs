//! A sorted map for very many small entries.

/// Maximum number of entries in a page. An insertion moves half as many on average.
const PAGE: usize = 128;

/// A sorted map that wastes only about a tenth of its memory. A `BTreeMap` wastes more: its nodes are half empty if the
/// keys are inserted in order, as they are from a snapshot, and even its smallest node has room for eleven entries.
///
/// *Invariant:* no page is empty, and the keys rise within and across pages.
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

    /// Returns the page that has the key or would get it, and the result of the search in it.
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

    /// Adds an entry. Returns the value that it replaces.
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
        // Grow by an eighth. `Vec` would double its capacity, and waste up to half of it.
        if entries.len() == entries.capacity() {
            entries.reserve_exact(1 + entries.len() / 8);
        }
        entries.insert(index, (key, value));
        if entries.len() > PAGE {
            let second = entries.split_off(PAGE / 2);
            entries.shrink_to_fit();
            self.0.insert(page + 1, second);
        }
        None
    }

    /// Removes the entries for which `stays` is false.
    pub fn retain(&mut self, mut stays: impl FnMut(&K, &V) -> bool) {
        self.0.retain_mut(|page| {
            page.retain(|(key, value)| stays(key, value));
            page.shrink_to_fit();
            !page.is_empty()
        });
    }

    /// Returns the entries in their order, from the first one or from the one that follows `after`.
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
        fn it_behaves_like_a_b_tree(keys in prop::collection::vec(0..900u16, 0..900), at in 0..900u16) {
            let (mut map, mut model) = (PagedMap::default(), BTreeMap::new());
            for (value, key) in keys.into_iter().enumerate() {
                prop_assert_eq!(map.insert(key, value), model.insert(key, value));
                if value == 600 {
                    map.retain(|key, _| !(at / 2..at).contains(key));
                    model.retain(|key, _| !(at / 2..at).contains(key));
                }
            }
            prop_assert_eq!(map.get(&at), model.get(&at));
            let later = model.range(at + 1..).map(|(key, value)| (*key, *value));
            prop_assert!(map.after(Some(&at)).copied().eq(later));
            prop_assert!(map.after(None).copied().eq(model));
        }
    }

    #[test]
    fn few_places_are_empty() {
        for step in [1, 7919] {
            let mut map = PagedMap::default();
            (0..10_000).for_each(|key| _ = map.insert(key * step % 10_007, ()));
            assert!(map.0.iter().map(Vec::capacity).sum::<usize>() < 11_000);
        }
    }
}
