//! The boot clocks of the ring's machines, which this process keeps running when a machine stops. Does no I/O.
//!
//! A node dates its files by its boot clock, and a reboot ends that clock. The node then asks the others what the clock
//! would read now, and so knows the age of its files whatever its wall clock says. See `replication::clock_exchange`.
//! If none knows, it takes the shorter downtime of those that its own wall clock and that of NATS show.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::types::{HostClocks, NodeName, Time};

/// How long a clock is kept after its machine has last read it. Two clocks drift apart by under a second in this time.
const RETENTION: Duration = Duration::from_secs(60 * 60);
/// Two readings of one clock differ by no more than the drift and a few messages, unless a machine was paused.
const DIFFERENCE_MAX_MS: u64 = 3000;
/// Keeps a list of all readings well below the smallest `max_payload`.
const CLOCKS_MAX: usize = 256;

/// What a boot clock showed to its own node. The order of the fields is part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct ClockReading {
    pub(in crate::node) node: NodeName,
    pub(in crate::node) boot_id: String,
    pub(in crate::node) since_boot_ms: u64,
    /// It leaves out the time that the reading has spent in messages, so that no deadline becomes early.
    pub(in crate::node) age_ms: u64,
    /// Whether two nodes have kept this clock differently.
    pub(in crate::node) is_disputed: bool,
}

/// One moment on the wall clocks of a node and of NATS, in milliseconds since 1970. The fields are a persisted format.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(in crate::node) struct WallClocks {
    own_ms: u64,
    server_ms: u64,
}

impl WallClocks {
    pub(in crate::node) fn server_time(self) -> Duration {
        Duration::from_millis(self.server_ms)
    }
}

#[derive(Debug, Clone, Copy)]
struct KeptClock {
    since_boot_ms: u64,
    /// On this machine's boot clock.
    read_at: Time,
    is_disputed: bool,
}

#[derive(Debug)]
pub(in crate::node) struct BootClocks {
    node: NodeName,
    machine: Arc<dyn HostClocks>,
    /// By node and boot ID. Nodes on one machine can be in different time namespaces.
    kept: Mutex<BTreeMap<(NodeName, String), KeptClock>>,
    /// The time since 1970 according to NATS, and when that was read.
    server_time: Mutex<Option<(Duration, Time)>>,
    /// A moment shortly before the previous process stopped.
    last_run: Mutex<Option<WallClocks>>,
}

impl BootClocks {
    pub(in crate::node) fn new(node: NodeName, machine: Arc<dyn HostClocks>) -> Self {
        Self { node, machine, kept: Mutex::default(), server_time: Mutex::default(), last_run: Mutex::default() }
    }

    /// This node's own clock, and all that it keeps.
    pub(in crate::node) fn readings(&self) -> Vec<ClockReading> {
        let now = self.machine.now();
        let own = ClockReading {
            node: self.node.clone(),
            boot_id: self.machine.boot_id(),
            since_boot_ms: self.machine.since_boot_ms(),
            age_ms: 0,
            is_disputed: false,
        };

        let kept = self.kept.lock();
        let others = kept.iter().map(|((node, boot_id), clock)| ClockReading {
            node: node.clone(),
            boot_id: boot_id.clone(),
            since_boot_ms: clock.since_boot_ms,
            age_ms: clock.age_ms(now),
            is_disputed: clock.is_disputed,
        });

        others.chain([own]).collect()
    }

    /// Keeps those of a peer's readings that are newer than the known ones.
    pub(in crate::node) fn learn(&self, peer: &NodeName, readings: Vec<ClockReading>) {
        let now = self.machine.now();
        let own_boot_id = self.machine.boot_id();
        let mut kept = self.kept.lock();

        for ClockReading { node, boot_id, since_boot_ms, age_ms, is_disputed } in readings {
            if boot_id.is_empty() || (node == self.node && boot_id == own_boot_id) {
                continue;
            }

            let is_firsthand = node == *peer && age_ms == 0;
            let clock = KeptClock { since_boot_ms, read_at: now - Duration::from_millis(age_ms), is_disputed };
            let known = kept.entry((node, boot_id)).or_insert(clock);

            *known = if is_firsthand { clock } else { known.merge(clock, now) };
        }

        kept.retain(|_, clock| now.since(clock.read_at) <= RETENTION);

        while kept.len() > CLOCKS_MAX {
            let oldest = kept.values().map(|clock| clock.read_at).min();
            kept.retain(|_, clock| Some(clock.read_at) > oldest);
        }
    }

