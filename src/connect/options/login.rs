//! Turns [`Credentials`] into the authentication fields of one connection attempt.
//!
//! A `.creds` file is read for every attempt, so that a renewed JWT is used once the server drops the old one.

use async_nats::Auth;
#[cfg(feature = "nkeys")]
use parking_lot::Mutex;
#[cfg(feature = "nkeys")]
use std::path::{Path, PathBuf};

use super::{ConnectError, Credentials};
#[cfg(feature = "nkeys")]
use crate::host::text_file;
#[cfg(feature = "nkeys")]
use crate::types::{Process, ThreadLimit};

/// The credentials of a connection.
pub(in crate::connect) enum Login {
    /// Fields that are the same for every attempt.
    Fixed(Box<Auth>),
    /// An nkey seed, which signs each attempt's nonce.
    #[cfg(feature = "nkeys")]
    Nkey(String),
    #[cfg(feature = "nkeys")]
    CredsFile {
        file: PathBuf,
        /// Used while the file is missing or incomplete, as it may be during a renewal.
        last_valid: Mutex<UserJwt>,
        reader: ThreadLimit,
    },
}

/// The contents of a `.creds` file.
#[cfg(feature = "nkeys")]
#[derive(Clone)]
pub(in crate::connect) struct UserJwt {
    jwt: String,
    seed: String,
}

impl Login {
    /// # Errors
    /// Fails if a `.creds` file is unusable, or the credentials need a feature that is not compiled in.
    pub(super) async fn new(credentials: &Credentials) -> Result<Self, ConnectError> {
        let mut auth = Auth::new();
        match credentials {
            Credentials::None => {}
            Credentials::UserPassword { user, password } => {
                auth.username = Some(user.clone());
                auth.password = Some(password.clone());
            }
            Credentials::Token(token) => auth.token = Some(token.clone()),
            #[cfg(not(feature = "nkeys"))]
            Credentials::NkeySeed(_) | Credentials::CredsFile(_) => {
                let name = env!("CARGO_PKG_NAME");
                let reason = format!("credentials ({credentials:?}) need the \"nkeys\" feature of the {name} crate");
                return Err(ConnectError::Client(reason));
            }
            #[cfg(feature = "nkeys")]
            Credentials::NkeySeed(seed) => return Ok(Self::Nkey(seed.clone())),
            #[cfg(feature = "nkeys")]
            Credentials::CredsFile(file) => {
                let fail = |reason| ConnectError::CredsFile { file: text_file::name(file), reason };
                let reader = ThreadLimit::new(1);
                let user = UserJwt::read(file, &reader).await.map_err(fail)?;

                return Ok(Self::CredsFile { file: file.clone(), last_valid: Mutex::new(user), reader });
            }
        }

        Ok(Self::Fixed(Box::new(auth)))
    }

    /// The fields for a server that sent `nonce`.
    ///
    /// # Errors
    /// Fails if the seed is invalid.
    pub(in crate::connect) async fn auth(&self, nonce: &[u8]) -> Result<Auth, String> {
        #[cfg(not(feature = "nkeys"))]
        let _ = nonce;
        match self {
            Self::Fixed(auth) => Ok((**auth).clone()),
            #[cfg(feature = "nkeys")]
            Self::Nkey(seed) => signed(seed, None, nonce),
            #[cfg(feature = "nkeys")]
            Self::CredsFile { file, last_valid, reader } => {
                let read = tokio::time::timeout(super::REREAD_TIMEOUT, UserJwt::read(file, reader)).await;
                let mut user = last_valid.lock();
                match read.unwrap_or_else(|_| Err("timed out".to_owned())) {
                    Ok(current) => *user = current,
                    Err(reason) => tracing::warn!(
                        file = %text_file::name(file), reason,
                        "cannot read the credentials file again; using its previous contents"
                    ),
                }

                signed(&user.seed, Some(user.jwt.clone()), nonce)
            }
        }
    }
}

/// Signs the nonce. The user is identified by the JWT, or else by the seed's public key.
#[cfg(feature = "nkeys")]
fn signed(seed: &str, jwt: Option<String>, nonce: &[u8]) -> Result<Auth, String> {
    let pair = nkeys::KeyPair::from_seed(seed.trim()).map_err(|_| "the nkey seed is invalid")?;
    let mut auth = Auth::new();
    auth.signature = Some(pair.sign(nonce).map_err(|error| error.to_string())?);
    auth.nkey = jwt.is_none().then(|| pair.public_key());
    auth.jwt = jwt;

    Ok(auth)
}

#[cfg(feature = "nkeys")]
impl UserJwt {
    async fn read(file: &Path, reader: &ThreadLimit) -> Result<Self, String> {
        let file = file.to_owned();
        let text = reader.run(&Process::real(), move || text_file::read(&file)).await;
        let text = text.map_err(|error| error.to_string())??;

        Self::parse(&text).ok_or_else(|| "the file does not contain a JWT and a valid seed".to_owned())
    }

    /// The JWT and the seed are each one word between two lines of dashes.
    fn parse(text: &str) -> Option<Self> {
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        let is_delimiter = |line: &str| line.starts_with("---");
        let is_word_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.=".contains(&byte);
        let is_word = |line: &str| !line.is_empty() && !is_delimiter(line) && line.bytes().all(is_word_byte);
        let mut blocks =
            lines.windows(3).filter(|block| is_delimiter(block[0]) && is_word(block[1]) && is_delimiter(block[2]));
        let jwt = blocks.next()?[1];
        let seed = blocks.next()?[1];

        nkeys::KeyPair::from_seed(seed).ok().map(|_| Self { jwt: jwt.to_owned(), seed: seed.to_owned() })
    }
}

#[cfg(feature = "nkeys")]
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use nkeys::KeyPair;

    use super::*;

    fn creds(jwt: &str, pair: &KeyPair) -> String {
        format!(
            "-----BEGIN NATS USER JWT-----\r\n{jwt}\r\n------END NATS USER JWT------\r\n*** IMPORTANT ***\r\n\
             -----BEGIN USER NKEY SEED-----\r\n{}\r\n------END USER NKEY SEED------\r\n",
            pair.seed().unwrap()
        )
    }

    fn is_signed_by(auth: &Auth, pair: &KeyPair) -> bool {
        pair.verify(b"nonce", auth.signature.as_ref().unwrap()).is_ok()
    }

    #[tokio::test]
    async fn an_nkey_seed_signs_the_nonce() {
        let pair = KeyPair::new_user();
        let login = Login::new(&Credentials::NkeySeed(pair.seed().unwrap())).await.unwrap();
        let auth = login.auth(b"nonce").await.unwrap();
        assert!(auth.nkey == Some(pair.public_key()) && is_signed_by(&auth, &pair));
    }

    #[tokio::test]
    async fn a_creds_file_is_read_for_each_attempt_and_an_incomplete_one_is_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("user.creds");
        let old = KeyPair::new_user();
        let new = KeyPair::new_user();

        std::fs::write(&file, creds("eyJ0.old.x_-", &old)).unwrap();
        let login = Login::new(&Credentials::CredsFile(file.clone())).await.unwrap();
        let renewed = creds("eyJ0.new.x_-", &new);

        for (text, jwt, pair) in [(&renewed[..150], "eyJ0.old.x_-", &old), (&renewed[..], "eyJ0.new.x_-", &new)] {
            std::fs::write(&file, text).unwrap();
            let auth = login.auth(b"nonce").await.unwrap();
            assert!(auth.jwt.as_deref() == Some(jwt) && auth.nkey.is_none() && is_signed_by(&auth, pair), "{jwt}");
        }
    }
}
