//! Finds or creates the ring's bucket, and validates its settings.
//!
//! Several nodes may do this concurrently: the server lets one create the bucket, and the others find it.

use std::time::Duration;

use async_nats::jetstream::context::{
    Context, CreateStreamError, CreateStreamErrorKind, GetStreamErrorKind, KeyValueErrorKind,
};
use async_nats::jetstream::stream::{Config, DiscardPolicy, Info, RetentionPolicy, StorageType};
use async_nats::jetstream::{ErrorCode, kv};
use tokio::time::Instant;

use super::consumer_limit::create_stream;
use crate::connect::Connection;
use crate::coord::store::StoreError;
use crate::types::RingName;

/// Default number of stream replicas on a JetStream cluster.
pub(super) const CLUSTER_REPLICAS: usize = 3;
/// Bucket size limit for accounts that require one. The server reserves it once per replica. A ring of 4,096 partitions
/// on a hundred nodes uses a third of it.
const MAX_BYTES_IF_REQUIRED: i64 = 8 * 1024 * 1024;
/// How long to wait for a cluster to form and elect a leader.
const CLUSTER_WAIT_MAX: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The name of a ring's bucket, as used with `nats kv`.
pub fn bucket_name(ring: &RingName) -> String {
    format!("ring-{ring}")
}

/// Distinguishes retryable errors from permanent ones.
enum BucketError {
    Transient(String),
    Permanent(String),
}

/// Finds the bucket or creates it.
pub(super) async fn open(
    connection: &Connection,
    jetstream: &Context,
    bucket: &str,
    replicas: Option<usize>,
) -> Result<kv::Store, StoreError> {
    let opened = with_retries(connection, bucket, || async {
        let info = find_or_create(jetstream, &connection.server_version(), bucket, replicas).await?;
        reject_lossy_retention(bucket, &info)?;
        open_existing(jetstream, bucket).await.map(|store| (info, store))
    });

    let (info, store) = opened.await?;
    warn_of_settings(bucket, &info);
    Ok(store)
}

/// Finds the bucket without creating it.
pub(super) async fn find_existing(
    connection: &Connection,
    jetstream: &Context,
    bucket: &str,
) -> Result<Option<kv::Store>, StoreError> {
    let found = with_retries(connection, bucket, || async {
        match find(jetstream, bucket).await? {
            Some(_) => open_existing(jetstream, bucket).await.map(Some),
            None => Ok(None),
        }
    });

    found.await
}

/// Opens an existing bucket. A lagging cluster server may not know it yet, which is a transient error.
async fn open_existing(jetstream: &Context, bucket: &str) -> Result<kv::Store, BucketError> {
    jetstream.get_key_value(bucket).await.map_err(|error| {
        let reason = format!("bucket '{bucket}': {error}");
        match error.kind() {
            KeyValueErrorKind::GetBucket => BucketError::Transient(reason),
            _ => BucketError::Permanent(reason),
        }
    })
}

/// Retries `attempt` until it succeeds or fails permanently, for at most the connection's startup timeout or
/// `CLUSTER_WAIT_MAX`, whichever is shorter. A patient connection has its own limit.
async fn with_retries<T, F>(connection: &Connection, bucket: &str, attempt: impl Fn() -> F) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, BucketError>>,
{
    let max_wait = connection.cluster_timeout().unwrap_or(connection.startup_timeout().min(CLUSTER_WAIT_MAX));
    let deadline = Instant::now() + max_wait;

    loop {
        match attempt().await {
            Ok(found) => return Ok(found),
            Err(BucketError::Permanent(reason)) => return Err(StoreError(reason)),
            Err(BucketError::Transient(reason)) if Instant::now() >= deadline => return Err(StoreError(reason)),
            Err(BucketError::Transient(reason)) => tracing::debug!(bucket, reason, "bucket is not available yet"),
        }

        tokio::time::sleep_until(deadline.min(Instant::now() + RETRY_INTERVAL)).await;
    }
}