    /// What the clock of an earlier boot of this node's machine would read now.
    pub(super) fn since_earlier_boot_ms(&self, boot_id: &str) -> Option<u64> {
        let now = self.machine.now();
        let clock = *self.kept.lock().get(&(self.node.clone(), boot_id.to_owned()))?;
        let is_recent = now.since(clock.read_at) <= RETENTION;

        (is_recent && !clock.is_disputed).then(|| clock.reading_ms(now))
    }

    pub(in crate::node) fn learn_server_time(&self, since_1970: Option<Duration>) {
        *self.server_time.lock() = since_1970.map(|time| (time, self.machine.now()));
    }

    pub(in crate::node) fn learn_last_run(&self, clocks: Option<WallClocks>) {
        *self.last_run.lock() = clocks;
    }

    /// `None` if NATS has not told its time.
    pub(in crate::node) fn wall_clocks(&self) -> Option<WallClocks> {
        let reading = *self.server_time.lock();
        let (time, read_at) = reading?;
        let server_time = time + self.machine.now().since(read_at);
        let server_ms = u64::try_from(server_time.as_millis()).ok()?;

        Some(WallClocks { own_ms: self.machine.wall_clock_ms(), server_ms })
    }

    /// The wall-clock time up to which files are aged. If it is too early, deadlines move by no more than the downtime.
    pub(super) fn earliest_wall_clock_ms(&self) -> u64 {
        let own_ms = self.machine.wall_clock_ms();
        let Some((now, last_run)) = self.wall_clocks().zip(*self.last_run.lock()) else { return own_ms };

        // A clock that has gone back knows nothing about the downtime.
        let Some(downtime_ms) = now.server_ms.checked_sub(last_run.server_ms) else { return own_ms };

        own_ms.min(last_run.own_ms.saturating_add(downtime_ms))
    }

    pub(super) fn knows_earlier_boot(&self) -> bool {
        self.kept.lock().keys().any(|(node, _)| *node == self.node)
    }
}

impl KeptClock {
    fn merge(self, other: Self, now: Time) -> Self {
        let differs = self.reading_ms(now).abs_diff(other.reading_ms(now)) > DIFFERENCE_MAX_MS;
        let is_disputed = self.is_disputed || other.is_disputed || differs;

        // Not by `read_at`, because the same reading seems newer each time that it has been passed on.
        let newer = if other.since_boot_ms > self.since_boot_ms { other } else { self };

        Self { is_disputed, ..newer }
    }

    fn reading_ms(self, now: Time) -> u64 {
        self.since_boot_ms.saturating_add(self.age_ms(now))
    }

