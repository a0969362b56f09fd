//! Replacements for generic functions that are expensive to compile.
//!
//! The compiler generates a sort for each comparison and element type, and tokio's task machinery for each future type.
//! Each copy has dozens of functions. The replacements share one copy, at the price of an allocation or an indirect
//! call, so the paths of requests do not use them.

use std::cmp::Ordering;

use futures::FutureExt;
use tokio::task::JoinHandle;

/// Like `tokio::spawn`. All futures with the same output share one task type.
pub(crate) fn spawn_boxed<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}

/// `collect` for `BTreeMap` and `BTreeSet`, whose `FromIterator` generates a sort and a bulk loader for each type.
pub(crate) trait CollectByInsertion: Iterator + Sized {
    /// Inserts the items one by one. As with `collect`, the last value of a repeated key remains.
    fn collect_by_insertion<C: Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> CollectByInsertion for I {}

/// `sort_by` and `sort_by_key` for slices, with the same results.
pub(crate) trait SharedSort<T> {
    fn shared_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn shared_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.shared_sort_by(|left, right| key(left).cmp(&key(right)));
    }
}

impl<T> SharedSort<T> for [T] {
    fn shared_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let order = sorted_indexes(self.len(), &mut |left, right| compare(&self[left], &self[right]));
        permute(order, &mut |left, right| self.swap(left, right));
    }
}

/// For each position of the sorted slice, the index of the element that belongs there.
fn sorted_indexes(length: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indexes: Vec<usize> = (0..length).collect();
    indexes.sort_by(|left, right| compare(*left, *right));
    indexes
}

/// Moves the element at `order[position]` to `position`, by following each cycle of the permutation once.
fn permute(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut position = start;

        loop {
            let source = std::mem::replace(&mut order[position], position);
            if source == start || source == position {
                break;
            }

            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn the_result_is_that_of_the_standard_stable_sort() {
        let mut random = StdRng::seed_from_u64(1);

        for length in 0..200 {
            let mut shared: Vec<(u8, usize)> = (0..length).map(|index| (random.random_range(0..16), index)).collect();
            let mut standard = shared.clone();

            shared.shared_sort_by_key(|(key, _)| *key);
            standard.sort_by_key(|(key, _)| *key);

            assert_eq!(shared, standard);
        }
    }

    #[test]
    fn the_last_value_of_a_repeated_key_remains() {
        let map: BTreeMap<u8, char> = [(2, 'a'), (1, 'b'), (2, 'c')].into_iter().collect_by_insertion();
        assert_eq!(Vec::from_iter(map), [(1, 'b'), (2, 'c')]);
    }
}
