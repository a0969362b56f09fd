//! Collects into a B-tree without generating a sort.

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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_last_value_of_a_repeated_key_remains() {
        let map: BTreeMap<u8, char> = [(2, 'a'), (1, 'b'), (2, 'c')].into_iter().collect_by_insertion();
        assert_eq!(Vec::from_iter(map), [(1, 'b'), (2, 'c')]);
    }
}
