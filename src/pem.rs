//! Certificates and private keys as their files have them, for TLS with NATS and over HTTP.

use std::path::Path;

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Some editors begin a file with it, and no reader of PEM knows it.
const MARK: &[u8] = b"\xef\xbb\xbf";

/// All certificates of a file: one at least.
///
/// # Errors
/// What is wrong with the file, by name.
pub(crate) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(file)?).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    chain.ok_or_else(|| format!("'{}' contains no certificate in PEM format", file.display()))
}

/// The private key of a file.
///
/// # Errors
/// What is wrong with the file, by name.
pub(crate) fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(&read(file)?)
        .map_err(|_| format!("'{}' contains no private key in PEM format", file.display()))
}

/// Whether only [`certificates`] and [`private_key`] can read it.
pub(crate) fn is_marked(file: &Path) -> bool {
    std::fs::read(file).is_ok_and(|bytes| bytes.starts_with(MARK))
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    let bytes = std::fs::read(file).map_err(|error| format!("'{}': {error}", file.display()))?;
    Ok(bytes.strip_prefix(MARK).map(<[u8]>::to_vec).unwrap_or(bytes))
}
