//! Matches a host name against a certificate by libpq's rules, which accept more than rustls does.

use tokio_rustls::rustls::pki_types::ServerName;
use x509_cert::Certificate;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

/// Whether a DNS name in the certificate spells the host, even if that is an address. The common name counts too,
/// unless there is an alternative name of the host's type.
pub(super) fn matches_as_text(certificate: &Certificate, host: &ServerName<'_>) -> bool {
    let Ok(extension) = certificate.tbs_certificate().get_extension::<SubjectAltName>() else { return false };
    let names = extension.map(|(_, SubjectAltName(names))| names).unwrap_or_default();
    let text = host.to_str();

    if names.iter().any(|name| matches!(name, GeneralName::DnsName(name) if matches_pattern(name.as_bytes(), &text))) {
        return true;
    }

    let has_type_of_host = |name: &GeneralName| match host {
        ServerName::IpAddress(_) => matches!(name, GeneralName::IpAddress(_)),
        _ => matches!(name, GeneralName::DnsName(_)),
    };

    !names.iter().any(has_type_of_host) && common_name(certificate).is_some_and(|name| matches_pattern(name, &text))
}

/// The first common name of the subject.
fn common_name(certificate: &Certificate) -> Option<&[u8]> {
    let mut attributes = certificate.tbs_certificate().subject().iter();
    attributes.find(|attribute| attribute.oid == COMMON_NAME).map(|attribute| attribute.value.value())
}

/// A leading `*.` stands for exactly one label. A final dot does not count.
fn matches_pattern(pattern: &[u8], host: &str) -> bool {
    let pattern = pattern.trim_suffix(b".");
    let host = host.trim_suffix('.');

    match pattern.strip_prefix(b"*.") {
        Some(domain) => host.split_once('.').is_some_and(|(_, rest)| domain.eq_ignore_ascii_case(rest.as_bytes())),
        None => pattern.eq_ignore_ascii_case(host.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_one_label() {
        assert!(matches_pattern(b"*.Example.com", "db.example.com"));
        assert!(!matches_pattern(b"*.example.com", "a.db.example.com"));
        assert!(!matches_pattern(b"*.example.com", "example.com"));
        assert!(!matches_pattern(b"*", "db"));
    }

    #[test]
    fn a_final_dot_does_not_count() {
        assert!(matches_pattern(b"db.example.com.", "db.example.com"));
        assert!(matches_pattern(b"*.example.com", "db.example.com."));
    }
}
