//! The table of cache commands, shared by all front ends.
//!
//! A front end (HTTP, JSON or keyed subjects over NATS, the command line, the library) decodes a request into
//! [`CommandInput`], uses the command's [`Spec`] to build a [`Command`], and encodes the response.

use std::time::Duration;

use super::command::Command;
use crate::cache::model::condition::Condition;
use crate::cache::model::limits::{DEFAULT_PERMIT_TTL, bad_request};
use crate::service::ServiceError;
use crate::types::{Decimal, GET_AND_TOUCH};

/// The arguments of a request, independent of its wire format.
#[derive(Debug, Clone, Default)]
pub(crate) struct CommandInput<'a> {
    pub(crate) value: Option<&'a [u8]>,
    /// The stored form: the media type (empty for JSON), followed by any tags.
    pub(crate) content_type: &'a [u8],
    /// The amount of an `incr`.
    pub(crate) by: Option<Decimal>,
    pub(crate) ttl: Option<Duration>,
    /// A TTL that applies only if the entry is created.
    pub(crate) new_ttl: Option<Duration>,
    /// How long before its expiry an entry is reloaded.
    pub(crate) refresh: Option<Duration>,
    pub(crate) condition: Condition,
}

impl<'a> CommandInput<'a> {
    fn value(&self) -> &'a [u8] {
        self.value.unwrap_or_default()
    }

    fn ttl_ms(&self) -> Option<u64> {
        self.ttl.map(milliseconds)
    }
}

/// Rounds up, so that a positive TTL never becomes zero.
fn milliseconds(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// The argument that a command takes besides its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Takes {
    Nothing,
    Value,
    /// A number, 1 by default.
    Number,
}

/// Whether a command takes a time to live.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TakesTtl {
    No,
    Yes,
    /// The TTL is required.
    Required,
}

/// The definition of one command.
pub(crate) struct Spec {
    /// The name used in subjects, URL paths and the command line.
    pub(crate) name: &'static str,
    /// One-line summary.
    #[cfg_attr(not(feature = "http"), expect(dead_code, reason = "only help and OpenAPI show it"))]
    pub(crate) about: &'static str,
    pub(crate) takes: Takes,
    pub(crate) ttl: TakesTtl,
    /// Whether the command also takes a TTL for new entries only.
    pub(crate) new_ttl: bool,
    /// Whether the command takes a refresh-ahead time (`CommandInput::refresh`).
    pub(crate) refresh: bool,
    /// Whether the command takes a condition.
    pub(crate) condition: bool,
    /// Whether the condition must be a load permit.
    pub(crate) needs_permit: bool,
    /// Whether the command is read-only.
    pub(crate) is_read_only: bool,
    /// Whether the command is allowed in a batch. For example, a command that returns the entry it removes is not
    /// allowed, because that entry might not fit in the batch's response.
    #[cfg_attr(not(feature = "http"), expect(dead_code, reason = "only batches check it"))]
    pub(crate) is_batchable: bool,
    /// Further help text; may be empty.
    #[cfg_attr(not(feature = "http"), expect(dead_code, reason = "only help and OpenAPI show it"))]
    pub(crate) details: &'static str,
    /// Command-line examples: the arguments, then `#` and a comment.
    #[cfg_attr(not(feature = "cli"), expect(dead_code, reason = "only help shows them"))]
    pub(crate) examples: &'static [&'static str],
    build: for<'a> fn(CommandInput<'a>) -> Command<'a>,
}

// Templates from which the entries of `COMMANDS` take the fields that they do not set.
const READ_DEFAULTS: Spec = Spec {
    name: "",
    about: "",
    takes: Takes::Nothing,
    ttl: TakesTtl::No,
    new_ttl: false,
    refresh: false,
    condition: false,
    needs_permit: false,
    is_read_only: true,
    is_batchable: true,
    details: "",
    examples: &[],
    build: |_| Command::Get,
};
const WRITE_DEFAULTS: Spec = Spec { condition: true, is_read_only: false, ..READ_DEFAULTS };
const STORE_DEFAULTS: Spec = Spec { takes: Takes::Value, ttl: TakesTtl::Yes, ..WRITE_DEFAULTS };

