//! Certificate checks that NATS and PostgreSQL connections share.
//!
//! rustls rejects two kinds of certificates that `openssl` makes by default, and that other clients accept: those of
//! X.509 version 1, and a server's certificate that is marked as a CA. These are verified here if a trusted certificate
//! has signed them directly, which includes a self-signed one that is its own authority. rustls verifies all others.
//! Start at `Authorities::verify`.

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{CertificateError, Error, InconsistentKeys, OtherError, RootCertStore};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, KeyUsages, NameConstraints, SubjectAltName};
use x509_cert::spki::AlgorithmIdentifierOwned;
use x509_cert::{Certificate, Version};

use super::pem;

type Algorithms<'a> = &'a [&'static dyn SignatureVerificationAlgorithm];

/// A certificate that rustls cannot use, with the remedy.
#[derive(Debug, thiserror::Error)]
enum Unsupported {
    #[error(
        "the server's certificate {0}, and no trusted authority without name constraints has signed it directly: add \
         its issuer to the CA file, or issue it with a subjectAltName and basicConstraints=CA:FALSE"
    )]
    NotSignedDirectly(&'static str),
    #[error("the server's certificate has no subjectAltName, and its common name does not count: issue one that has")]
    NoAlternativeName,
}

impl From<Unsupported> for Error {
    fn from(unsupported: Unsupported) -> Self {
        Self::Other(OtherError(Arc::new(unsupported)))
    }
}

/// The trusted certificates.
#[derive(Debug)]
pub(crate) struct Authorities {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
}

impl Authorities {
    /// Reads the certificates in a file, or else the system's. Blocks.
    pub(crate) fn read(file: Option<&Path>) -> Result<Self, String> {
        let certificates = match file {
            Some(file) => pem::certificates(file)?,
            None => rustls_native_certs::load_native_certs().certs,
        };

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());

        Ok(Self { roots, certificates })
    }

    /// Checks that a server's certificate is valid at `now`, and stems from an authority. Does not check its name.
    pub(crate) fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        algorithms: Algorithms<'_>,
    ) -> Result<(), Error> {
        let decoded = decode(end_entity);
        if let Ok(certificate) = &decoded
            && is_version_1(certificate)
        {
            return self.verify_directly(end_entity, certificate, "has X.509 version 1", now, algorithms);
        }

        // This also rejects unknown critical extensions.
        let parsed = ParsedCertificate::try_from(end_entity)?;

        match &decoded {
            Ok(certificate) if is_ca(certificate) => {
                self.verify_directly(end_entity, certificate, "is marked as a CA", now, algorithms)
            }
            _ => verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms),
        }
    }

    /// `peculiarity` says why rustls cannot verify the certificate.
    fn verify_directly(
        &self,
        encoded: &CertificateDer<'_>,
        certificate: &Certificate,
        peculiarity: &'static str,
        now: UnixTime,
        algorithms: Algorithms<'_>,
    ) -> Result<(), Error> {
        check_validity(certificate, now)?;
        check_purpose(certificate)?;
        check_key_usage(certificate, KeyUsages::DigitalSignature)?;

        let mut issuers = self.issuers_of(certificate).filter(|issuer| may_issue(issuer, now));
        if issuers.any(|issuer| is_signed_by(encoded, certificate, &issuer, algorithms)) {
            return Ok(());
        }

        Err(Unsupported::NotSignedDirectly(peculiarity).into())
    }

    /// The trusted certificates that have the name of this one's issuer.
    fn issuers_of(&self, certificate: &Certificate) -> impl Iterator<Item = Certificate> {
        let trusted = self.certificates.iter().filter_map(|trusted| decode(trusted).ok());
        trusted.filter(|trusted| trusted.tbs_certificate().subject() == certificate.tbs_certificate().issuer())
    }

    /// Whether an issuer in this chain may restrict the names for which it vouches.
    #[cfg(feature = "postgres")]
    pub(crate) fn may_constrain_names(&self, end_entity: &Certificate, intermediates: &[CertificateDer<'_>]) -> bool {
        let Ok(intermediates) = intermediates.iter().map(decode).collect::<Result<Vec<_>, _>>() else { return true };

        let chain = intermediates.iter().chain([end_entity]);
        let roots: Vec<Certificate> = chain.flat_map(|certificate| self.issuers_of(certificate)).collect();

        // The root may be one that cannot be decoded here.
        roots.is_empty() || intermediates.iter().chain(&roots).any(|issuer| has_extension(issuer, NameConstraints::OID))
    }
}

/// Decodes a certificate of any version.
pub(crate) fn decode(certificate: &CertificateDer<'_>) -> Result<Certificate, Error> {
    Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding.into())
}

/// Fails, with the remedy, if the certificate names its server only in the common name.
pub(crate) fn require_alternative_name(certificate: &CertificateDer<'_>) -> Result<(), Error> {
    match decode(certificate) {
        Ok(decoded) if !has_extension(&decoded, SubjectAltName::OID) => Err(Unsupported::NoAlternativeName.into()),
        _ => Ok(()),
    }
}

/// The cryptography of all TLS connections.
// Newer versions of rustls deprecate `ring` for lacking post-quantum algorithms. The NATS client is built with it too,
// and a second provider would lengthen the build.
#[allow(deprecated)]
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(tokio_rustls::rustls::crypto::ring::default_provider())
}

