//! The requests that wait for a leader to reach a position, such as a committed version.

use std::collections::VecDeque;

use tokio::sync::oneshot;

/// Waiters in the order of their positions, and of their arrival at equal positions. Dropping it fails them all.
pub(super) struct Waiters<P, T>(VecDeque<(P, oneshot::Sender<T>)>);

impl<P, T> Default for Waiters<P, T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<P: Ord, T: Copy> Waiters<P, T> {
    pub(super) fn add(&mut self, position: P) -> oneshot::Receiver<T> {
        // Requests time out while a leader makes no progress. Removing them bounds the queue by the running requests.
        if self.0.len() == self.0.capacity() {
            self.0.retain(|(_, sender)| !sender.is_closed());
            self.0.reserve(self.0.len());
        }

        let (sender, receiver) = oneshot::channel();
        self.0.insert(self.0.partition_point(|(other, _)| *other <= position), (position, sender));
        receiver
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sends `value` to the waiters whose position has been reached.
    pub(super) fn release(&mut self, is_reached: impl Fn(&P) -> bool, value: T) {
        while self.0.front().is_some_and(|(position, _)| is_reached(position))
            && let Some((_, sender)) = self.0.pop_front()
        {
            let _ = sender.send(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_is_released_at_its_position_whatever_the_order_of_arrival() {
        let mut waiters = Waiters::default();
        let mut receivers = [3, 1, 2].map(|position| waiters.add(position));
        waiters.release(|position| *position <= 2, "reached");
        assert_eq!(receivers.each_mut().map(|receiver| receiver.try_recv().is_ok()), [false, true, true]);

        drop(waiters);
        assert_eq!(receivers[0].try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }

    #[test]
    fn waiters_that_have_given_up_do_not_accumulate() {
        let mut waiters = Waiters::<u32, ()>::default();
        (0..1000).for_each(|position| drop(waiters.add(position)));
        assert!(waiters.0.len() <= 8, "{}", waiters.0.len());
    }
}
