//! Exit codes, and the conversion of errors into an exit code and a one-line message.

use std::fmt;

use crate::admin::AdminError;
use crate::config::ConfigError;
use crate::connect::ConnectError;
use crate::consumer::ConsumerError;
use crate::coord::StoreError;
use crate::node::{MetaError, NodeError, StartError};

/// The program's exit codes for failures. docs/reference/cli.md lists them with remedies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Code {
    /// Unexpected internal error.
    Internal = 1,
    /// Invalid flag, environment variable or file.
    Usage = 2,
    /// NATS is unusable: unreachable, without JetStream, too old, or TLS failed.
    Nats = 3,
    /// NATS rejected the credentials.
    Credentials = 4,
    /// The HTTP address cannot be bound.
    Http = 5,
    /// A live node already uses the name.
    NameLive = 6,
    /// The ring was created with different settings, or its metadata is unreadable.
    RingDisagrees = 7,
    /// The drain did not finish.
    DrainIncomplete = 8,
    /// The node shut itself down because a hook hung or a task kept failing, or a sidecar's worker did not start.
    GaveUp = 9,
    /// There is no such key, node or partition.
    NotFound = 10,
    /// The node cannot be stopped safely now, or the ring is not healthy.
    NotSafe = 11,
    /// The ring does not exist, or none of its nodes responds.
    NoRing = 12,
    /// Temporarily rejected, or a condition failed. The operation was not executed and can be retried.
    TryAgain = 13,
    /// The outcome is unknown, for example after a timeout. The operation may have been executed.
    Unknown = 14,
    /// Interrupted by a signal.
    Interrupted = 130,
}

/// An error that ends the program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CliError {
    /// The exit code.
    pub code: Code,
    /// Human-readable description of the problem and its remedy.
    pub message: String,
}

impl CliError {
    /// Creates an error with this code and message.
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// Creates a `Code::Internal` error for an unexpected cause.
    pub(crate) fn internal(context: &str, error: impl fmt::Display) -> Self {
        Self::new(Code::Internal, format!("{context}: {error}; see the log for details"))
    }
}

impl fmt::Display for CliError {
    /// Always writes one line, even if the message has several.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nats-ring: {}", self.message.lines().map(str::trim).collect::<Vec<_>>().join(" "))
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        Self::new(Code::Usage, error.to_string())
    }
}

impl From<ConnectError> for CliError {
    fn from(error: ConnectError) -> Self {
        let code = match &error {
            ConnectError::BadUrl { .. } | ConnectError::CredsFile { .. } | ConnectError::TlsFile { .. } => Code::Usage,
            ConnectError::Authorization { .. } | ConnectError::Forbidden { .. } => Code::Credentials,
            ConnectError::Unreachable { .. }
            | ConnectError::Tls { .. }
            | ConnectError::ServerTooOld { .. }
            | ConnectError::NoJetStream { .. }
            | ConnectError::JetStreamNotReady { .. }
            | ConnectError::Client(_) => Code::Nats,
        };

        Self::new(code, error.to_string())
    }
}

impl From<StoreError> for CliError {
    fn from(error: StoreError) -> Self {
        Self::new(
            Code::Nats,
            format!("cannot use the ring's metadata bucket: {error}; check JetStream with 'nats stream ls -a'"),
        )
    }
}

impl From<AdminError> for CliError {
    fn from(error: AdminError) -> Self {
        let code = match error {
            AdminError::Connect(error) => return error.into(),
            AdminError::NoRing { .. } => Code::NoRing,
            AdminError::Store(_) => Code::Nats,
            AdminError::Unreadable { .. } => Code::RingDisagrees,
            AdminError::Contended { .. } => Code::TryAgain,
            AdminError::Timeout { .. } | AdminError::NoAnswer { .. } | AdminError::Restless { .. } => Code::Unknown,
            AdminError::UnknownNode { .. } | AdminError::UnknownPartition { .. } | AdminError::NotLive { .. } => {
                Code::NotFound
            }
            AdminError::AlreadyMember { .. } => Code::Usage,
            AdminError::NobodyElse { .. } | AdminError::TooFewNodes { .. } => Code::NotSafe,
            AdminError::DrainBroken { .. } | AdminError::DrainSlow { .. } => Code::DrainIncomplete,
            AdminError::Plan(_) => Code::Internal,
        };

        Self::new(code, error.to_string())
    }
}

impl From<StartError> for CliError {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Setting { .. } => Self::new(Code::Usage, error.to_string()),
            StartError::Connect(error) => error.into(),
            StartError::Store(error) => error.into(),
            StartError::Node(error) => error.into(),
        }
    }
}

impl From<ConsumerError> for CliError {
    fn from(error: ConsumerError) -> Self {
        match error {
            ConsumerError::Unsuitable { .. } => Self::new(Code::Usage, error.to_string()),
            ConsumerError::JetStream(_) => Self::new(Code::Nats, error.to_string()),
            ConsumerError::Start(error) => error.into(),
        }
    }
}

impl From<NodeError> for CliError {
    fn from(error: NodeError) -> Self {
        let code = match &error {
            NodeError::Meta(MetaError::Disagrees { .. } | MetaError::OldMember { .. } | MetaError::Unreadable(_)) => {
                Code::RingDisagrees
            }
            NodeError::Meta(MetaError::FilesOfOtherNode { .. } | MetaError::TwoRings { .. }) => Code::RingDisagrees,
            NodeError::Meta(MetaError::Store(_) | MetaError::Refused(_)) => Code::Nats,
            NodeError::NameLive { .. } => Code::NameLive,
            NodeError::DrainIncomplete => Code::DrainIncomplete,
            NodeError::HookHung | NodeError::GaveUp(_) => Code::GaveUp,
        };

        let hint = match &error {
            NodeError::Meta(MetaError::Unreadable(_)) => ": upgrade nats-ring, or choose another ring with --platform",
            NodeError::Meta(MetaError::Store(_) | MetaError::Refused(_)) => {
                ": check JetStream with 'nats stream ls -a', then restart the node"
            }
            NodeError::HookHung | NodeError::GaveUp(_) => ": find the first failure in the log, then restart the node",
            _ => "",
        };

        Self::new(code, format!("{error}{hint}"))
    }
}
