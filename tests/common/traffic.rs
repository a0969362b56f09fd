//! Background load from plain NATS clients, which write, read back and check TTLs until stopped, and record the
//! results.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, clippy::disallowed_methods)] // shared by tests

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// How long a client waits for a response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
const WRITERS: usize = 8;
/// Number of keys per writer.
const WRITER_KEYS: u64 = 16;
/// Eight writers, each starting a request every 20 ms, make 400 requests per second.
const WRITER_PACE: Duration = Duration::from_millis(20);
/// Interval between new entries with a TTL.
const MORTAL_PACE: Duration = Duration::from_millis(40);
/// Range of TTLs.
const LIVES_MS: std::ops::Range<u64> = 1000..6000;
/// How long before its expiry an entry is first read.
const BEFORE_THE_END: Duration = Duration::from_millis(300);
/// How long after its expiry an entry is read again.
const AFTER_THE_END: Duration = Duration::from_secs(2);

/// The results observed by the clients.
#[derive(Default)]
pub struct Account {
    stop: AtomicBool,
    pub answered: AtomicU64,
    /// Entries re-read after expiry. `alive` counts those read shortly before expiry.
    pub ended: AtomicU64,
    pub alive: AtomicU64,
    pub problems: Mutex<Vec<String>>,
    pub slowest: Mutex<Duration>,
    /// The longest time that an entry stayed readable past its expiry.
    pub longest_overtime: Mutex<Duration>,
    /// Every writer's keys, with their last acknowledged values.
    pub last_written: Mutex<Vec<(String, u64)>>,
}

/// The running clients.
pub struct Traffic {
    pub client: async_nats::Client,
    pub account: Arc<Account>,
    tasks: JoinSet<()>,
}

impl Traffic {
    pub fn start(client: &async_nats::Client) -> Self {
        let account = Arc::<Account>::default();
        let mut tasks = JoinSet::new();
        for number in 0..WRITERS {
            tasks.spawn(write(number, client.clone(), Arc::clone(&account)));
        }

        tasks.spawn(watch_mortals(client.clone(), Arc::clone(&account)));
        Self { client: client.clone(), account, tasks }
    }

    /// Stops the clients and waits for in-flight work to finish.
    pub async fn stop(mut self) -> Arc<Account> {
        self.account.stop.store(true, Ordering::SeqCst);

        while let Some(ended) = self.tasks.join_next().await {
            ended.unwrap();
        }

        self.account
    }
}

impl Account {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }

    async fn problem(&self, what: String) {
        self.problems.lock().await.push(what);
    }

    /// Sends a request and returns the response. On failure, records a problem and returns `None`.
    async fn ask(&self, client: &async_nats::Client, operation: &str, body: Value) -> Option<Value> {
        let began = Instant::now();
        let request = client.request(format!("cache-platform.{operation}"), body.to_string().into());
        let failure = match tokio::time::timeout(CLIENT_TIMEOUT, request).await {
            Ok(Ok(message)) => {
                let answer: Value = serde_json::from_slice(&message.payload).unwrap();
                if answer.get("error").is_none() {
                    self.answered.fetch_add(1, Ordering::Relaxed);
                    let mut slowest = self.slowest.lock().await;
                    *slowest = began.elapsed().max(*slowest);
                    return Some(answer);
                }

                answer.to_string()
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer within {CLIENT_TIMEOUT:?}"),
        };

        self.problem(format!("{operation} {body}: {failure}")).await;
        None
    }
}

/// Writes increasing numbers to this writer's keys and reads each back.
async fn write(writer: usize, client: async_nats::Client, account: Arc<Account>) {
    let mut tick = tokio::time::interval(WRITER_PACE);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);

    let mut last: Vec<(String, u64)> = (0..WRITER_KEYS).map(|key| (format!("writer-{writer}-{key}"), 0)).collect();
    for round in 1.. {
        let (key, held) = &mut last[(round % WRITER_KEYS) as usize];
        tick.tick().await;

        if account.ask(&client, "set", json!({"key": key, "value": round})).await.is_some() {
            *held = round;
        }

        tick.tick().await;
        let found = account.ask(&client, "get", json!({"key": key})).await;
        if let Some(found) = found.filter(|found| found["value"] != json!(*held)) {
            account.problem(format!("{key}: {held} was acknowledged, read {found}")).await;
        }

        if account.stopped() && round >= WRITER_KEYS {
            account.last_written.lock().await.extend(last);
            return;
        }
    }
}

/// Creates entries with a TTL until stopped, and watches each in a separate task.
async fn watch_mortals(client: async_nats::Client, account: Arc<Account>) {
    let mut tick = tokio::time::interval(MORTAL_PACE);
    let mut watched = JoinSet::new();
    for number in 0u64.. {
        tick.tick().await;

        if account.stopped() {
            break;
        }

        watched.spawn(watch_mortal(number, client.clone(), Arc::clone(&account)));
    }

    while let Some(ended) = watched.join_next().await {
        ended.unwrap();
    }
}

/// Checks that an entry exists until it expires and then stays absent. Records how long it outlives its TTL.
async fn watch_mortal(number: u64, client: async_nats::Client, account: Arc<Account>) {
    let ttl = Duration::from_millis(LIVES_MS.start + number * 37 % (LIVES_MS.end - LIVES_MS.start));
    let key = format!("mortal-{number}");
    let sent = Instant::now();
    let body = json!({"key": key, "value": number, "ttl": ttl.as_secs_f64()});

    if account.ask(&client, "set", body).await.is_none() {
        return;
    }

    let acknowledged = Instant::now();
    tokio::time::sleep_until((sent + ttl - BEFORE_THE_END).into()).await;

    let found = account.ask(&client, "get", json!({"key": key})).await;

    // A response received after the TTL may have passed proves nothing.
    if let Some(found) = found
        && Instant::now() < sent + ttl
    {
        account.alive.fetch_add(1, Ordering::Relaxed);

        if found["value"] != json!(number) {
            account.problem(format!("{key} with ttl {ttl:?}: {:?} after it was set: {found}", sent.elapsed())).await;
        }
    }

    let end = acknowledged + ttl;
    tokio::time::sleep_until(end.into()).await;

    loop {
        let asked = Instant::now();
        let found = account.ask(&client, "get", json!({"key": key})).await;
        if found.is_none_or(|found| found["found"] == json!(false)) {
            break;
        }

        let mut longest = account.longest_overtime.lock().await;
        *longest = asked.saturating_duration_since(end).max(*longest);
    }

    // The entry must not reappear as partitions move.
    tokio::time::sleep(AFTER_THE_END).await;

    if let Some(found) = account.ask(&client, "get", json!({"key": key})).await {
        account.ended.fetch_add(1, Ordering::Relaxed);

        if found["found"] != json!(false) {
            account.problem(format!("{key} was gone and is back: {found}")).await;
        }
    }
}
