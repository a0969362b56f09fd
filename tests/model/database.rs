//! A real SQLite or PostgreSQL database behind a ring in simulated time.
//!
//! Each call to the product's loader or writer blocks the simulation's thread while it runs on a second runtime. No
//! simulated time passes and no other task runs meanwhile, so the speed of the database cannot affect a run. Seeded
//! delays before and after the call stand for its latency.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use nats_ring::BoxError;
use nats_ring::cache::{BackingStore, ContentType, Loader, NewEntry, Version, WriteError, WriteFence, Writer, Written};
use nats_ring::sql::{Database, Rows};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use crate::postgres::PostgresServer;
use crate::request::Value;
use crate::scenario::{Dice, Feature, Mode, Scenario};

/// The keys of each table have its name and a colon as their prefix.
const TABLES: [&str; 3] = ["item", "parent", "child"];

const SCHEMA: &str = "
    create table item (id text primary key, v text check (v not like '-%'));
    create table parent (id text primary key, v text);
    create table child (id text primary key, v text references parent (id));
    insert into item values ('0', '3');";

/// The row that `SCHEMA` inserts.
pub(crate) fn initial_row(key: &str) -> Option<Value> {
    (key == "item:0").then(|| Value::number(3))
}

static REAL_TIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let _entered = REAL_TIME.enter();
    // The calling task's cooperative budget would never be refilled while this thread is blocked.
    futures::executor::block_on(tokio::task::unconstrained(work))
}

#[derive(Clone, Copy)]
pub(crate) enum Engine<'a> {
    Sqlite,
    Postgres(&'a PostgresServer),
}

pub(crate) struct Tables {
    database: Database,
    names: &'static [&'static str],
    mode: Mode,
    write_delay: Duration,
    latency: Arc<Latency>,
    _folder: Option<TempDir>,
}

impl Tables {
    pub(crate) fn create(engine: Engine<'_>, scenario: &Scenario) -> Self {
        let (url, folder) = match engine {
            Engine::Sqlite => {
                // On a disk, most of a run would be spent in `fsync`.
                let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
                let file = folder.path().join("model.db");
                rusqlite::Connection::open(&file).unwrap().execute_batch(&format!("begin; {SCHEMA} commit;")).unwrap();

                (format!("sqlite:{}", file.display()), Some(folder))
            }
            Engine::Postgres(server) => {
                server.query(&format!("drop schema public cascade; create schema public; {SCHEMA}"));
                (server.url(), None)
            }
        };

        let dice = Dice::new(scenario.seed, 1);
        Self {
            database: block_on(Database::open(&url, 2)).unwrap(),
            names: if scenario.has(Feature::ForeignKey) { &TABLES } else { &TABLES[..1] },
            mode: scenario.mode(),
            write_delay: Duration::from_millis(dice.pick(&[20, 200, 1000])),
            latency: Arc::new(Latency { max_ms: dice.pick(&[0, 3, 15]), dice }),
            _folder: folder,
        }
    }

    fn rows(table: &str) -> Rows {
        Rows::of_table(table, "id").value("v").with_prefix(format!("{table}:")).with_content_type(ContentType::JSON)
    }

    /// The backing stores for one node.
    pub(crate) fn stores(&self) -> Vec<BackingStore> {
        let store = |table: &&str| {
            let rows = Self::rows(table);
            let loader = Simulated { real: self.database.load(&rows).unwrap(), latency: self.latency.clone() };
            let writer = Simulated { real: self.database.write(&rows).unwrap(), latency: self.latency.clone() };
            let store = BackingStore::new(loader).for_keys(format!("{table}:"));

            match self.mode {
                Mode::WriteThrough => store.write_through(writer),
                Mode::WriteBehind => store.write_behind(writer, self.write_delay),
                Mode::None | Mode::Read => store,
            }
        };

        self.names.iter().map(store).collect()
    }

    pub(crate) fn row(&self, key: &str) -> Option<Value> {
        let (table, id) = key.split_once(':').unwrap();
        let query = format!("select v from {table} where id = '{id}'");
        block_on(self.database.first_column(&query)).unwrap().pop().map(|text| Value::decode(text.into(), true))
    }

    pub(crate) fn rejected_keys(&self) -> Vec<String> {
        let rejected = |table: &&str| block_on(self.database.write(&Self::rows(table)).unwrap().refused()).unwrap();
        self.names.iter().flat_map(rejected).map(|row| row.key).collect()
    }
}

struct Latency {
    max_ms: u64,
    dice: Dice,
}

impl Latency {
    async fn around<T>(&self, work: impl Future<Output = T>) -> T {
        let delay = || tokio::time::sleep(Duration::from_millis(self.dice.below(self.max_ms + 1)));
        delay().await;

        let result = block_on(work);
        delay().await;
        result
    }
}

struct Simulated<T> {
    real: T,
    latency: Arc<Latency>,
}

#[async_trait]
impl<T: Loader> Loader for Simulated<T> {
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        self.latency.around(self.real.load(keys)).await
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)] // A default method would hide the real writer's.
impl<T: Writer> Writer for Simulated<T> {
    async fn begin(&self, fence: WriteFence) -> Result<Version, WriteError> {
        self.latency.around(self.real.begin(fence)).await
    }

    async fn write(&self, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
        self.latency.around(self.real.write(fence, writes)).await
    }

    async fn write_acknowledged(&self, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
        self.latency.around(self.real.write_acknowledged(fence, writes)).await
    }

    async fn keep_refused(&self, fence: WriteFence, rejected: &Written, reason: &str) -> Result<(), WriteError> {
        self.latency.around(self.real.keep_refused(fence, rejected, reason)).await
    }
}