/// Every key command.
pub(crate) static COMMANDS: [Spec; 17] = [
    Spec {
        name: "get",
        about: "Get the value of a key",
        details: "Prints text and JSON unchanged. Binary values are printed raw, without a trailing newline.",
        examples: &[
            "user:1",
            "logo > logo.png                   # a binary value",
            "user:1 --json | jq .version",
            "user:1 --consistency quorum       # never returns a write that a crash could undo",
            "user:1 || echo 'not found, or failed: see exit codes 10 to 14'",
        ],
        build: |_| Command::Get,
        ..READ_DEFAULTS
    },
    Spec {
        name: "set",
        about: "Store a value",
        details: "The value is stored as JSON if it is valid JSON, otherwise as text.",
        examples: &[
            "user:1 Alice",
            "user:2 '{\"name\":\"Bob\",\"age\":42}' --ttl 90s",
            "text '\"42\"'                       # the string 42, not the number",
            "config - --value-json < config.json # reject invalid JSON",
            "logo - --content-type image/png < logo.png # store the exact bytes",
            "order:7 paid --consistency strong # wait until every replica has the write",
            "job:7 done --if-version 4.17      # only if the version is still 4.17",
            "below -- -5                       # a value that starts with a dash",
        ],
        build: |input| Command::Set {
            value: input.value(),
            content_type: input.content_type,
            ttl_ms: input.ttl_ms(),
            condition: input.condition,
        },
        ..STORE_DEFAULTS
    },
    Spec {
        name: "delete",
        about: "Delete a key",
        examples: &[
            "user:1",
            "user:1 --json | jq .deleted    # false if the key did not exist",
            "user:1 --consistency quorum",
        ],
        build: |input| Command::Delete { condition: input.condition },
        ..WRITE_DEFAULTS
    },
    Spec {
        name: "evict",
        about: "Remove a key from the cache but not from the database",
        details: "The next read loads the key from the backing database again. Without a database, this is the same \
                  as `delete`.",
        examples: &["product:7                         # after the row changed in the database"],
        build: |input| Command::Evict { condition: input.condition },
        ..WRITE_DEFAULTS
    },
    Spec {
        name: "touch",
        about: "Set a key's TTL, counted from now",
        ttl: TakesTtl::Required,
        examples: &["session:7 --ttl 30m"],
        build: |input| Command::Touch { ttl_ms: input.ttl_ms().unwrap_or(0), condition: input.condition },
        ..WRITE_DEFAULTS
    },
    Spec {
        name: "persist",
        about: "Remove a key's TTL",
        examples: &["session:7"],
        build: |input| Command::Persist { condition: input.condition },
        ..WRITE_DEFAULTS
    },
    Spec {
        name: "inspect",
        about: "Show a key's owner, version, age, TTL and size",
        is_batchable: false,
        examples: &["user:1", "user:1 --json | jq .ttl"],
        build: |_| Command::Inspect,
        ..READ_DEFAULTS
    },
    Spec {
        name: "incr",
        about: "Atomically add to a number",
        takes: Takes::Number,
        ttl: TakesTtl::Yes,
        new_ttl: true,
        condition: false,
        details: "Adds the amount exactly once and returns the sum. A missing key counts as 0.",
        examples: &[
            "visits",
            "stock:42 -3                      # subtract 3",
            "balance:7 -12.50                 # decimal arithmetic is exact",
            "calls:7 --new-ttl 60s            # rate limit: a new counter expires after 60 s",
            "visits 10 --json | jq .version",
        ],
        build: |input| Command::Add {
            by: input.by.unwrap_or(Decimal::from(1)),
            ttl_ms: input.ttl_ms(),
            new_ttl_ms: input.new_ttl.map(milliseconds),
        },
        ..WRITE_DEFAULTS
    },
    Spec {
        name: "get-or-set",
        about: "Get a key's value, or store one if the key is missing",
        condition: false,
        details: "Among concurrent callers, only one stores its value, and all receive that value.",
        examples: &[
            "config '{\"level\":\"info\"}'",
            "lock:42 \"$HOSTNAME\" --ttl 30s",
            "user:1 Alice --json | jq .stored",
        ],
        build: |input| Command::GetOrSet {
            value: input.value(),
            content_type: input.content_type,
            ttl_ms: input.ttl_ms(),
        },
        ..STORE_DEFAULTS
    },
    Spec {
        name: "exists",
        about: "Check whether a key exists",
        examples: &["user:1", "user:1 > /dev/null && echo found"],
        build: |_| Command::Exists,
        ..READ_DEFAULTS
    },
    Spec {
        name: GET_AND_TOUCH,
        about: "Get a key's value and reset its TTL",
        ttl: TakesTtl::Required,
        condition: false,
        examples: &["session:7 --ttl 30m       # expires 30 minutes after the last read"],
        build: |input| Command::GetAndTouch { ttl_ms: input.ttl_ms().unwrap_or(0) },
        ..WRITE_DEFAULTS
    },
    Spec {
        name: "get-and-set",
        about: "Store a value and return the previous one",
        is_batchable: false,
        examples: &["leader node-2", "token \"$NEW\" --ttl 1h --json | jq .value"],
        build: |input| Command::GetAndSet {
            value: input.value(),
            content_type: input.content_type,
            ttl_ms: input.ttl_ms(),
            condition: input.condition,
        },
        ..STORE_DEFAULTS
    },
    Spec {
        name: "take",
        about: "Get a key's value and delete the key",
        details: "Among concurrent callers, only one receives the value. If the response is lost, the key may still \
                  have been deleted.",
        is_batchable: false,
        examples: &["code:7"],
        build: |input| Command::Take { condition: input.condition },
        ..WRITE_DEFAULTS
    },
    Spec {
        name: "append",
        about: "Append text to a string, or elements to an array",
        details: "Creates the key if it does not exist.",
        examples: &["log:7 ' and then'", "cart:7 '[\"apples\"]'  # append these elements to the array"],
        build: |input| Command::Append {
            value: input.value(),
            content_type: input.content_type,
            ttl_ms: input.ttl_ms(),
            condition: input.condition,
        },
        ..STORE_DEFAULTS
    },
    Spec {
        name: "merge",
        about: "Update fields of a JSON object (RFC 7396 merge patch)",
        examples: &["user:2 '{\"age\":43,\"nickname\":null}'  # null removes a field"],
        build: |input| Command::Merge {
            value: input.value(),
            content_type: input.content_type,
            ttl_ms: input.ttl_ms(),
            condition: input.condition,
        },
        ..STORE_DEFAULTS
    },
    Spec {
        name: "get-or-load",
        about: "Get a key's value, or a permit to load it",
        refresh: true,
        ttl: TakesTtl::Yes,
        condition: false,
        is_batchable: false,
        details: "If the key is missing, one caller receives a permit and the others wait. That caller loads the \
                  value and stores it with the permit as the expected version. The TTL sets how long the permit lasts \
                  (default 10s).",
        examples: &[
            "report:7    # on exit code 10, run `set report:7 VALUE --if-version PERMIT`",
            "report:7 --ttl 1m --json | jq -r .permit",
        ],
        build: |input| Command::GetOrLoad {
            lasts_ms: input.ttl_ms().unwrap_or(DEFAULT_PERMIT_TTL.as_millis() as u64),
            refresh_ms: input.refresh.map(milliseconds),
        },
        ..WRITE_DEFAULTS
    },
    Spec {
        name: "give-up",
        about: "Release a load permit so the next caller gets one",
        needs_permit: true,
        ttl: TakesTtl::Yes,
        is_batchable: false,
        details: "With a TTL, caches \"not found\" for that long: no permit is issued for the key until the TTL \
                  expires or the key is written or deleted.",
        examples: &[
            "report:7 --if-version 4.9223372036854775811",
            "report:8 --if-version 4.9223372036854775812 --ttl 30s # cache \"not found\"",
        ],
        build: |input| match input.ttl_ms() {
            Some(ttl_ms) => Command::Missing { condition: input.condition, ttl_ms },
            None => Command::GiveUp { condition: input.condition },
        },
        ..WRITE_DEFAULTS
    },
];

