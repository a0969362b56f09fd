//! Reads PEM certificates and private keys for NATS and HTTP TLS.

use std::path::Path;

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The UTF-8 byte order mark, which some editors add and PEM parsers do not accept.
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Reads all certificates in a file.
///
/// # Errors
///
/// Fails, naming the file, if it is unreadable, malformed or has no certificate.
pub(crate) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(file)?).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    chain.ok_or_else(|| format!("'{}' contains no certificate in PEM format", file.display()))
}

/// Reads the private key in a file.
///
/// # Errors
///
/// Fails, naming the file, if it is unreadable or has no private key.
pub(crate) fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(&read(file)?)
        .map_err(|_| format!("'{}' contains no private key in PEM format", file.display()))
}

/// Whether the file starts with a byte order mark. Such a file must be read with [`certificates`] or [`private_key`],
/// which strip the mark, and not passed to a library by its path.
pub(crate) fn has_bom(file: &Path) -> bool {
    std::fs::read(file).is_ok_and(|bytes| bytes.starts_with(UTF8_BOM))
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    let bytes = std::fs::read(file).map_err(|error| format!("'{}': {error}", file.display()))?;
    Ok(bytes.strip_prefix(UTF8_BOM).map(<[u8]>::to_vec).unwrap_or(bytes))
}
