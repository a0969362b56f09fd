//! The table of all settings. Flags, variables, the keys of the settings file, help and defaults come from here.

use super::setting::Setting;
use super::setting::SettingGroup::{Http, Memory, Nats, Observability, Persistence, Ring, State, Stream, Worker};
use super::setting::SettingScope::{AnyNode, CacheNode, Everywhere, ReplicatingNode, Sidecar};
use super::setting::ValueKind::{Boolean, List, Number};

/// Default NATS server URL.
pub(crate) const DEFAULT_NATS: &str = "nats://localhost:4222";

/// The setting with this name or alternative name.
pub(crate) fn find_setting(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.names().any(|known| known == name))
}

pub(crate) const SETTINGS: &[Setting] = &[
    Setting::new("nats", Nats, Everywhere).help("URLS", "NATS server URLs, comma-separated").default(DEFAULT_NATS),
    Setting::new("context", Nats, Everywhere)
        .help("NAME", "Use this nats CLI context for connection settings not given elsewhere"),
    Setting::new("nats-user", Nats, Everywhere).help("USER", "User name for NATS; requires --nats-password"),
    Setting::new("nats-password", Nats, Everywhere)
        .help("PASSWORD", "Password for NATS. Prefer the variable: other users of the machine can see flags")
        .secret("nats-password-file"),
    Setting::new("nats-token", Nats, Everywhere)
        .help("TOKEN", "Token for NATS. Prefer the variable: other users of the machine can see flags")
        .secret("nats-token-file"),
    Setting::new("nats-creds", Nats, Everywhere).help("FILE", "NATS credentials file (.creds)"),
    Setting::new("nats-nkey", Nats, Everywhere).help("FILE", "File containing an NKey seed"),
    Setting::new("nats-ca", Nats, Everywhere)
        .help("FILE", "Require TLS and trust the CA certificates in this PEM file instead of the system's"),
    Setting::new("nats-cert", Nats, Everywhere)
        .help("FILE", "Require TLS and present this client certificate (PEM); requires --nats-key"),
    Setting::new("nats-key", Nats, Everywhere).help("FILE", "Private key (PEM) for --nats-cert"),
    Setting::new("nats-tls-first", Nats, Everywhere)
        .help("BOOL", "Start with the TLS handshake, for servers configured with handshake_first")
        .kind(Boolean)
        .default("false"),
    Setting::new("nats-inbox-prefix", Nats, Everywhere).help("SUBJECT", "Prefix of reply subjects").default("_INBOX"),
    Setting::new("wait", Nats, AnyNode)
        .help("DURATION", "How long to wait for NATS, and for a sidecar's worker, to start")
        .default("30s"),
    Setting::new("kv-replicas", Nats, AnyNode)
        .help("COUNT", "Replicas of the ring's metadata bucket: 1, 3 or 5")
        .kind(Number)
        .described_default("3 on a JetStream cluster, otherwise 1"),
    Setting::new("http", Http, AnyNode)
        .help("ADDRESS", "Listen address: :PORT for loopback, 0.0.0.0:PORT for all interfaces, :0 for any free port")
        .default(":8080"),
    Setting::new("http-token", Http, AnyNode)
        .help("TOKEN", "Require this bearer token, except for /health and /ready")
        .secret("http-token-file")
        .described_default("no authentication"),
    Setting::new("http-tokens", Http, AnyNode).help(
        "FILE",
        "Accept the named tokens in this TOML file, each with a role and key prefixes; reloaded on change",
    ),
    Setting::new("http-user", Http, AnyNode)
        .help("USER", "Require basic authentication as this user; requires --http-password"),
    Setting::new("http-password", Http, AnyNode)
        .help("PASSWORD", "Password for --http-user. Prefer the variable: other users of the machine can see flags")
        .secret("http-password-file"),
    Setting::new("unprotected", Http, AnyNode)
        .help("BOOL", "Without a login, accept any address and Host; let a sidecar's worker listen beyond loopback")
        .kind(Boolean)
        .default("false"),
    Setting::new("http-cert", Http, AnyNode)
        .help("FILE", "Serve HTTPS with this certificate (PEM); requires --http-key")
        .described_default("plain HTTP"),
    Setting::new("http-key", Http, AnyNode).help("FILE", "Private key (PEM) for --http-cert"),
    Setting::new("cors-origin", Http, AnyNode)
        .help(
            "ORIGINS",
            "Let web pages of these origins use the API, such as `https://shop.example`; comma-separated, or * \
             for all",
        )
        .kind(List)
        .described_default("none"),
    Setting::new("allowed-host", Http, AnyNode)
        .help("NAMES", "Accept these names in the Host header, besides localhost and IP addresses; comma-separated")
        .kind(List)
        .described_default("any name with a login, otherwise none"),
    Setting::new("ui", Http, AnyNode).help("BOOL", "Serve the web UI at /ui").kind(Boolean).default("true"),
    Setting::new("drain-delay", Http, AnyNode)
        .help(
            "DURATION",
            "On shutdown, fail /ready but keep serving for this long, so load balancers can remove the node",
        )
        .default("0s"),
    Setting::new("node", Ring, AnyNode).help("NAME", "Node name, unique within the ring").default("node-1"),
    Setting::new("platform", Ring, Everywhere)
        .help("NAME", "Ring name and NATS subject prefix")
        .default("cache-platform"),
    Setting::new("partitions", Ring, AnyNode)
        .help("COUNT", "Number of partitions, fixed at ring creation")
        .kind(Number)
        .default("64"),
    Setting::new("key-hash", Ring, AnyNode)
        .help("HASH", "Key hash, fixed at ring creation: xxh3, or nats to match NATS subject mappings")
        .default("xxh3"),
    Setting::new("replicas", Ring, ReplicatingNode)
        .help(
            "COUNT",
            "Replicas per partition in a new ring, including the owner's: 1 to 7. Change later with `nats-ring \
             replicas`",
        )
        .kind(Number)
        .default("3"),
    Setting::new("consistency", Ring, ReplicatingNode)
        .help(
            "LEVEL",
            "Default consistency of a new ring: eventual, quorum or strong. Change later with `nats-ring \
             consistency`",
        )
        .default("eventual"),
    Setting::new("on-loss", Ring, ReplicatingNode)
        .help(
            "POLICY",
            "Policy of a new ring when a partition loses all replicas: accept (restart it empty) or wait. \
             Change later with `nats-ring on-loss`",
        )
        .default("accept"),
    Setting::new("zone", Ring, AnyNode)
        .help("ZONE", "Failure zone; replicas are spread across zones")
        .described_default("none"),
    Setting::new("weight", Ring, AnyNode)
        .help("NUMBER", "This node's share of the partitions, relative to other nodes")
        .kind(Number)
        .default("1"),
    Setting::new("lease", Ring, AnyNode)
        .help("DURATION", "How long other nodes wait for a heartbeat before taking over, 1s to 60s")
        .default("3s"),
    Setting::new("copy-parallel", Ring, ReplicatingNode)
        .help("COUNT", "Maximum concurrent full syncs sent by this node, 1 to 64")
        .kind(Number)
        .default("4"),
    Setting::new("copy-rate", Ring, ReplicatingNode)
        .help("SIZE", "Total bandwidth limit for those full syncs, in bytes per second")
        .kind(Number)
        .default("100MB"),
    Setting::new("return-delay", Ring, ReplicatingNode)
        .help(
            "DURATION",
            "A node that returns within this time receives only the writes it missed instead of a full sync; 0s \
             disables this",
        )
        .default("30s"),
    Setting::new("evicted-delay", Ring, ReplicatingNode)
        .help(
            "DURATION",
            "If this node is evicted from the ring (frozen or partitioned), wait this long before reassigning \
             its replicas",
        )
        .default("0s"),
    Setting::new("data-dir", Persistence, ReplicatingNode)
        .help("DIR", "Save this node's replicas here on shutdown (unencrypted) and load them at startup")
        .described_default("none"),
    Setting::new("snapshot-interval", Persistence, ReplicatingNode)
        .help("DURATION", "Survive crashes: log to --data-dir, and take a snapshot at least this often, 10s to 1h")
        .described_default("off"),
    Setting::new("supervise", Ring, AnyNode)
        .help(
            "BOOL",
            "Run the node under a parent process that reports a crash, so failover does not wait for the lease \
             to expire. Does not restart the node",
        )
        .kind(Boolean)
        .default("true"),
    Setting::new("life-file", Ring, AnyNode)
        .help("FILE", "File that records the node's current incarnation, for `nats-ring ended`")
        .described_default("none"),
    Setting::new("memory", Memory, ReplicatingNode)
        .help("SIZE", "Memory limit for entries and replicas; the process may use 20% or 64 MiB more")
        .kind(Number)
        .default("1GiB")
        .described_default("1GiB, or less to fit a container"),
    Setting::new("near-cache", Memory, CacheNode)
        .help(
            "SIZE",
            "Size of the local cache for keys owned by other nodes, in addition to --memory. Its reads may be \
             stale",
        )
        .kind(Number)
        .described_default("off"),
    Setting::new("max-staleness", Memory, CacheNode)
        .help("DURATION", "Maximum staleness of reads from the near cache, 100ms to 1m")
        .default("1s"),
    Setting::new("degraded-above", Memory, AnyNode)
        .help(
            "PERCENT",
            "Assign no new partitions to this node while its CPU or memory use is above this percentage; \
             `never` disables the check",
        )
        .kind(Number)
        .default("90%"),
    Setting::new("log-format", Observability, AnyNode)
        .help("FORMAT", "text or json; RUST_LOG sets the log level")
        .default("text"),
    Setting::new("journal", Observability, AnyNode)
        .help(
            "DURATION",
            "Record events in a JetStream stream with this retention, for `nats-ring journal`. The node that \
             creates the stream sets the retention",
        )
        .described_default("off"),
    Setting::new("otlp", Observability, AnyNode)
        .help("URL", "Send traces to this OpenTelemetry collector, such as `http://localhost:4318`")
        .described_default("off"),
    Setting::new("worker", Worker, Sidecar).help("URL", "The worker's address; required"),
    Setting::new("worker-timeout", Worker, Sidecar)
        .help("DURATION", "Give up the partitions when the worker has failed its health checks for this long, 1s to 1h")
        .default("3s"),
    Setting::new("hook-timeout", Worker, Sidecar)
        .help("DURATION", "Time limit for one hook of the worker, such as own or snapshot, 1s to 1h")
        .default("30s"),
    Setting::new("max-calls", Worker, Sidecar)
        .help("COUNT", "Maximum number of calls that the worker handles at once")
        .kind(Number)
        .default("128"),
    Setting::new("calls-per-key", Worker, Sidecar)
        .help("COUNT", "Maximum number of calls for one key that run at once; 1 runs them in order")
        .kind(Number)
        .described_default("a quarter of --max-calls"),
    Setting::new("call-timeout", Worker, Sidecar)
        .help("DURATION", "Time limit for one call, 1s to 1h")
        .described_default("10s, of which HTTP callers wait 5s"),
    Setting::new("pass-status", Worker, Sidecar)
        .help(
            "BOOL",
            "Give callers the worker's status and body; with --state, only for 2xx and for 4xx other than 429",
        )
        .kind(Boolean)
        .default("false"),
    Setting::new("pass-headers", Worker, Sidecar)
        .help("NAMES", "Give callers these headers of the worker's responses, except in the ring's own errors")
        .kind(List)
        .described_default("none"),
    Setting::new("forward-headers", Worker, Sidecar)
        .help("NAMES", "Give the worker these headers of the callers' requests")
        .kind(List)
        .described_default("none"),
    Setting::new("content-types", Worker, Sidecar)
        .help("BOOL", "Keep the content types of bodies; if false, the worker gets application/octet-stream")
        .kind(Boolean)
        .default("true"),
    Setting::new("state", Worker, Sidecar)
        .help("BOOL", "Keep each key's state in the ring, and pass it to the worker with every call")
        .kind(Boolean)
        .default("false"),
    Setting::new("state-quota", State, Sidecar)
        .help("SIZE", "Limit for the state of each partition; calls that would exceed it are rejected")
        .kind(Number)
        .described_default("half of --memory, divided by the partitions"),
    Setting::new("dedup-window", State, Sidecar)
        .help("DURATION", "How long a retry with the same request ID gets the same reply, 10s to 7d")
        .default("10m"),
    Setting::new("job-grace", State, Sidecar)
        .help("DURATION", "How long a drain or another planned move waits for running jobs, up to 1d; 0s for no wait")
        .default("20s"),
    Setting::new("publish", State, Sidecar)
        .help("SUBJECTS", "Let the worker publish to these subjects of JetStream streams, such as events.>")
        .kind(List)
        .described_default("none"),
    Setting::new("sync", State, Sidecar)
        .help("BOOL", "Reply only when all in-sync replicas have synced their logs")
        .kind(Boolean)
        .described_default("true"),
    Setting::new("temporary", State, Sidecar)
        .help("BOOL", "Use no default for --data-dir, so that the state ends with the last node")
        .kind(Boolean)
        .default("false"),
    Setting::new("consume", Worker, Sidecar)
        .help("STREAM", "Pass the messages of this JetStream stream to the workers, in order per key"),
    Setting::new("message-key", Stream, Sidecar)
        .help(
            "SOURCE",
            "The key of a message: subject, token:N[,N...], header:NAME or json:PATH; repeat it for fallbacks",
        )
        .kind(List)
        .described_default("subject"),
    Setting::new("filter", Stream, Sidecar)
        .help("SUBJECTS", "Consume only these subjects, such as orders.*.paid,refunds.>")
        .kind(List)
        .described_default("all"),
    Setting::new("start-at", Stream, Sidecar)
        .help("POSITION", "Where a new ring starts: oldest, new, a sequence or an RFC 3339 time")
        .described_default("oldest"),
    Setting::new("concurrency", Stream, Sidecar)
        .help("COUNT", "Maximum number of messages, or batches, that the worker handles at once")
        .kind(Number)
        .default("64"),
    Setting::new("max-attempts", Stream, Sidecar)
        .help("COUNT", "Failed attempts after which a message is dead-lettered or blocks its key")
        .kind(Number)
        .default("5"),
    Setting::new("retry-delay", Stream, Sidecar)
        .help("DURATION", "Delay before the first retry of a message; it doubles, up to 10s")
        .default("100ms"),
    Setting::new("message-timeout", Stream, Sidecar)
        .help("DURATION", "Time limit for one attempt to handle a message")
        .default("30s"),
    Setting::new("dead-letter", Stream, Sidecar)
        .help("SUBJECT", "Move a message that keeps failing to this subject of another stream")
        .described_default("it blocks its key"),
    Setting::new("lag-alert", Stream, Sidecar)
        .help("COUNT", "Raise an alert when a partition is more than this many messages behind")
        .kind(Number)
        .default("10000"),
];