/// Looks up a command by name.
///
/// # Errors
/// `bad_request`, listing the valid names.
pub(crate) fn find(name: &str) -> Result<&'static Spec, ServiceError> {
    COMMANDS.iter().find(|spec| spec.name == name).ok_or_else(|| {
        let supported = names().join(", ");
        bad_request(format!("operation '{name}' is not supported; expected one of: {supported}"))
    })
}

/// Like [`find`], but ignores case. Only a name in a NATS subject has to match exactly.
#[cfg(feature = "http")]
#[inline]
pub(in crate::cache) fn find_in_any_case(name: &str) -> Result<&'static Spec, ServiceError> {
    match COMMANDS.iter().find(|spec| spec.name == name) {
        Some(spec) => Ok(spec),
        None => find(&name.to_ascii_lowercase()),
    }
}

/// The names of all commands.
pub(crate) fn names() -> Vec<&'static str> {
    COMMANDS.iter().map(|spec| spec.name).collect()
}

/// Whether the named key or partition command is read-only.
pub(in crate::cache) fn is_read_only(name: &str) -> bool {
    let partition_reads =
        ["list", "count", "changes", "hot", "digests", "summaries", "entries", "reads", "fetch", "backlog"];
    find(name).map_or(partition_reads.contains(&name), |spec| spec.is_read_only)
}

