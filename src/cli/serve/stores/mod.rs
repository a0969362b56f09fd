//! Builds the loaders and writers for a node's backing databases from its settings. `agreement` checks that all nodes
//! have the same settings.

mod agreement;

use std::time::Duration;

use futures::future::try_join_all;
use tokio_util::task::AbortOnDropHandle;

use crate::cache::{BackingStore, CacheClient, ContentType};
use crate::cli::common::exit::{CliError, Code};
use crate::config::{Lookup, StoreConfig, StoreMode};
use crate::sql::{CheckError, Database, RowLoader, RowWriter, Rows};
use crate::types::spawn_boxed;
pub(super) use agreement::check_agreement;

/// Timeout for checking a database's table or query at startup.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// A database and the mapping of its rows to entries.
pub(in crate::cli) struct ResolvedStore {
    pub(in crate::cli) database: Database,
    pub(in crate::cli) prefix: String,
    rows: Rows,
}

impl ResolvedStore {
    fn loader(&self) -> Result<RowLoader, CliError> {
        self.database.load(&self.rows).map_err(|error| store_error(&self.prefix, error))
    }

    pub(in crate::cli) fn writer(&self) -> Result<RowWriter, CliError> {
        self.database.write(&self.rows).map_err(|error| store_error(&self.prefix, error))
    }
}

fn store_error(prefix: &str, reason: impl std::fmt::Display) -> CliError {
    CliError::new(Code::Usage, format!("cannot use store '{prefix}': {reason}"))
}

/// Resolves a store's settings into a database handle and a row mapping.
pub(in crate::cli) async fn resolve(store: &StoreConfig) -> Result<ResolvedStore, CliError> {
    let database = Database::open(&store.url, store.connections).await;
    let mut resolved = map_rows(store, database.map_err(|error| store_error(&store.prefix, error))?)?;

    // `Übung` means the table `übung` if there is one, as in earlier releases, and otherwise what it means in SQL.
    if let Some(rows) = resolved.rows.with_ascii_case_folding()
        && let Ok(Err(CheckError::Wrong(_))) = tokio::time::timeout(CHECK_TIMEOUT, resolved.loader()?.check()).await
    {
        resolved.rows = rows;
    }

    Ok(resolved)
}

fn map_rows(store: &StoreConfig, database: Database) -> Result<ResolvedStore, CliError> {
    let prefix = store.prefix.clone();
    let rows = match &store.lookup {
        Lookup::Table { table, key, value: None } => Rows::of_table(table, key),
        Lookup::Table { table, key, value: Some(value) } => Rows::of_table(table, key).value(value),
        Lookup::Query(query) => Rows::of_query(query),
    };

    let rows = match &store.content_type {
        Some(text) => {
            rows.with_content_type(ContentType::new(text).map_err(|error| store_error(&prefix, error.message))?)
        }
        None => rows,
    };

    Ok(ResolvedStore { database, rows: rows.with_prefix(&prefix), prefix })
}

/// Checks a store's URL and names without connecting. Returns the URL without its secrets. Blocks on the file system.
pub(in crate::cli) fn check(store: &StoreConfig) -> Result<String, CliError> {
    let database = Database::at(&store.url, store.connections);
    let resolved = map_rows(store, database.map_err(|error| store_error(&store.prefix, error))?)?;
    resolved.loader()?;

    if store.mode != StoreMode::Read {
        resolved.writer()?;
    }

    Ok(resolved.database.to_string())
}

/// A database channel that announces changed rows.
#[derive(Clone)]
pub(super) struct ChangeChannel {
    database: Database,
    name: String,
    prefix: String,
}

/// Opens the backing stores. An unreachable database only logs a warning, but a wrong table or query is an error.
pub(super) async fn open(stores: &[StoreConfig]) -> Result<(Vec<BackingStore>, Vec<ChangeChannel>), CliError> {
    let resolved = try_join_all(stores.iter().map(resolve)).await?;
    let backing = try_join_all(stores.iter().zip(&resolved).map(|(store, resolved)| open_one(store, resolved))).await?;
    let channels = stores.iter().zip(resolved).filter_map(|(store, ResolvedStore { database, prefix, .. })| {
        Some(ChangeChannel { database, name: store.notify.clone()?, prefix })
    });

    Ok((backing, channels.collect()))
}

async fn open_one(store: &StoreConfig, resolved: &ResolvedStore) -> Result<BackingStore, CliError> {
    let loader = resolved.loader()?;
    let writer = if store.mode == StoreMode::Read { None } else { Some(resolved.writer()?) };
    let check = async {
        loader.check().await?;

        if store.notify.is_some() {
            resolved.database.check_notify().await?;
        }

        match &writer {
            Some(writer) => writer.check().await,
            None => Ok(()),
        }
    };

    let ResolvedStore { database, prefix, .. } = resolved;
    match tokio::time::timeout(CHECK_TIMEOUT, check).await {
        Ok(Ok(())) => tracing::info!(%database, prefix, "cache misses are loaded from this database"),
        Ok(Err(CheckError::Wrong(reason))) => return Err(store_error(prefix, format!("{database} reports: {reason}"))),
        Ok(Err(CheckError::Away(reason))) => {
            tracing::warn!(%database, prefix, reason, "the backing database is unavailable; starting anyway")
        }
        Err(_) => tracing::warn!(%database, prefix, "the backing database is not responding; starting anyway"),
    }

    let backing = BackingStore::new(loader);
    let backing = match (store.mode, writer) {
        (StoreMode::WriteThrough, Some(writer)) => backing.write_through(writer).read_back_writes(),
        (StoreMode::WriteBehind(delay), Some(writer)) => backing.write_behind(writer, delay).read_back_writes(),
        _ if store.rejects_writes => backing.reject_writes(),
        _ => backing,
    };

    Ok(backing
        .for_keys(store.prefix.clone())
        .ttl(store.ttl)
        .stale_while_revalidate(store.stale_while_revalidate)
        .stale_if_error(store.stale_if_error)
        .missing_for(store.missing_for)
        .timeout(store.timeout)
        .loads_at_once(store.connections))
}

/// Evicts entries when their database sends a change notification, until the returned handles are dropped.
pub(super) fn listen(channels: &[ChangeChannel], cache: &CacheClient) -> Vec<AbortOnDropHandle<()>> {
    let listening = channels.iter().cloned().map(|ChangeChannel { database, name, prefix }| {
        AbortOnDropHandle::new(spawn_boxed(database.evict_on_notify(name, prefix, cache.clone())))
    });

    listening.collect()
}
