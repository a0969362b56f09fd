//! Reads PEM certificates and private keys for NATS and HTTP TLS.

use std::path::Path;

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::text_file;

/// Reads all certificates in a file.
///
/// # Errors
///
/// Fails, naming the file, if it is unreadable, malformed or has no certificate.
pub(crate) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(file)?.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    chain.ok_or_else(|| format!("'{}' contains no certificate in PEM format", text_file::name(file)))
}

/// Reads the private key in a file.
///
/// # Errors
///
/// Fails, naming the file, if it is unreadable or has no private key.
pub(crate) fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(read(file)?.as_bytes())
        .map_err(|_| format!("'{}' contains no private key in PEM format", text_file::name(file)))
}

fn read(file: &Path) -> Result<String, String> {
    let text = text_file::read(file).map_err(|error| format!("'{}': {error}", text_file::name(file)))?;

    // A bundle of concatenated files has their byte order marks inside, and the parser would skip the next block.
    // The file before a mark may lack its last newline.
    Ok(text.replace('\u{feff}', "\n"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_bundle_of_files_with_byte_order_marks_has_all_their_certificates() {
        let saved = |content| format!("\u{feff}-----BEGIN CERTIFICATE-----\r\n{content}\r\n-----END CERTIFICATE-----");
        let bundle = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&bundle, saved("AAAA") + "\r\n" + &saved("AQID") + &saved("BAUG")).unwrap();

        let certificates = super::certificates(bundle.path()).unwrap();
        assert_eq!(Vec::from_iter(certificates.iter().map(|der| der.to_vec())), [[0, 0, 0], [1, 2, 3], [4, 5, 6]]);
    }
}
