//! NATS connection and credential flags, shared by all commands.

use std::time::Duration;

use clap::Args;

use super::exit::CliError;
use super::help_headings::NATS;
use super::login;
use crate::config::{NatsConfig, Settings, secret_or_file};
use crate::connect::ConnectOptions;

// The values are strings, so that the code that validates the settings file validates them too, with the same messages.
// Not a doc comment, because clap would show it as each command's description.
#[derive(Args, Clone, Default)]
pub(in crate::cli) struct NatsArgs {
    /// NATS server URLs, comma-separated [default: nats://localhost:4222]
    #[arg(long, env = "NATS_RING_NATS", value_name = "URLS", help_heading = NATS, hide_env_values = true)]
    nats: Option<String>,
    /// Use this nats CLI context for connection settings not given elsewhere
    #[arg(long, env = "NATS_RING_CONTEXT", value_name = "NAME", help_heading = NATS)]
    context: Option<String>,
    /// User name for NATS; requires --nats-password
    #[arg(long, env = "NATS_RING_NATS_USER", value_name = "USER", help_heading = NATS)]
    nats_user: Option<String>,
    /// Password for NATS. Prefer the variable: other users of the machine can see flags
    #[arg(long, env = "NATS_RING_NATS_PASSWORD", value_name = "PASSWORD", help_heading = NATS, hide_env_values = true)]
    nats_password: Option<String>,
    /// File containing the password for NATS
    #[arg(long, env = "NATS_RING_NATS_PASSWORD_FILE", value_name = "FILE", help_heading = NATS)]
    nats_password_file: Option<String>,
    /// Token for NATS. Prefer the variable: other users of the machine can see flags
    #[arg(long, env = "NATS_RING_NATS_TOKEN", value_name = "TOKEN", help_heading = NATS, hide_env_values = true)]
    nats_token: Option<String>,
    /// File containing the token for NATS
    #[arg(long, env = "NATS_RING_NATS_TOKEN_FILE", value_name = "FILE", help_heading = NATS)]
    nats_token_file: Option<String>,
    /// NATS credentials file (.creds)
    #[arg(long, env = "NATS_RING_NATS_CREDS", value_name = "FILE", help_heading = NATS)]
    nats_creds: Option<String>,
    /// File containing an NKey seed
    #[arg(long, env = "NATS_RING_NATS_NKEY", value_name = "FILE", help_heading = NATS)]
    nats_nkey: Option<String>,
    /// Require TLS and trust the CA certificates in this PEM file instead of the system's
    #[arg(long, env = "NATS_RING_NATS_CA", value_name = "FILE", help_heading = NATS)]
    nats_ca: Option<String>,
    /// Require TLS and present this client certificate (PEM); requires --nats-key
    #[arg(long, env = "NATS_RING_NATS_CERT", value_name = "FILE", help_heading = NATS)]
    nats_cert: Option<String>,
    /// Private key (PEM) for --nats-cert
    #[arg(long, env = "NATS_RING_NATS_KEY", value_name = "FILE", help_heading = NATS)]
    nats_key: Option<String>,
    /// Start with the TLS handshake, for servers configured with handshake_first [default: false]
    #[arg(long, env = "NATS_RING_NATS_TLS_FIRST", value_name = "BOOL", help_heading = NATS)]
    // Without the `=`, the flag would take the key in `get --nats-tls-first KEY` as its value.
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    nats_tls_first: Option<String>,
    /// Prefix of reply subjects [default: _INBOX]
    #[arg(long, env = "NATS_RING_NATS_INBOX_PREFIX", value_name = "SUBJECT", help_heading = NATS)]
    nats_inbox_prefix: Option<String>,
}

impl NatsArgs {
    /// Converts the flags into a settings layer.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a file with a secret cannot be used.
    pub(in crate::cli) fn settings(self) -> Result<Settings, CliError> {
        Ok(Settings {
            nats: self.nats,
            context: self.context,
            nats_user: self.nats_user,
            nats_password: secret_or_file("nats-password", self.nats_password, self.nats_password_file)?,
            nats_token: secret_or_file("nats-token", self.nats_token, self.nats_token_file)?,
            nats_creds: self.nats_creds,
            nats_nkey: self.nats_nkey,
            nats_ca: self.nats_ca,
            nats_cert: self.nats_cert,
            nats_key: self.nats_key,
            nats_tls_first: self.nats_tls_first,
            nats_inbox_prefix: self.nats_inbox_prefix,
            ..Settings::default()
        })
    }

    /// Builds connection options from these flags alone. `wait` is how long to wait for an unreachable server.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a flag, the context or a referenced file is invalid.
    pub(in crate::cli) fn connect_options(self, wait: Duration) -> Result<ConnectOptions, CliError> {
        login::connect_options(&NatsConfig::new(self.settings()?)?, wait)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::common::exit::Code;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        nats: NatsArgs,
    }

    fn options(arguments: &[&str]) -> Result<ConnectOptions, CliError> {
        let arguments = ["any"].iter().chain(arguments);
        TestCli::try_parse_from(arguments).unwrap().nats.connect_options(Duration::from_secs(7))
    }

    #[test]
    fn flags_produce_connect_options() {
        let parsed = options(&["--nats", "tls://a,b", "--nats-tls-first", "--nats-inbox-prefix", "_INBOX.me"]).unwrap();
        assert_eq!((parsed.servers, parsed.wait), (vec!["tls://a".to_owned(), "b".to_owned()], Duration::from_secs(7)));
        assert_eq!((parsed.tls.first, parsed.inbox_prefix.as_deref()), (true, Some("_INBOX.me")));
    }

    #[test]
    fn invalid_flags_are_a_usage_failure() {
        for invalid in [&["--nats-key", "a.key"][..], &["--context", "a/b"], &["--nats-user", "a"]] {
            assert_eq!(options(invalid).unwrap_err().code, Code::Usage, "{invalid:?}");
        }
    }

    #[test]
    fn an_explicit_false_overrides_the_settings_file() {
        let file = Settings { nats_tls_first: Some("true".to_owned()), ..Settings::default() };
        for (value, first) in [("false", false), ("0", false), ("No", false), ("OFF", false), ("1", true)] {
            let flags = TestCli::try_parse_from(["any", &format!("--nats-tls-first={value}")])
                .unwrap()
                .nats
                .settings()
                .unwrap();
            assert_eq!(NatsConfig::new(flags.or(file.clone())).unwrap().tls.first, first, "{value}");
        }
    }
}