impl Spec {
    /// Builds the command from a request's arguments.
    ///
    /// # Errors
    /// `bad_request` if a required argument is missing, or the command cannot honour an argument that was given.
    #[inline(always)] // Most checks disappear for a request without options.
    pub(crate) fn command<'a>(&self, input: CommandInput<'a>) -> Result<Command<'a>, ServiceError> {
        let name = self.name;

        if self.takes == Takes::Value && input.value.is_none() {
            return Err(bad_request(format!("{name}: field \"value\" is missing; it can be any JSON value")));
        }

        if self.ttl == TakesTtl::Required && input.ttl.is_none() {
            return Err(bad_request(format!(
                "{name}: field \"ttl\" is missing or 0; specify a positive number of seconds, or use persist to \
                 remove the TTL"
            )));
        }

        if input.ttl.is_some() && input.new_ttl.is_some() {
            return Err(bad_request(format!(
                "{name}: specify either \"ttl\" (always applied) or \"new_ttl\" (new entries only), not both"
            )));
        }

        if !self.condition && !self.is_read_only && !input.condition.is_none() {
            return Err(bad_request(format!(
                "{name}: conditions are not supported; remove \"if_version\" and \"if_absent\""
            )));
        }

        if self.needs_permit && input.condition.if_none_match.is_some() {
            return Err(bad_request(format!("{name}: the only condition that applies is the permit")));
        }

        Ok((self.build)(input))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn every_spec_builds_its_command_and_declares_its_arguments() {
        let ttl = Some(Duration::from_millis(5));
        let condition = Condition::if_version("4.17".parse().unwrap());
        for spec in &COMMANDS {
            let condition = if spec.condition { condition.clone() } else { Condition::NONE };
            let input =
                CommandInput { value: Some(b"1"), ttl, condition: condition.clone(), ..CommandInput::default() };
            let command = spec.command(input).unwrap();
            assert_eq!((command.name(), command.is_read_only()), (spec.name, spec.is_read_only));
            assert_eq!(command.condition(), &condition, "{}", spec.name);
            assert_eq!(command.value().is_some(), spec.takes == Takes::Value, "{}", spec.name);
            assert_eq!(command.ttls_ms()[0].is_some(), spec.ttl != TakesTtl::No, "{}", spec.name);
            assert!(!spec.about.is_empty() && !spec.examples.is_empty(), "{}", spec.name);
        }

        assert!(find("fly").is_err_and(|error| error.message.contains("get-or-set")));
    }

    #[test]
    fn missing_or_unsupported_arguments_are_rejected() {
        let rejected = |name: &str, input: CommandInput<'_>| find(name).unwrap().command(input).unwrap_err().message;
        assert!(rejected("append", CommandInput::default()).contains("\"value\" is missing"));
        assert!(rejected("get-and-touch", CommandInput::default()).contains("\"ttl\" is missing"));

        let condition = Condition::if_absent();
        assert!(
            rejected("incr", CommandInput { condition, ..CommandInput::default() })
                .contains("conditions are not supported")
        );
    }
}
