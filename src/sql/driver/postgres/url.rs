//! Translates a URL with libpq's parameters into one that the client library accepts.

use std::net::IpAddr;

use tokio_postgres::config::{Config, Host};

use super::tls::{TlsSettings, TlsVerification};

/// Parameters that make no difference to this client. It always uses UTF-8 and unnamed statements, and supports neither
/// GSSAPI nor TLS compression.
const IGNORED: [&str; 7] = [
    "client_encoding",
    "fallback_application_name",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "pgbouncer",
    "sslcompression",
];

/// A URL for the client library, and the settings that the library does not read from a URL.
pub(super) struct TranslatedUrl {
    pub(super) url: String,
    pub(super) tls: TlsSettings,
    pub(super) prefers_standby: bool,
}

pub(super) fn translate(url: &str) -> Result<TranslatedUrl, String> {
    let (base, parameters) = url.split_once('?').map_or((url, None), |(base, rest)| (base, Some(rest)));
    let mut retained = Vec::new();
    let mut mode = "";
    let mut authorities = None;
    let mut certificate = None;
    let mut key = None;
    let mut prefers_standby = false;
    let decode = |file| Some(percent_encoding::percent_decode_str(file).decode_utf8_lossy().into_owned());

    for parameter in parameters.into_iter().flat_map(|parameters| parameters.split_terminator('&')) {
        match parameter.split_once('=') {
            Some(("sslmode", value)) => mode = value,
            Some(("sslrootcert", file)) => authorities = decode(file),
            Some(("sslcert", file)) => certificate = decode(file),
            Some(("sslkey", file)) => key = decode(file),
            Some(("gssencmode", "disable" | "prefer")) => {}
            Some(("target_session_attrs", "prefer-standby")) => prefers_standby = true,
            Some(("gssencmode", _)) => return Err("GSSAPI encryption is not supported; use sslmode".to_owned()),
            Some(("target_session_attrs", "primary")) => retained.push("target_session_attrs=read-write".to_owned()),
            Some(("target_session_attrs", "standby")) => retained.push("target_session_attrs=read-only".to_owned()),
            Some(("keepalives_count", count)) => retained.push(format!("keepalives_retries={count}")),
            Some((name, _)) if IGNORED.contains(&name) => {}
            _ => retained.push(parameter.to_owned()),
        }
    }

    let with_parameters = |retained: &[String]| match retained {
        [] => base.to_owned(),
        _ => format!("{base}?{}", retained.join("&")),
    };

    // libpq's default would send the password to any server that responds.
    if mode.is_empty() && !is_local(&with_parameters(&retained)) {
        mode = "verify-full";
    }

    let (client_mode, verification) = match (mode, authorities) {
        (_, Some(file)) if file == "system" => ("require", TlsVerification::ChainAndName(None)),
        ("verify-ca", Some(file)) => ("require", TlsVerification::Chain(file)),
        ("verify-ca", None) => return Err("sslmode=verify-ca requires sslrootcert=FILE".to_owned()),
        // Earlier releases encrypted these connections, and the server may accept no others.
        ("disable", Some(file)) => ("prefer", TlsVerification::ChainAndName(Some(file))),
        (_, Some(file)) => ("require", TlsVerification::ChainAndName(Some(file))),
        ("verify-full", None) => ("require", TlsVerification::ChainAndName(None)),
        // libpq tries the same two ways in the opposite order. Earlier releases encrypted these connections.
        ("allow", None) => ("prefer", TlsVerification::Unverified),
        (mode, None) => (mode, TlsVerification::Unverified),
    };

    if !client_mode.is_empty() {
        retained.push(format!("sslmode={client_mode}"));
    }

    let identity = match (certificate, key) {
        (Some(certificate), key) => Some((certificate.clone(), key.unwrap_or(certificate))),
        (None, Some(_)) => return Err("sslkey requires sslcert".to_owned()),
        (None, None) => None,
    };

    let url = with_parameters(&retained);
    let is_direct = retained.iter().any(|parameter| parameter == "sslnegotiation=direct");

    // The client library fails such a handshake, and the connection would fall back to plain text.
    if is_direct && ["", "prefer"].contains(&client_mode) {
        return Err("sslnegotiation=direct requires sslmode=require, verify-ca or verify-full".to_owned());
    }

    Ok(TranslatedUrl { url, tls: TlsSettings { verification, identity, is_direct }, prefers_standby })
}

/// Whether all hosts are Unix sockets or on loopback.
fn is_local(url: &str) -> bool {
    let Ok(config) = url.parse::<Config>() else { return false };
    let is_local_host = |host: &Host| match host {
        Host::Tcp(name) => {
            name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        }
        Host::Unix(_) => true,
    };

    match config.get_hostaddrs() {
        [] => config.get_hosts().iter().all(is_local_host),
        addresses => addresses.iter().all(IpAddr::is_loopback),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn sslrootcert_system_requires_tls_and_verifies_in_every_mode() {
        for mode in ["", "&sslmode=disable", "&sslmode=prefer", "&sslmode=require", "&sslmode=verify-full"] {
            let TranslatedUrl { url, tls, .. } =
                translate(&format!("postgres://db/shop?sslrootcert=system{mode}")).unwrap();
            assert_eq!(tls.verification, TlsVerification::ChainAndName(None), "{mode}");
            assert_eq!(url, "postgres://db/shop?sslmode=require");
        }
    }

    #[test]
    fn only_a_server_on_this_machine_is_unverified_by_default() {
        let is_verified = |url: &str| translate(url).unwrap().tls.verification != TlsVerification::Unverified;

        for rest in [
            "db/shop",
            "db/shop?",
            "db/shop?user=app&",
            "10.0.0.1/shop",
            "localhost,db/shop",
            "/shop?host=db",
            "localhost/?hostaddr=10.0.0.1",
        ] {
            let url = format!("postgres://app@{rest}");
            assert!(is_verified(&url) && translate(&url).unwrap().url.parse::<Config>().is_ok(), "{rest}");
        }

        for rest in ["localhost/shop", "127.0.0.1,[::1]/shop", "%2Frun/shop", "db/shop?sslmode=prefer"] {
            assert!(!is_verified(&format!("postgres://app@{rest}")), "{rest}");
        }
    }

    #[test]
    fn direct_tls_names_the_protocol_as_postgresql_17_requires() {
        let protocols = |query: &str| {
            let translated = translate(&format!("postgres://db/shop?{query}")).unwrap();
            translated.tls.config().unwrap().alpn_protocols
        };

        assert_eq!(protocols("sslmode=require&sslnegotiation=direct"), [b"postgresql"]);
        assert!(protocols("sslmode=require").is_empty());
    }

    #[test]
    fn protection_that_cannot_be_given_is_an_error() {
        for parameter in [
            "gssencmode=require",
            "sslmode=verify-ca",
            "sslkey=client.key",
            "sslnegotiation=direct&sslmode=prefer",
            "sslnegotiation=direct&sslmode=allow",
        ] {
            assert!(translate(&format!("postgres://db/shop?{parameter}")).is_err(), "{parameter}");
        }
    }
}
