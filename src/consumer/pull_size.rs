//! Adapts the size of a pull request. Does no I/O.
//!
//! Messages can share a turn only if they are read before the handler is free. On a busy node, the reader waits for
//! the handlers between two pulls, so each pull must then bring several messages for each key.

use std::time::Duration;

use crate::types::{ResponseTimes, WindowRange};

/// A pull of the usual size has this many bytes. A larger message is pulled by itself.
pub(super) const PULL_BYTES: usize = 256 * 1024;
/// The largest pull, in pulls of the usual size.
pub(super) const SCALE_MAX: usize = 4;
const SCALES: WindowRange = WindowRange { min: 1, max: SCALE_MAX };
/// A slow pull may be holding up the node's other traffic on a slow link.
const TIMES: ResponseTimes =
    ResponseTimes { success_below: Duration::from_millis(100), congestion_above: Duration::from_millis(200) };

/// The scale of the pull that follows a full one, which had this `scale` and took `elapsed`.
pub(super) fn next_scale(scale: usize, elapsed: Duration) -> usize {
    SCALES.after_response(scale, elapsed, TIMES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_pulls_grow_to_the_limit_and_slow_ones_shrink_to_the_usual_size() {
        let mut scale = 1;

        let scales = [10, 10, 10, 150, 300, 300, 300].map(|elapsed_ms| {
            scale = next_scale(scale, Duration::from_millis(elapsed_ms));
            scale
        });

        assert_eq!(scales, [2, 4, 4, 4, 2, 1, 1]);
    }
}