async fn find_or_create(
    jetstream: &Context,
    server_version: &str,
    bucket: &str,
    requested_replicas: Option<usize>,
) -> Result<Info, BucketError> {
    if let Some(info) = find(jetstream, bucket).await? {
        return Ok(info);
    }

    let replicas = requested_replicas.unwrap_or(CLUSTER_REPLICAS);
    let mut stream_config = config(bucket, replicas);
    let mut created = create_stream(jetstream, server_version, stream_config.clone()).await;

    if rejected_with(&created, ErrorCode::STREAM_MAX_BYTES_REQUIRED) {
        stream_config.max_bytes = MAX_BYTES_IF_REQUIRED;
        created = create_stream(jetstream, server_version, stream_config.clone()).await;
    }

    // Detect a standalone server by this error and not by its `INFO`, which may be sent too early to show whether it is
    // clustered.
    if requested_replicas.is_none() && rejected_with(&created, ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED) {
        stream_config.num_replicas = 1;
        created = create_stream(jetstream, server_version, stream_config).await;
    }

    let error = match created {
        Ok(stream) => return Ok(stream.cached_info().clone()),
        Err(error) => error,
    };

    let CreateStreamErrorKind::JetStream(server_error) = error.kind() else {
        return Err(BucketError::Transient(format!("bucket '{bucket}' was not created: {error}")));
    };

    match server_error.error_code() {
        // Another node created it first with different settings, which take precedence.
        ErrorCode::STREAM_NAME_EXIST => find(jetstream, bucket)
            .await?
            .ok_or_else(|| BucketError::Transient(format!("bucket '{bucket}': {server_error}"))),
        ErrorCode::CLUSTER_NO_PEERS | ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED => Err(BucketError::Transient(format!(
            "bucket '{bucket}' needs {replicas} replicas but the JetStream cluster has fewer servers ready: start \
             {replicas} servers, or lower --kv-replicas ({server_error})"
        ))),
        ErrorCode::CLUSTER_NOT_AVAILABLE => Err(BucketError::Transient(format!("bucket '{bucket}': {server_error}"))),
        _ => Err(BucketError::Permanent(format!("bucket '{bucket}' was not created: {server_error}"))),
    }
}

fn rejected_with<T>(created: &Result<T, CreateStreamError>, code: ErrorCode) -> bool {
    let kind = created.as_ref().err().map(CreateStreamError::kind);
    matches!(kind, Some(CreateStreamErrorKind::JetStream(cause)) if cause.error_code() == code)
}

async fn find(jetstream: &Context, bucket: &str) -> Result<Option<Info>, BucketError> {
    match jetstream.get_stream(stream_name(bucket)).await {
        Ok(stream) => Ok(Some(stream.cached_info().clone())),
        Err(error) => match error.kind() {
            GetStreamErrorKind::JetStream(cause) if cause.error_code() == ErrorCode::STREAM_NOT_FOUND => Ok(None),
            _ => Err(BucketError::Transient(format!("bucket '{bucket}': {error}"))),
        },
    }
}

/// The stream that holds the bucket.
pub(super) fn stream_name(bucket: &str) -> String {
    format!("KV_{bucket}")
}

/// The stream configuration of a KV bucket. Spelled out because the client's bucket creation hides the server's error
/// codes.
fn config(bucket: &str, replicas: usize) -> Config {
    Config {
        name: stream_name(bucket),
        description: Some("nats-ring: membership, plan and claims".to_owned()),
        subjects: vec![format!("$KV.{bucket}.>")],
        max_messages_per_subject: 1,
        max_bytes: -1,
        max_message_size: -1,
        storage: StorageType::File,
        allow_rollup: true,
        deny_delete: true,
        allow_direct: true,
        num_replicas: replicas,
        discard: DiscardPolicy::New,
        ..Config::default()
    }
}

/// Rejects a bucket that expires or discards records. A claim is not rewritten while its owner stays, and a removed
/// claim looks like one that never existed, so another node would become a second owner.
fn reject_lossy_retention(bucket: &str, info: &Info) -> Result<(), BucketError> {
    let config = &info.config;
    if config.retention != RetentionPolicy::Limits {
        return Err(BucketError::Permanent(format!(
            "bucket '{bucket}' has retention {:?}, so the server would remove records once they are read; delete the \
             bucket and a node will recreate it: nats kv del {bucket}",
            config.retention
        )));
    }

    let limited = config.max_bytes > 0 || config.max_messages > 0;
    let setting = match config.discard {
        _ if !config.max_age.is_zero() => format!("max_age = {}s", config.max_age.as_secs_f64()),
        DiscardPolicy::Old if limited => "a size limit that discards the oldest records".to_owned(),
        _ => return Ok(()),
    };

    let stream = stream_name(bucket);
    Err(BucketError::Permanent(format!(
        "bucket '{bucket}' has {setting}, so the server could remove the claim of a running owner and a partition \
         could get two owners; run: nats stream edit {stream} --max-age=0 --max-bytes=-1 --max-msgs=-1"
    )))
}

/// Warns of settings that weaken the ring. An externally created bucket is otherwise used unchanged.
fn warn_of_settings(bucket: &str, info: &Info) {
    if info.config.max_messages_per_subject != 1 {
        let history = info.config.max_messages_per_subject;
        tracing::warn!(bucket, history, "the bucket keeps history: set it to 1, since more only costs space and time");
    }

    if info.config.storage != StorageType::File {
        tracing::warn!(
            bucket,
            "the bucket uses memory storage: a NATS server restart loses the ring's metadata and restarts the ring"
        );
    }
}