/// Reads a client's certificate chain, of any version, and its private key. Blocks.
pub(crate) fn read_identity(chain: &Path, key: &Path, provider: &CryptoProvider) -> Result<CertifiedKey, String> {
    let describe = |error: Error| format!("certificate '{}' and its key: {error}", chain.display());
    let certificates = pem::certificates(chain)?;
    let key = pem::private_key(key)?;

    let first = certificates.first().and_then(|first| decode(first).ok());
    let Some(first) = first.filter(is_version_1) else {
        return CertifiedKey::from_der(certificates, key, provider).map_err(describe);
    };

    let key = provider.key_provider.load_private_key(key).map_err(describe)?;
    let certified = first.tbs_certificate().subject_public_key_info().to_der().unwrap_or_default();
    if key.public_key().is_some_and(|public_key| *public_key != *certified) {
        return Err(describe(InconsistentKeys::KeyMismatch.into()));
    }

    Ok(CertifiedKey::new(certificates, key))
}

/// Whether the key in `signer` has signed `message` with one of `algorithms`.
pub(crate) fn has_signed(
    signer: &Certificate,
    message: &[u8],
    signature: &[u8],
    algorithms: impl IntoIterator<Item = &'static dyn SignatureVerificationAlgorithm>,
) -> bool {
    let key_info = signer.tbs_certificate().subject_public_key_info();
    let Some(key) = key_info.subject_public_key.as_bytes() else { return false };

    let key_type = encode_algorithm(&key_info.algorithm);
    let mut suitable =
        algorithms.into_iter().filter(|algorithm| Some(&*algorithm.public_key_alg_id()) == key_type.as_deref());

    suitable.any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

/// The bytes that the issuer has signed. Encoding the decoded fields again could change the form of a date.
fn signed_part(encoded: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let parts = Vec::<AnyRef<'_>>::from_der(encoded).ok()?;
    parts.first()?.to_der().ok()
}

fn is_signed_by(
    encoded: &CertificateDer<'_>,
    certificate: &Certificate,
    issuer: &Certificate,
    algorithms: Algorithms<'_>,
) -> bool {
    let Some(message) = signed_part(encoded) else { return false };
    let Some(signature) = certificate.signature().as_bytes() else { return false };

    let declared = encode_algorithm(certificate.tbs_certificate().signature());
    let algorithms = algorithms.iter().filter(|algorithm| Some(&*algorithm.signature_alg_id()) == declared.as_deref());

    has_signed(issuer, &message, signature, algorithms.copied())
}

/// Encodes an algorithm's identifier as rustls does: without the enclosing sequence.
fn encode_algorithm(algorithm: &AlgorithmIdentifierOwned) -> Option<Vec<u8>> {
    let mut encoded = algorithm.oid.to_der().ok()?;
    if let Some(parameters) = &algorithm.parameters {
        encoded.extend(parameters.to_der().ok()?);
    }

    Some(encoded)
}

fn check_validity(certificate: &Certificate, time: UnixTime) -> Result<(), CertificateError> {
    let validity = certificate.tbs_certificate().validity();
    let not_before = UnixTime::since_unix_epoch(validity.not_before.to_unix_duration());
    let not_after = UnixTime::since_unix_epoch(validity.not_after.to_unix_duration());

    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before });
    }

    if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after });
    }

    Ok(())
}

fn check_purpose(certificate: &Certificate) -> Result<(), CertificateError> {
    match certificate.tbs_certificate().get_extension::<ExtendedKeyUsage>() {
        Ok(None) => Ok(()),
        Ok(Some((_, ExtendedKeyUsage(purposes)))) if purposes.contains(&ID_KP_SERVER_AUTH) => Ok(()),
        _ => Err(CertificateError::InvalidPurpose),
    }
}

fn check_key_usage(certificate: &Certificate, usage: KeyUsages) -> Result<(), CertificateError> {
    match certificate.tbs_certificate().get_extension::<KeyUsage>() {
        Ok(None) => Ok(()),
        Ok(Some((_, KeyUsage(usages)))) if usages.contains(usage) => Ok(()),
        _ => Err(CertificateError::InvalidPurpose),
    }
}

/// Whether a trusted certificate may vouch for any server at `now`.
fn may_issue(issuer: &Certificate, now: UnixTime) -> bool {
    let is_authority = is_ca(issuer) || is_version_1(issuer);
    let is_usable = check_validity(issuer, now).and(check_purpose(issuer)).is_ok();

    is_authority && is_usable && !has_extension(issuer, NameConstraints::OID)
}

/// Version 1 has no extensions, so a certificate with any does not count.
fn is_version_1(certificate: &Certificate) -> bool {
    certificate.tbs_certificate().version() == Version::V1 && certificate.tbs_certificate().extensions().is_none()
}

fn is_ca(certificate: &Certificate) -> bool {
    matches!(certificate.tbs_certificate().get_extension::<BasicConstraints>(), Ok(Some((_, constraints))) if constraints.ca)
}

fn has_extension(certificate: &Certificate, id: ObjectIdentifier) -> bool {
    certificate.tbs_certificate().extensions().into_iter().flatten().any(|extension| extension.extn_id == id)
}