    fn age_ms(self, now: Time) -> u64 {
        u64::try_from(now.since(self.read_at).as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::types::Clock;

    const DAY_MS: u64 = 86_400_000;

    /// A machine that had been up for `offset_ms` when the shared time was zero.
    #[derive(Debug)]
    struct Host {
        boot_id: &'static str,
        offset_ms: u64,
        time_ms: Arc<AtomicU64>,
    }

    impl Clock for Host {
        fn now(&self) -> Time {
            Time::ZERO + Duration::from_millis(self.offset_ms + self.time_ms.load(Ordering::Relaxed))
        }
    }

    impl HostClocks for Host {
        fn boot_id(&self) -> String {
            self.boot_id.to_owned()
        }

        fn wall_clock_ms(&self) -> u64 {
            10 * DAY_MS
        }
    }

    fn clocks(node: &str, boot_id: &'static str, days_up: u64, time_ms: &Arc<AtomicU64>) -> BootClocks {
        let host = Host { boot_id, offset_ms: days_up * DAY_MS, time_ms: Arc::clone(time_ms) };

        BootClocks::new(NodeName::new(node).unwrap(), Arc::new(host))
    }

    impl BootClocks {
        fn ask(&self, peer: &Self) {
            self.learn(&peer.node, peer.readings());
        }
    }

    #[test]
    fn the_downtime_is_the_shorter_one_of_two_wall_clocks() {
        // The node's own clock shows day 10 now.
        let cases = [((8, 8), 9, 9), ((8, 8), 11, 10), ((8, 8), 7, 10), ((5, 9), 10, 6), ((9, 2), 3, 10)];

        for ((own_day, server_day), server_day_now, expected_day) in cases {
            let node = clocks("a", "first", 1, &Arc::default());
            node.learn_server_time(Some(Duration::from_millis(server_day_now * DAY_MS)));
            node.learn_last_run(Some(WallClocks { own_ms: own_day * DAY_MS, server_ms: server_day * DAY_MS }));

            assert_eq!(node.earliest_wall_clock_ms(), expected_day * DAY_MS, "from {own_day} and {server_day}");
        }
    }

    #[test]
    fn a_clock_runs_on_in_the_peers_for_an_hour() {
        let time_ms = Arc::default();
        let [a, b, c] = [("a", 1), ("b", 2), ("c", 3)].map(|(node, days_up)| clocks(node, "first", days_up, &time_ms));
        b.ask(&a);

        time_ms.store(5_000, Ordering::Relaxed);
        c.ask(&b);

        time_ms.store(90_000, Ordering::Relaxed);
        let rebooted = clocks("a", "second", 9, &time_ms);
        rebooted.ask(&c);

        assert_eq!(rebooted.since_earlier_boot_ms("first"), Some(DAY_MS + 90_000));
        assert_eq!(rebooted.since_earlier_boot_ms("other"), None);

        time_ms.store(3_600_001, Ordering::Relaxed);
        assert_eq!(rebooted.since_earlier_boot_ms("first"), None);
    }

    #[test]
    fn a_reading_that_returns_from_a_peer_does_not_fall_behind() {
        let time_ms = Arc::default();
        let a = clocks("a", "second", 9, &time_ms);
        let b = clocks("b", "first", 2, &time_ms);
        a.ask(&clocks("a", "first", 1, &time_ms));
        time_ms.store(100, Ordering::Relaxed);

        for (from, to) in [(&a, &b), (&b, &a)] {
            let readings = from.readings();
            time_ms.fetch_add(400, Ordering::Relaxed);
            to.learn(&from.node, readings);
        }

        assert_eq!(a.since_earlier_boot_ms("first"), Some(DAY_MS + 900));
    }

    #[test]
    fn a_clock_that_a_paused_machine_has_kept_is_not_used() {
        let [time_ms, paused_time_ms] = [Arc::default(), Arc::default()];
        let b = clocks("b", "first", 2, &time_ms);
        let paused = clocks("c", "first", 3, &paused_time_ms);

        for peer in [&b, &paused] {
            peer.ask(&clocks("a", "first", 1, &time_ms));
        }

        time_ms.store(600_000, Ordering::Relaxed);
        paused_time_ms.store(10_000, Ordering::Relaxed);
        b.ask(&paused);

        let rebooted = clocks("a", "second", 9, &time_ms);
        rebooted.ask(&b);

        assert_eq!(rebooted.since_earlier_boot_ms("first"), None);
    }

    #[test]
    fn only_the_newest_clocks_are_kept() {
        let a = clocks("a", "last", 9, &Arc::default());
        let reading = |age_ms: u64| ClockReading {
            node: a.node.clone(),
            boot_id: age_ms.to_string(),
            since_boot_ms: 0,
            is_disputed: false,
            age_ms,
        };

        a.learn(&a.node, (0..1000).map(reading).collect());

        assert_eq!(a.readings().len(), CLOCKS_MAX + 1);
        assert_eq!(a.since_earlier_boot_ms("255"), Some(255));
    }
}
