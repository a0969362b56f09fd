//! The ring's own operations on a stateful ring, and how an owner treats each. Their names are part of the wire format.

/// What an operation may change, and whether it needs its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum KeyAccess {
    /// Waits for the key's earlier requests, and may change data.
    Write,
    /// Waits for them too, and changes nothing.
    Read,
    /// May change data, but runs no turn, and so does not wait.
    UnqueuedWrite,
    /// An operator must be able to inspect a key whose handler hangs.
    UnqueuedRead,
    /// An unqueued read whose response can take long.
    LongPoll,
}

/// When the caller gets an operation's outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum OutcomeWait {
    /// At once, because nobody sees it, or because the operation does its own waiting.
    None,
    /// Once it is committed, like that of a call.
    Commit,
    /// Once it is also synced, if the disks work. An import that continued after a power failure would otherwise lack
    /// some records.
    Sync,
}

macro_rules! operations {
    ($($(#[doc = $doc:literal])+ $variant:ident = $name:literal, $access:ident, $wait:ident;)+) => {
        /// Only nodes and the library can request these. A worker's operations never start with `$`.
        #[derive(Clone, Copy, PartialEq, Eq)]
        pub(crate) enum InternalOperation {
            $($(#[doc = $doc])+ $variant,)+
        }

        impl InternalOperation {
            pub(in crate::state) fn named(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$variant),)+
                    _ => None,
                }
            }

            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }

            pub(in crate::state) fn access(self) -> KeyAccess {
                match self {
                    $(Self::$variant => KeyAccess::$access,)+
                }
            }

            pub(in crate::state) fn outcome_wait(self) -> OutcomeWait {
                match self {
                    $(Self::$variant => OutcomeWait::$wait,)+
                }
            }
        }
    };
}

operations! {
    /// Fires the key's earliest timer if it is due, and otherwise does nothing.
    Timer = "$timer", Write, Commit;
    /// Runs the turn of the key's oldest received send, if it has one.
    Send = "$send", Write, None;
    /// Runs the turn of the key's first finished job, if it has one.
    JobResult = "$result", Write, None;
    /// Takes the `MessageTicket` of stream messages that the owner's consumer has offered, and runs their turn. The
    /// consumer waits for the log and the replicas once, for the position that follows.
    Message = "$message", Write, None;
    /// Takes a `SendBatch` for the partition of the call's key, extended by whether its sender holds up the turns that
    /// send to a full key. Returns a `DeliveryOutcome`.
    Deliver = "$deliver", UnqueuedWrite, None;

    /// Takes a `WatchedRead`, and returns a `WatchedOutcome`.
    Read = "$read", Read, Commit;
    /// Takes a `KeyDigest`. Returns nothing, once the key may have another digest, or after `WAIT_TIME`.
    Wait = "$wait", LongPoll, None;

    /// Returns an `Option<KeyState>`, extended by the JSON of the rest of a `KeyReport`.
    Get = "$get", UnqueuedRead, Commit;
    /// Takes a `ListRequest` for the partition of the call's key, and returns a `KeyPage`.
    List = "$list", UnqueuedRead, Commit;
    /// Like `List`, for the keys with a failing timer, send, job or message.
    Failing = "$failing", UnqueuedRead, Commit;
    /// Takes an `UndeliveredRequest` for the partition of the call's key, and returns an `UndeliveredRange`.
    Undelivered = "$undelivered", UnqueuedRead, Commit;

    /// Takes the new state as JSON text.
    Set = "$set", Write, Commit;
    /// Takes whether to discard unpublished messages too, and returns whether there was anything to delete.
    Delete = "$delete", Write, Commit;
    /// Returns whether the key had a message that could not be published, or a failing send or job result. The
    /// extension describes that send or result.
    Skip = "$skip", Write, Commit;
    /// Discards the sends that the key has received, and returns their number.
    Discard = "$discard", Write, Commit;
    /// Takes the name of a job, and ends it with an error. Returns false unless it was waiting or running.
    CancelJob = "$cancel-job", Write, Commit;
    /// Takes the name of a job, and ends its delay. Returns false unless it was waiting.
    RetryJob = "$retry-job", Write, Commit;

    /// Takes a prefix. Returns the `StateCensus` of the key's partition, extended by its `details` and by
    /// `takes_jobs`.
    Census = "$census", Read, Commit;
    /// Takes a `HoldRequest`, and returns the partition's `SendMarks`.
    Hold = "$hold", Read, Commit;
    /// Takes an `ExportRequest`, extended by whether the caller knows of sends and named timers, and whether it
    /// knows of jobs. Returns an `ExportResponse`, extended by `PageDetails`.
    Export = "$export", Read, Commit;
    /// Takes an `ImportStart`, extended by `ImportDetails`. The empty response is extended by whether the partition has
    /// that origin now.
    BeginImport = "$import-positions", Write, Sync;
    /// Takes an `ImportRequest`, extended by `RecordDetails`. Returns false if the key keeps what it has,
    /// extended by whether that differs from the record.
    Import = "$import", Write, Sync;
    /// Takes an `ImportId`, once all records of that import are stored.
    FinishImport = "$finish-import", Write, Sync;
}
