//! The node's HTTPS certificate and key, reloaded when their files change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

use crate::host::pem;

/// Minimum interval between checks for changed files. A check runs only when a connection arrives.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the connection that starts a check waits for it, before it uses the previous certificate.
const RELOAD_WAIT: Duration = Duration::from_millis(250);

/// A certificate and key, kept in sync with their files.
pub(crate) struct TlsFiles {
    certificate: PathBuf,
    key: PathBuf,
    current: Mutex<LoadedTls>,
}

struct LoadedTls {
    acceptor: TlsAcceptor,
    /// Modification times of the files from which `acceptor` was loaded.
    modified: [Option<SystemTime>; 2],
    /// When the last check ended. `None` during a check, so that a hung file system holds only one thread.
    checked_at: Option<Instant>,
}

impl TlsFiles {
    /// Loads the certificate and key.
    ///
    /// # Errors
    /// A message that names the unusable file and the reason.
    #[cfg(feature = "cli")]
    pub(crate) fn open(certificate: PathBuf, key: PathBuf) -> Result<Self, String> {
        let modified = modified_times([&certificate, &key]);
        let acceptor = load(&certificate, &key)?;
        let current = Mutex::new(LoadedTls { acceptor, modified, checked_at: Some(Instant::now()) });

        Ok(Self { certificate, key, current })
    }

    fn current(&self) -> MutexGuard<'_, LoadedTls> {
        self.current.lock()
    }

    /// Returns the acceptor for a new connection, reloading the files if they have changed.
    pub(super) async fn acceptor(self: &Arc<Self>) -> TlsAcceptor {
        let is_due = self.current().checked_at.take_if(|at| at.elapsed() >= RELOAD_CHECK_INTERVAL).is_some();
        if is_due {
            let files = Arc::clone(self);
            let _ = timeout(RELOAD_WAIT, tokio::task::spawn_blocking(move || files.reload_if_changed())).await;
        }

        self.current().acceptor.clone()
    }

    /// Blocks on the file system, but never while it holds the lock.
    fn reload_if_changed(&self) {
        let modified = modified_times([&self.certificate, &self.key]);
        let has_changed = modified != self.current().modified;
        let loaded = has_changed.then(|| load(&self.certificate, &self.key));
        let mut current = self.current();

        current.checked_at = Some(Instant::now());

        match loaded {
            Some(Ok(acceptor)) => (current.acceptor, current.modified) = (acceptor, modified),
            // Perhaps only one of the two files has been replaced so far. The next check tries again.
            Some(Err(error)) => {
                tracing::warn!(error, "cannot reload the TLS certificate; still using the previous one")
            }
            None => {}
        }
    }
}

fn modified_times(files: [&PathBuf; 2]) -> [Option<SystemTime>; 2] {
    files.map(|file| std::fs::metadata(file).and_then(|metadata| metadata.modified()).ok())
}

fn load(certificate: &Path, key: &Path) -> Result<TlsAcceptor, String> {
    let chain = pem::certificates(certificate)?;
    let private_key = pem::private_key(key)?;
    let config = ServerConfig::builder_with_provider(crate::host::certificate::crypto_provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, private_key));

    let mut config =
        config.map_err(|error| format!("cannot use certificate '{}' with its key: {error}", certificate.display()))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}
