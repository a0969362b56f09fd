//! Keeps the named HTTP tokens in sync with the file of `--http-tokens`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::token_format;
use crate::config::{Config, ConfigError};
use crate::host::redact::HIDDEN;
use crate::host::{container, text_file};
use crate::http::{NamedToken, TokenSet};
use crate::node::Ring;

/// The file is read each time, because a swap of symbolic links or a quick edit can leave its modification time as it
/// was.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct TokenFile {
    path: PathBuf,
    /// A mount of a single file keeps showing that file after it has been replaced.
    is_mounted_alone: bool,
    pub(super) tokens: Arc<TokenSet>,
}

impl TokenFile {
    /// Loads the file, if the settings name one.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The error omits the path, which may be a token given to the wrong setting.
    pub(super) fn open(config: &Config) -> Result<Option<Self>, ConfigError> {
        let Some(path) = config.http_tokens.clone() else { return Ok(None) };

        let invalid = |limit| ConfigError::Invalid { field: "http-tokens", given: HIDDEN.to_owned(), limit };
        let text = text_file::read(&path).map_err(invalid)?;
        let tokens = TokenSet::new(token_format::parse(&text).map_err(invalid)?);
        let is_mounted_alone = container::is_mount_point(&path);

        Ok(Some(Self { path, is_mounted_alone, tokens: Arc::new(tokens) }))
    }

    /// Applies each valid version of the file, and raises an alert while it is invalid. Never returns.
    pub(super) async fn keep_reloading(&self, ring: &Ring) {
        if self.is_mounted_alone {
            tracing::warn!(
                "the file of --http-tokens is mounted on its own, as with Kubernetes' subPath, so a revoked token can \
                 stay valid; mount its directory instead"
            );
        }

        let mut last_text = None;
        let mut parse_error = None;

        loop {
            let path = self.path.clone();
            let unchanged_text = last_text.take();
            let mut loading = tokio::task::spawn_blocking(move || load_if_changed(&path, unchanged_text.as_deref()));

            let loaded = match timeout(READ_TIMEOUT, &mut loading).await {
                Ok(loaded) => loaded,
                Err(_) => {
                    report(ring, Some(format!("reading the file takes longer than {READ_TIMEOUT:?}")));

                    // A further read of a hung file system would only hold a further thread.
                    loading.await
                }
            };

            match loaded.unwrap_or_else(|_| Err("internal error while reading the file".to_owned())) {
                Ok(LoadedFile { text, tokens }) => {
                    last_text = Some(text);

                    if let Some(tokens) = tokens {
                        parse_error = tokens.map(|tokens| self.apply(tokens)).err();
                    }

                    report(ring, parse_error.clone());
                }
                Err(reason) => report(ring, Some(reason)),
            }

            sleep(RELOAD_INTERVAL).await;
        }
    }

    fn apply(&self, tokens: Vec<NamedToken>) {
        let count = tokens.len();

        if self.tokens.replace(tokens) {
            tracing::info!(count, "reloaded the HTTP tokens");
        }
    }
}

struct LoadedFile {
    text: String,
    /// `None` if the text is unchanged.
    tokens: Option<Result<Vec<NamedToken>, String>>,
}

fn load_if_changed(path: &Path, unchanged_text: Option<&str>) -> Result<LoadedFile, String> {
    let text = text_file::read(path)?;
    let has_changed = unchanged_text != Some(&text);
    let tokens = has_changed.then(|| token_format::parse(&text));

    Ok(LoadedFile { text, tokens })
}

/// Sets or clears the condition of the alert `tokens-invalid`.
fn report(ring: &Ring, error: Option<String>) {
    let (board, _) = ring.health_board();

    *board.token_file_error() = error;
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_file_is_not_parsed_again() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "tokens = []").unwrap();

        let is_parsed = |previous| load_if_changed(file.path(), previous).unwrap().tokens.is_some();
        assert_eq!([None, Some("other"), Some("tokens = []")].map(is_parsed), [true, true, false]);
    }
}
