//! Clients that write and read their own keys at a steady rate, covering every partition and consistency level.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nats_ring::types::{Consistency, KeyHash, PartitionCount};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::clients::Interface;
use super::observations::{Failure, KeyAccount, Tally};

/// Number of clients per interface.
const CLIENTS: usize = 12;
/// Three interfaces with twelve clients, each sending a request every 55 ms, make about 650 requests per second.
const PACE: Duration = Duration::from_millis(55);
const LEVELS: [Consistency; 3] = [Consistency::Eventual, Consistency::Quorum, Consistency::Strong];

/// The running clients.
pub struct Load {
    pub tally: Arc<Tally>,
    stop: Arc<AtomicBool>,
    clients: JoinSet<Vec<KeyAccount>>,
}

impl Load {
    /// Starts the clients. Set `loses` if nodes will be killed, in which case `eventual` writes may be lost.
    pub fn start(interfaces: &[(&str, Arc<dyn Interface>)], loses: bool) -> Self {
        let tally = Arc::<Tally>::default();
        let stop = Arc::new(AtomicBool::new(false));
        let mut clients = JoinSet::new();

        for (name, interface) in interfaces {
            let mut keys = keys(name).into_values().collect::<Vec<_>>();
            for number in 0..CLIENTS {
                let share = keys.len() / (CLIENTS - number);
                let level = LEVELS[number % LEVELS.len()];
                let keys = keys.split_off(keys.len() - share);

                let client = Client {
                    interface: Arc::clone(interface),
                    tally: Arc::clone(&tally),
                    stop: Arc::clone(&stop),
                    strict: !loses || level != Consistency::Eventual,
                };

                clients.spawn(client.work(keys.into_iter().map(|key| KeyAccount::new(key, level)).collect()));
            }
        }

        Self { tally, stop, clients }
    }

    /// Stops the clients after their current requests, and returns the state of every key.
    pub async fn stop(mut self) -> Vec<KeyAccount> {
        self.stop.store(true, Ordering::SeqCst);
        let mut keys = Vec::new();
        while let Some(ended) = self.clients.join_next().await {
            keys.extend(ended.unwrap());
        }

        keys
    }
}

/// Returns one key for each partition, with the prefix `of`.
pub fn keys(of: &str) -> BTreeMap<u32, String> {
    let mut found = BTreeMap::new();
    for key in (0..).map(|number| format!("{of}-{number}")) {
        let partition = KeyHash::Xxh3.partition(key.as_bytes(), PartitionCount::DEFAULT);
        found.entry(u32::try_from(partition.index()).unwrap()).or_insert(key);

        if found.len() == usize::from(PartitionCount::DEFAULT.get()) {
            break;
        }
    }

    found
}

struct Client {
    interface: Arc<dyn Interface>,
    tally: Arc<Tally>,
    stop: Arc<AtomicBool>,
    /// Whether reads must see every acknowledged write.
    strict: bool,
}

impl Client {
    async fn work(self, mut keys: Vec<KeyAccount>) -> Vec<KeyAccount> {
        let mut tick = tokio::time::interval(PACE);

        // Catch up after a slow response, to maintain the overall rate.
        tick.set_missed_tick_behavior(MissedTickBehavior::Burst);

        for round in 1_u64.. {
            if self.stop.load(Ordering::SeqCst) {
                break;
            }

            let at = usize::try_from(round).unwrap() % keys.len();
            let account = &mut keys[at];
            tick.tick().await;

            if account.open.is_none() {
                self.write(account, round).await;
            }

            tick.tick().await;
            self.read(account).await;
        }

        keys
    }

    async fn write(&self, account: &mut KeyAccount, value: u64) {
        let began = Instant::now();
        match self.interface.set(&account.key, value, account.level).await {
            Ok(()) => {
                self.tally.answered(began.elapsed());
                account.acknowledged = Some(value);
            }
            Err(failure) => {
                if matches!(failure, Failure::Unknown(_)) {
                    account.open = Some(value);
                }

                self.tally.failed(format!("set {} at {}: {failure:?}", account.key, account.level));
            }
        }
    }

    async fn read(&self, account: &KeyAccount) {
        let began = Instant::now();
        match self.interface.get(&account.key, account.level).await {
            Ok(read) => {
                self.tally.answered(began.elapsed());

                if self.strict && !account.explains(read) {
                    self.tally.lost(format!("read {read:?}: {account:?}"));
                }
            }
            Err(failure) => self.tally.failed(format!("get {} at {}: {failure:?}", account.key, account.level)),
        }
    }
}
