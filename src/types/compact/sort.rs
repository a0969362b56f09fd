//! A stable sort whose code is shared by all element types.

use std::cmp::Ordering;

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
}
