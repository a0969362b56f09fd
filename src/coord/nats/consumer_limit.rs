//! Lifts the server's default limit on a stream's consumers, and explains a limit that was reached.
//!
//! Every node and client has consumers on the ring's bucket. Since 2.15, a stream without a limit of its own allows
//! only 1,000, unless the account has a limit. Earlier servers get no limit, because they cannot change it later and
//! do not load a stream whose limit exceeds the account's.

use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::context::{Context, CreateStreamError, CreateStreamErrorKind};
use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::{Config, ConsumerError, ConsumerErrorKind, Info, Stream};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::connect::{ServerVersion, parse_version};

const FIRST_VERSION_WITH_DEFAULT: ServerVersion = (2, 15, 0);
/// More than any server can hold. "Unlimited" would select the default.
const CONSUMERS_MAX: i32 = 1_000_000;
/// How long to wait for an update. A user without the permission gets no response.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(1);
/// The key in a stream's metadata for the version of the server that hosts it.
const HOST_VERSION: &str = "_nats.ver";

fn has_default(server_version: &str) -> bool {
    parse_version(server_version).is_some_and(|version| version >= FIRST_VERSION_WITH_DEFAULT)
}

/// Creates a stream to which the server's default does not apply.
pub(super) async fn create_stream(
    jetstream: &Context,
    server_version: &str,
    config: Config,
) -> Result<Stream, CreateStreamError> {
    if !has_default(server_version) {
        return jetstream.create_stream(config).await;
    }

    let created = jetstream.create_stream(Config { max_consumers: CONSUMERS_MAX, ..config.clone() }).await;
    match created.as_ref().map_err(CreateStreamError::kind) {
        // The account has a lower limit, which replaces the default.
        Err(CreateStreamErrorKind::JetStream(cause)) if cause.error_code() == ErrorCode::MAXIMUM_CONSUMERS_LIMIT => {
            jetstream.create_stream(config).await
        }
        _ => created,
    }
}

/// Whether the server's default may apply to this stream.
pub(super) fn may_have_default(stream: &Info) -> bool {
    stream.config.max_consumers <= 0 && stream.config.metadata.get(HOST_VERSION).is_some_and(|host| has_default(host))
}

/// Gives an existing stream a limit of its own. The stream stays usable if that fails, as it does on an account with a
/// limit, or for a user who may not update streams.
pub(super) async fn lift_default(jetstream: &Context, stream: &str) {
    match tokio::time::timeout(UPDATE_TIMEOUT, update(jetstream, stream)).await {
        Ok(Ok(())) => tracing::debug!(stream, "lifted the default limit on the stream's consumers"),
        Ok(Err(error)) => tracing::debug!(stream, %error, "the limit on the stream's consumers stays"),
        Err(_) => tracing::warn!(
            stream,
            "NATS did not confirm an update of the stream, which by default allows only 1,000 consumers; permit this \
             user to publish to $JS.API.STREAM.UPDATE.{stream}, or run: {}",
            raise_command(stream)
        ),
    }
}

/// The configuration stays JSON, because the client's type would drop the settings that it does not know.
#[derive(Deserialize)]
struct RawInfo {
    config: Option<Map<String, Value>>,
}

async fn update(jetstream: &Context, stream: &str) -> Result<(), async_nats::Error> {
    let info = request(jetstream, format!("STREAM.INFO.{stream}"), &serde_json::json!({})).await?;
    let mut config = info.config.ok_or("the stream has no configuration")?;
    config.insert("max_consumers".to_owned(), CONSUMERS_MAX.into());

    request(jetstream, format!("STREAM.UPDATE.{stream}"), &config.into()).await.map(drop)
}

async fn request(jetstream: &Context, subject: String, body: &Value) -> Result<RawInfo, async_nats::Error> {
    match jetstream.request(subject, body).await? {
        Response::Ok(response) => Ok(response),
        Response::Err { error } => Err(error.into()),
    }
}

/// Names the limit and the remedy, if a limit is why a consumer was not created.
pub(super) fn explain(error: &ConsumerError, stream: &str) -> Option<String> {
    let ConsumerErrorKind::JetStream(cause) = error.kind() else { return None };

    (cause.error_code() == ErrorCode::MAXIMUM_CONSUMERS_LIMIT).then(|| {
        format!(
            "NATS allows no further consumer on stream '{stream}': raise the account's max_consumers if it has one, \
             and otherwise the stream's, which overrides the server's default_max_consumers: {}",
            raise_command(stream)
        )
    })
}

fn raise_command(stream: &str) -> String {
    format!("nats stream edit {stream} --max-consumers={CONSUMERS_MAX}")
}
