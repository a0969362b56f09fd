//! Builds the listener's `CONNECT` line, with its credentials and capabilities.

#[cfg(feature = "nkeys")]
use base64::Engine;
#[cfg(feature = "nkeys")]
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use crate::connect::options::Credentials;
#[cfg(feature = "nkeys")]
use crate::host::text_file;

/// The listener's credentials. As for the other connections, a `.creds` file is read only once.
pub(super) enum Login {
    /// Credentials that are used as given, with no file to read.
    Direct(Credentials),
    /// The contents of a `.creds` file.
    #[cfg(feature = "nkeys")]
    Jwt { jwt: String, seed: String },
}

/// Protocol level 1: the client accepts asynchronous `INFO` updates about the cluster.
const PROTOCOL: u8 = 1;

impl Login {
    /// Resolves the credentials, reading the `.creds` file if there is one.
    ///
    /// # Errors
    /// Fails if the file is unreadable or lacks a JWT or seed.
    pub(super) fn read(credentials: Credentials) -> Result<Self, String> {
        #[cfg(feature = "nkeys")]
        if let Credentials::CredsFile(file) = &credentials {
            let text = text_file::read(file)?;
            let (jwt, seed) = jwt_and_seed(&text).ok_or("the file does not contain a JWT and a seed")?;
            return Ok(Self::Jwt { jwt: jwt.to_owned(), seed: seed.to_owned() });
        }
        Ok(Self::Direct(credentials))
    }
}

/// Builds the `CONNECT` line, signing the server's `nonce` if the credentials require it.
///
/// # Errors
/// Fails if the credentials are invalid or unsupported.
pub(super) fn connect_line(name: &str, login: &Login, nonce: &str, encrypted: bool) -> Result<String, String> {
    let mut fields = json!({
        "verbose": false, "pedantic": false, "tls_required": encrypted, "name": name, "lang": "rust",
        "version": env!("CARGO_PKG_VERSION"), "protocol": PROTOCOL, "echo": true, "headers": true, "no_responders": true,
    });
    for (field, value) in auth_fields(login, nonce)? {
        fields[field] = Value::String(value);
    }
    Ok(format!("CONNECT {fields}\r\n"))
}

/// The authentication fields of `CONNECT`.
fn auth_fields(login: &Login, nonce: &str) -> Result<Vec<(&'static str, String)>, String> {
    #[cfg(not(feature = "nkeys"))]
    let _ = nonce;
    #[cfg_attr(not(feature = "nkeys"), allow(clippy::infallible_destructuring_match))]
    let credentials = match login {
        Login::Direct(credentials) => credentials,
        #[cfg(feature = "nkeys")]
        Login::Jwt { jwt, seed } => {
            let (_, signature) = sign_nonce(seed, nonce)?;
            return Ok(vec![("jwt", jwt.clone()), ("sig", signature)]);
        }
    };
    Ok(match credentials {
        Credentials::None => Vec::new(),
        Credentials::UserPassword { user, password } => vec![("user", user.clone()), ("pass", password.clone())],
        Credentials::Token(token) => vec![("auth_token", token.clone())],
        #[cfg(feature = "nkeys")]
        Credentials::NkeySeed(seed) => {
            let (key, signature) = sign_nonce(seed, nonce)?;
            vec![("nkey", key), ("sig", signature)]
        }
        // Reached only without the `nkeys` feature: with it, `Login::read` has already resolved a `.creds` file.
        _ => return Err(format!("credentials ({credentials:?}) are not supported on this connection")),
    })
}

/// Signs the nonce. Returns the public key and the signature.
#[cfg(feature = "nkeys")]
fn sign_nonce(seed: &str, nonce: &str) -> Result<(String, String), String> {
    let pair = nkeys::KeyPair::from_seed(seed.trim()).map_err(|error| error.to_string())?;
    let signature = pair.sign(nonce.as_bytes()).map_err(|error| error.to_string())?;
    Ok((pair.public_key(), BASE64_URL_SAFE_NO_PAD.encode(signature)))
}

/// Extracts the JWT and seed from a `.creds` file, where each follows a `-----BEGIN ...-----` line.
#[cfg(feature = "nkeys")]
fn jwt_and_seed(text: &str) -> Option<(&str, &str)> {
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let is_delimiter = |line: &str| line.starts_with("---");
    let mut blocks =
        lines.windows(2).filter(|pair| is_delimiter(pair[0]) && !is_delimiter(pair[1]) && !pair[1].is_empty());
    Some((blocks.next()?[1], blocks.next()?[1]))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn connect_fields(credentials: &Credentials) -> Value {
        let line = connect_line("ring node", &Login::read(credentials.clone()).unwrap(), "nonce", true).unwrap();
        serde_json::from_str(line.strip_prefix("CONNECT ").unwrap().strip_suffix("\r\n").unwrap()).unwrap()
    }

    #[test]
    fn password_and_token_are_sent_unchanged() {
        let user = Credentials::UserPassword { user: "me".to_owned(), password: "p\"s\r\n".to_owned() };
        let fields = connect_fields(&user);
        assert_eq!(
            (&fields["user"], &fields["pass"], &fields["headers"]),
            (&json!("me"), &json!("p\"s\r\n"), &json!(true))
        );
        assert_eq!(connect_fields(&Credentials::Token("t".to_owned()))["auth_token"], "t");
        assert!(connect_fields(&Credentials::None).get("user").is_none());
    }

    #[cfg(feature = "nkeys")]
    #[test]
    fn nonce_is_signed_with_nkey_and_creds_seeds() {
        let pair = nkeys::KeyPair::new_user();
        let seed = pair.seed().unwrap();
        let is_signed = |fields: &Value| {
            let signature = BASE64_URL_SAFE_NO_PAD.decode(fields["sig"].as_str().unwrap()).unwrap();
            pair.verify(b"nonce", &signature).is_ok()
        };
        let fields = connect_fields(&Credentials::NkeySeed(seed.clone()));
        assert!(fields["nkey"] == pair.public_key() && is_signed(&fields));

        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("user.creds");
        let text = format!(
            "-----BEGIN NATS USER JWT-----\r\neyJ0.e30.x_-\r\n------END NATS USER JWT------\r\n\r\n*** IMPORTANT ***\r\n\r\n\
             -----BEGIN USER NKEY SEED-----\r\n{seed}\r\n------END USER NKEY SEED------\r\n"
        );
        std::fs::write(&file, text).unwrap();
        let fields = connect_fields(&Credentials::CredsFile(file));
        assert!(fields["jwt"] == "eyJ0.e30.x_-" && is_signed(&fields));
    }
}
