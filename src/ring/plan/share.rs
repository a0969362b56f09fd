//! A node's weighted share of the *slots* (the replicas being assigned), and the marginal balance cost of holding one
//! slot more or fewer.
//!
//! A node's *quota* is `slots * weight / total weight`. Holding `c` slots costs `d * d / weight`, where `d` is the
//! distance from `c` to the quota rounded down or up, whichever is nearer. The cost is convex: each additional slot
//! costs strictly more than the previous one.

use std::cmp::Ordering;

/// How many slots a node should hold.
pub(super) struct Share {
    /// The quota rounded down.
    pub(super) floor: usize,
    /// The quota rounded up.
    pub(super) ceil: usize,
    weight: u32,
}

/// The cost of one additional slot, as an exact fraction.
#[derive(Debug, Clone, Copy)]
pub(super) struct Marginal {
    numerator: i64,
    weight: i64,
}

impl Share {
    /// Divides the slots among nodes with these weights.
    pub(super) fn of(slots: usize, weights: &[u32]) -> Vec<Self> {
        let total: u128 = weights.iter().map(|&weight| u128::from(weight)).sum();
        weights.iter().map(|&weight| Self::new(slots as u128 * u128::from(weight), total, weight)).collect()
    }

    fn new(numerator: u128, total: u128, weight: u32) -> Self {
        // Cannot exceed the number of slots, which is a usize.
        let to_usize = |value: u128| usize::try_from(value).unwrap_or(usize::MAX);
        Self { floor: to_usize(numerator / total), ceil: to_usize(numerator.div_ceil(total)), weight }
    }

    /// The cost of adding a slot to a node that holds `count`. Negative if the node is below its share.
    pub(super) fn cost_of_adding(&self, count: usize) -> Marginal {
        // (d + 1)^2 - d^2 above the quota, d^2 - (d + 1)^2 below it.
        let odd = |distance: usize| i64::try_from(2 * distance + 1).unwrap_or(i64::MAX);
        let numerator = if count < self.floor {
            -odd(self.floor - count - 1)
        } else if count < self.ceil {
            0
        } else {
            odd(count - self.ceil)
        };

        Marginal { numerator, weight: i64::from(self.weight) }
    }

    /// The saving from removing a slot from a node that holds `count`. `None` if it holds none.
    pub(super) fn saving_from_removing(&self, count: usize) -> Option<Marginal> {
        count.checked_sub(1).map(|one_fewer| self.cost_of_adding(one_fewer))
    }
}

impl Ord for Marginal {
    fn cmp(&self, other: &Self) -> Ordering {
        // No overflow: a numerator is at most twice the number of slots (2^12 partitions on 2^16 nodes), and a weight
        // is below 2^32.
        (self.numerator * other.weight).cmp(&(other.numerator * self.weight))
    }
}

impl PartialOrd for Marginal {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Marginal {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Marginal {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marginal_cost_strictly_increases() {
        for share in Share::of(64, &[1, 3, 7, u32::MAX]) {
            assert!((0..80).all(|count| share.cost_of_adding(count) < share.cost_of_adding(count + 1)));
        }
    }

    #[test]
    fn shares_are_the_quota_rounded_down_and_up() {
        let bounds: Vec<_> = Share::of(64, &[1, 1, 1]).iter().map(|share| (share.floor, share.ceil)).collect();
        assert_eq!(bounds, [(21, 22); 3]);

        let bounds: Vec<_> = Share::of(64, &[1, 3]).iter().map(|share| (share.floor, share.ceil)).collect();
        assert_eq!(bounds, [(16, 16), (48, 48)]);
    }
}
