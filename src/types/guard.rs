//! The safety rules of the protocol, as switches that let tests prove each rule necessary.
//!
//! The code calls [`holds`] where it enforces a rule. In a normal build the call is the constant `true`. With the
//! feature `guard-switches`, which only the crate's own tests enable, a thread can disable rules for itself
//! (`without`), and the simulation must then detect a violation. `tests/sim/guards.md` lists the results.

// Only the switches list the guards, and some guards belong to an optional feature.
#![cfg_attr(not(feature = "guard-switches"), allow(dead_code, unreachable_pub))]

macro_rules! guards {
    ($($(#[doc = $doc:literal])+ $name:ident = $text:literal,)+) => {
        /// A protocol rule that a guarantee depends on.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Guard {
            $($(#[doc = $doc])+ $name,)+
        }

        impl Guard {
            /// All guards.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// The doc comment on one line, from which `tests/sim/guards.md` is generated.
            #[cfg(feature = "guard-switches")]
            pub const fn comment(self) -> &'static str {
                match self {
                    $(Self::$name => concat!($($doc),+),)+
                }
            }

            /// The name used in the documentation and in tests.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)+
                }
            }
        }
    };
}

guards! {
    /// A request executes only while its grant is valid (`rpc::server`).
    ///
    /// Without it: an owner with an expired lease executes alongside its successor.
    GateBefore = "gate-before",
    /// A response is sent only while the grant is still valid (`rpc::server`).
    ///
    /// Without it: a replaced owner reports success.
    GateAfter = "gate-after",
    /// A node stops acting 3/4 of a lease after sending its last acknowledged heartbeat (`ring::lease`).
    ///
    /// Without it: a paused or isolated node keeps serving after a takeover.
    SelfFence = "self-fence",
    /// A node claims only with half a lease remaining (`ring::machine`).
    ///
    /// Without it: a suspended node wins a claim that it cannot serve.
    HalfLeaseToClaim = "half-lease-to-claim",
    /// A claim is written at the last revision seen (the in-memory store).
    ///
    /// Without it: a claim based on a stale view overwrites a newer one.
    ClaimRevision = "claim-revision",
    /// Renewals and evictions are written at the last revision seen (the in-memory store).
    ///
    /// Without it: a heartbeat undoes an eviction, or a renewed lease is evicted.
    LeaseRevision = "lease-revision",
    /// A plan is written at the previous plan's revision (the in-memory store).
    ///
    /// Without it: an old coordinator overwrites its successor's plan.
    PlanRevision = "plan-revision",
    /// A request is parked until the receiver has seen the sender's epoch (`rpc::server`).
    ///
    /// Without it: a node with a stale view executes it or sends it back.
    EpochOfRequest = "epoch-of-request",
    /// A request is forwarded at most eight times (`rpc::server`).
    ///
    /// Without it: nodes that disagree forward it forever.
    HopLimit = "hop-limit",
    /// A node decides nothing until it has applied the whole initial snapshot (`ring::machine`).
    ///
    /// Without it: the node treats unseen claims as absent.
    SnapshotAsUnit = "snapshot-as-unit",
    /// An observer waits a full lease after *receiving* the last renewal (`ring::lease`).
    ///
    /// Without it: a node is evicted while it may still act.
    FullLeaseSilence = "full-lease-silence",
    /// An observer restarts its timers after a heartbeat gap of over 1/3 lease (`ring::machine::lifecycle::own_lease`).
    ///
    /// Without it: an observer that missed renewals evicts healthy nodes.
    ObserverGap = "observer-gap",
    /// An observer restarts its timers after reconnecting (`ring::machine::lifecycle::own_lease`).
    ///
    /// Without it: renewals missed while disconnected count as silence.
    ObserverReconnect = "observer-reconnect",
    /// An observer restarts its timers after a rejected eviction (`ring::machine::coordinator::failure_detector`).
    ///
    /// Without it: the observer retries at once with a stale view.
    ObserverConflict = "observer-conflict",
    /// An observer evicts only within 1/6 lease of its own last acknowledgement
    /// (`ring::machine::coordinator::failure_detector`).
    ///
    /// Without it: a NATS outage causes evictions.
    JudgeWhileHeard = "judge-while-heard",
    /// A claim that timed out is retried until its outcome is known (`ring::machine::partition`).
    ///
    /// Without it: the node drops the transferred state, and then its claim is applied.
    UnsettledClaim = "unsettled-claim",
    /// When an aborting claim is rejected, the watch decides who won (`ring::machine::state::partition`).
    ///
    /// Without it: a spurious rejection during a leader change makes the owner drop its state.
    ConflictOfAbandoned = "conflict-of-abandoned",
    /// A node subscribes to a partition's subject before claiming it (`node::driver::executor`).
    ///
    /// Without it: plain clients find no subscriber for an owned partition.
    SubscribeFirst = "subscribe-first",
    /// Requests parked during a handoff are forwarded to the new owner (`rpc::server`).
    ///
    /// Without it: requests that arrive during a handoff fail.
    ForwardAfterSwitch = "forward-after-switch",
    /// A closing subscription is read until no message can be in flight (`node::ingress::subscriptions`).
    ///
    /// Without it: requests in flight to an old owner or a leaving node are lost.
    LetGoWithoutLoss = "let-go-without-loss",
    /// A leaving node waits until its peers know the new owners (`node::driver::executor`).
    ///
    /// Without it: requests are forwarded to a node that has left.
    Farewell = "farewell",
    /// Heartbeats stop once the data connection has been down for half a lease (`ring::machine::lifecycle::own_lease`).
    ///
    /// Without it: an unreachable node keeps its partitions.
    BeatsNeedData = "beats-need-data",
    /// A held claim is taken over only if its owner is in `plan.gone` (`ring::machine::partition::takeover`).
    ///
    /// Without it: a partition is taken from a live owner.
    TakeoverByPlan = "takeover-by-plan",
    /// `plan.gone` lists incarnations, not node names (`ring::view`).
    ///
    /// Without it: a restarted node loses its new claims.
    GoneByIncarnation = "gone-by-incarnation",
    /// An unseen lease proves nothing about its holder (`ring::view`).
    ///
    /// Without it: a node counts as dead before the coordinator has seen its lease.
    AbsentLease = "absent-lease",
    /// The coordinator plans only after seeing all leases (`ring::machine::coordinator`).
    ///
    /// Without it: members whose leases are unseen lose their partitions.
    AllLeasesSeen = "all-leases-seen",
    /// After handing out its state, an owner resumes only by claiming a new epoch
    /// (`ring::machine::partition::handoff`).
    ///
    /// Without it: the owner and the target both serve, and writes are lost.
    AbandonByClaim = "abandon-by-claim",
    /// An offer revokes the grant for its epoch (`ring::machine::partition::handoff`).
    ///
    /// Without it: the service's background work continues alongside the new owner.
    RevokeAtOffer = "revoke-at-offer",
    /// Running requests finish before `on_release` and the state transfer (`ring::machine::partition::handoff`).
    ///
    /// Without it: a write made after the snapshot is acknowledged and lost.
    FinishRunning = "finish-running",
    /// A new owner removes the old owner from its claim before serving (`ring::machine::partition::start`).
    ///
    /// Without it: the old owner resumes with state that lacks the new owner's writes.
    NeverServed = "never-served",
    /// A node renews only the lease of its own incarnation (`ring::machine::lifecycle::own_lease`).
    ///
    /// Without it: two processes with one name renew the same lease.
    OwnIncarnation = "own-incarnation",
    /// A name with a live lease is taken only after a full lease without renewal
    /// (`ring::machine::lifecycle::own_lease`).
    ///
    /// Without it: a second process displaces the running node.
    NameObserved = "name-observed",
    /// A starting process exits if it sees its name's lease being renewed (`ring::machine::lifecycle::own_lease`).
    ///
    /// Without it: the process waits forever without an error.
    LiveNameRefused = "live-name-refused",
    /// Each incarnation of a name has a higher start number (`ring::machine::lifecycle::own_lease`).
    ///
    /// Without it: incarnations cannot be ordered by age.
    StartGrows = "start-grows",
    /// After metadata loss, the ring starts a new generation (`node::membership::meta`).
    ///
    /// Without it: epochs and fencing tokens repeat.
    NextGeneration = "next-generation",
    /// After metadata loss, nodes wait a full lease before acquiring one (`ring::machine::lifecycle`).
    ///
    /// Without it: a node claims a partition that its old owner still serves.
    HoldOff = "hold-off",
    /// Service calls for one partition run serially, in request order (`node::handoff::hooks`).
    ///
    /// Without it: a discard runs after the restore that should follow it.
    HookOrder = "hook-order",
    /// A node discards the state of a partition that it has lost (`node::driver::executor`).
    ///
    /// Without it: stale state reappears when the partition returns.
    DiscardAfterLoss = "discard-after-loss",
    /// The number of parked requests per partition is limited (`rpc::server`).
    ///
    /// Without it: memory grows for as long as the partition is parked.
    ParkedBound = "parked-bound",
    /// A request is retried or reported as failed only if it certainly did not execute (`rpc::router`).
    ///
    /// Without it: a request executes twice.
    RetryOnlyUnexecuted = "retry-only-unexecuted",
    /// The duration of a transfer is subtracted from TTLs (`node::handoff::hooks`).
    ///
    /// Without it: each handoff extends the life of entries.
    TransferAge = "transfer-age",
    /// Owner hooks are called only while the gate is open (`ring::machine`).
    ///
    /// Without it: a node that was replaced unawares starts its service.
    NoHookWhileSuspended = "no-hook-while-suspended",
    /// A node closes its gate before giving up its lease (`ring::machine::lifecycle::shutdown`).
    ///
    /// Without it: others take over from a node that still executes.
    GateShutBeforeLeft = "gate-shut-before-left",
    /// A handoff that takes too long is aborted (`ring::machine::partition::handoff`).
    ///
    /// Without it: a lost message leaves a partition parked forever.
    MoveDeadline = "move-deadline",
    /// A node gives up its lease if a hook exceeds its time limit (`ring::machine::partition::hooks`).
    ///
    /// Without it: the partition stays parked while the hook hangs.
    HookLimit = "hook-limit",
    /// A follower accepts only writes that continue from its log position (`replica::follower`).
    ///
    /// Without it: a replica skips writes but acknowledges them.
    ReplicaPrev = "replica-prev",
    /// A follower rejects older epochs as soon as it has promised a new one (`replica::follower`).
    ///
    /// Without it: a survivor follows the old owner after reporting its position.
    ReplicaPromise = "replica-promise",
    /// A follower rejects messages from an earlier epoch (`replica::follower`).
    ///
    /// Without it: an old owner's full sync clears an in-sync replica.
    ReplicaEpoch = "replica-epoch",
    /// A follower rejects messages that arrive after later ones (`replica::follower`).
    ///
    /// Without it: the start of an abandoned full sync clears an in-sync replica.
    ReplicaLate = "replica-late",
    /// A full sync is complete only with all writes made while it ran (`replica::follower`).
    ///
    /// Without it: after a takeover, a replica has writes that no owner has.
    ReplicaWhole = "replica-whole",
    /// The old and new sets both acknowledge writes during a set change (`replica::peer`).
    ///
    /// Without it: a recorded member lacks committed writes.
    BothSets = "both-sets",
    /// Commits wait for a learner once it is reported as caught up (`replica::peer`).
    ///
    /// Without it: writes commit without the learner just before it is added.
    CaughtUpCounts = "caught-up-counts",
    /// A full sync first clears the replica (`replica::follower`).
    ///
    /// Without it: deleted entries reappear.
    ClearBeforeCopy = "clear-before-copy",
    /// A write older than the stored entry is skipped (the service).
    ///
    /// Without it: a write already included in the snapshot is applied twice.
    NewestWins = "newest-wins",
    /// Only a member of the recorded in-sync set takes over (`ring::machine::partition::takeover`).
    ///
    /// Without it: the partition restarts without acknowledged writes.
    TakeoverByMember = "takeover-by-member",
    /// The in-sync set lists incarnations, not node names (`ring::machine::partition::takeover`).
    ///
    /// Without it: a restarted, empty node takes over as if it had the data.
    MemberByIncarnation = "member-by-incarnation",
    /// Both sets start acknowledging before a set change is sent (`ring::machine::partition::replica_set`).
    ///
    /// Without it: a new member lacks writes acknowledged during the change.
    PendingBeforeChange = "pending-before-change",
    /// A set change is sent only once new members have all earlier writes (`ring::machine::partition::replica_set`).
    ///
    /// Without it: a new member lacks the last writes before the change.
    JoinedBeforeChange = "joined-before-change",
    /// A set change that timed out is retried until its outcome is known (`ring::machine::partition::replica_set`).
    ///
    /// Without it: the recorded set includes nodes that no longer receive writes.
    UnsettledSet = "unsettled-set",
    /// A learner joins the set only after catching up (`ring::machine::partition::replica_set`).
    ///
    /// Without it: writes wait for a full sync, which repeatedly times out.
    CaughtUpFirst = "caught-up-first",
    /// Only progress reported since a follower was last added counts (`ring::machine::partition::followers`).
    ///
    /// Without it: a follower is credited with data that it may have dropped.
    CaughtUpSince = "caught-up-since",
    /// A suspended owner requests confirmation after executing (`rpc::server`).
    ///
    /// Without it: a successor starts in between, and the read is stale.
    ConfirmAfterExecution = "confirm-after-execution",
    /// A suspended owner needs confirmation from all recorded and pending members (`replica::confirm`).
    ///
    /// Without it: the member that took over is not asked.
    ConfirmByAll = "confirm-by-all",
    /// A suspended owner serves for at most ten leases (`service::grant`).
    ///
    /// Without it: an isolated set serves alongside its empty replacement.
    SuspendLimit = "suspend-limit",
    /// A lost replicated partition restarts empty only after 11 leases (`ring::machine::partition::takeover`).
    ///
    /// Without it: the empty partition starts while an isolated set still serves.
    WaitBeforeEmptyStart = "wait-before-empty-start",
    /// After metadata loss, planning waits for all previous members or 12 leases
    /// (`ring::machine::generation::fencing`).
    ///
    /// Without it: an isolated set serves alongside the new owners.
    FormerSetsEnd = "former-sets-end",
    /// An ended lease is retained while the plan or a claim names it (`ring::machine::coordinator::gc`).
    ///
    /// Without it: nothing proves that the owner is dead, so no takeover happens.
    KeepWhileNamed = "keep-while-named",
    /// After metadata loss, nodes restore the claims they remember (`ring::machine::generation::restore`).
    ///
    /// Without it: every partition restarts empty although its replicas exist.
    PutBack = "put-back",
    /// Invalidations are replicated (`cache::engine::replica`).
    ///
    /// Without it: invalidated entries reappear after a takeover.
    InvalidateCopies = "invalidate-copies",
    /// Near-cache staleness counts from when the poll for changes was *sent* (`cache::client::near::entries`).
    ///
    /// Without it: a delayed response makes stale values look fresh.
    NearSent = "near-sent",
    /// A value is not cached if its partition changed during the read (`cache::client::near::entries`).
    ///
    /// Without it: a stale value is cached after its invalidation.
    NearReading = "near-reading",
    /// A near cache drops a partition's entries when the epoch changes (`cache::client::near::entries`).
    ///
    /// Without it: values lost with the old owner are served indefinitely.
    NearEpoch = "near-epoch",
    /// Silence never takes the in-sync set below a majority (`ring::machine`, `node::replication`).
    ///
    /// Without it: a slow owner removes its healthy followers, and its own failure empties the partition.
    MajorityStays = "majority-stays",
    /// A suspended node whose heartbeats keep arriving too late pauses them (`ring::machine`).
    ///
    /// Without it: a node on a slow link keeps partitions that it cannot serve.
    SlowNodeYields = "slow-node-yields",
    /// The time that a write spends on its way to a node counts towards its deadline (`rpc::wire`, `node::ingress`).
    ///
    /// Without it: a write whose caller has given up arrives late, and replaces a newer value.
    WriteDeadline = "write-deadline",
    /// The outcome of a turn is shown only once all in-sync replicas have its change (`state::service`).
    ///
    /// Without it: an acknowledged call is lost with its owner.
    ReplyAfterCommit = "reply-after-commit",
    /// A repeated request ID gets the recorded outcome (`state::turns::executor`).
    ///
    /// Without it: a retried call takes effect twice.
    ReplayReplies = "replay-replies",
    /// A turn's messages are published only once it has committed (`state::messages::publisher`).
    ///
    /// Without it: a stream has a message of a turn that was lost.
    PublishAfterCommit = "publish-after-commit",
    /// A timer's time is checked again when its turn starts (`state::turns::executor`).
    ///
    /// Without it: a timer that replaced a due one fires early.
    TimerRecheck = "timer-recheck",
    /// A node declines a handoff if it has no room for the partition beside those that it owns (`cache::service`).
    ///
    /// Without it: a small node evicts entries that their owner had room for.
    ShareFitsFirst = "share-fits-first",
    /// A replica that has evicted gains the partition only after a refill (`cache::service`).
    ///
    /// Without it: a planned move loses the entries that the target's replica lacks.
    EvictedGainsNothing = "evicted-gains-nothing",
    /// Copying or repairing a replica evicts no entry that the node owns (`cache::storage::budget`).
    ///
    /// Without it: the replicas that a drain adds evict owned entries.
    SyncSparesOwned = "sync-spares-owned",
    /// A takeover prefers a member whose replica is complete (`ring::machine`).
    ///
    /// Without it: a crash or a restart of the ring loses entries that another replica has.
    CompleteTakesOver = "complete-takes-over",
    /// A new relay continues from its position, and fetches the few earlier messages by sequence (`consumer::relay`).
    ///
    /// Without it: all keys wait while the relay reads the stream again from the oldest blocked message.
    FetchExceptions = "fetch-exceptions",
    /// A message is finished as a dead letter only once a stream holds that letter (`consumer::letters`).
    ///
    /// Without it: a stream acknowledges a letter and discards it, or discards an earlier one.
    LetterHeld = "letter-held",
    /// A restored ring gives the turns that it repeats their former IDs (`state::turns::executor`).
    ///
    /// Without it: the messages of those turns are stored, and take effect, twice.
    PortableIds = "portable-ids",
    /// A partition delivers its sends to another in order (`state::sends::courier`).
    ///
    /// Without it: the target's mark passes a send that it never received.
    SendsInOrder = "sends-in-order",
    /// A send is delivered only once its turn is replicated and synced (`state::sends::courier`).
    ///
    /// Without it: a send takes effect although its turn was lost.
    SendAfterSync = "send-after-sync",
    /// A partition accepts only the sends above its mark for their source (`state::sends::delivery`).
    ///
    /// Without it: a repeated delivery takes effect twice.
    SendMarks = "send-marks",
    /// A delivery or its repeat is acknowledged only once it is replicated and synced (`state::sends::delivery`).
    ///
    /// Without it: the source deletes a send that the target then loses.
    AckAfterSync = "ack-after-sync",
    /// A turn that sends to a full key is held up (`state::data::send_limits`).
    ///
    /// Without it: the sends to one failing key take the room of all others.
    FullKeyHoldsUp = "full-key-holds-up",
    /// A send's turn may send to a full key if its own key has at least as much waiting (`state::data::send_limits`).
    ///
    /// Without it: two full keys that refund each other wait for each other.
    RoomForReplies = "room-for-replies",
    /// The turns of sends may add sends beyond the account, from its reserve (`state::data::send_limits`).
    ///
    /// Without it: keys that fan out to each other wait for room that only their turns can make.
    FullInboxRuns = "full-inbox-runs",
    /// Any key may have a short backlog, even if the account is used up (`state::data::send_limits`).
    ///
    /// Without it: sends that multiply in one loop stop all others.
    ShortBacklogsMove = "short-backlogs-move",
    /// A stateful node whose write-ahead log fails leaves the in-sync sets that can spare it
    /// (`ring::machine::partition::replica_set`).
    ///
    /// Without it: one full disk stops all sends.
    FailingLogLeaves = "failing-log-leaves",
    /// A partition that an export holds accepts no sends (`state::sends::delivery`).
    ///
    /// Without it: a busy ring cannot be exported.
    ExportHolds = "export-holds",
    /// An export confirms that no partition accepted a send while they were being frozen (`state::backup::cut`).
    ///
    /// Without it: a lost hold makes the file lose or repeat a send.
    ExportConfirms = "export-confirms",
    /// An importing partition passes, accepts and runs no sends, and fires no timers (`state::data::partition`).
    ///
    /// Without it: a send creates a key before its state is imported.
    ImportPauses = "import-pauses",
    /// A partition ignores a file with sends once it has imported that file (`state::backup::import`).
    ///
    /// Without it: a repeated import repeats the sends.
    ImportOnce = "import-once",
    /// A job starts only once its turn would survive a power failure (`state::jobs::attempt`).
    ///
    /// Without it: a job runs although its turn is lost.
    JobAfterSync = "job-after-sync",
    /// Only the attempt that a job's row still has as running can store an outcome (`state::jobs::attempt`).
    ///
    /// Without it: a job gets the result of the job that it has replaced.
    OutcomeOfCurrentAttempt = "outcome-of-current-attempt",
    /// The turn of a job's result removes the job in the same change (`state::data::change`).
    ///
    /// Without it: a result arrives more than once.
    ResultEndsJob = "result-ends-job",
    /// Cancelling a job also removes it if it has finished (`state::data::change`).
    ///
    /// Without it: a result arrives after its job was cancelled.
    CancelDropsResult = "cancel-drops-result",
    /// A planned handoff waits for the partition's running jobs (`ring::machine::partition::grace`).
    ///
    /// Without it: a deploy repeats short jobs.
    JobGrace = "job-grace",
    /// An attempt waits until its crash note would survive a power failure (`state::jobs::crash_notes`).
    ///
    /// Without it: a job kills one node after another.
    CrashNoteFirst = "crash-note-first",
    /// A watcher's cursor changes only once it has taken the reply (`state::watch::watchers`).
    ///
    /// Without it: a slow watcher misses entries.
    CursorAfterTake = "cursor-after-take",
    /// The reply of a watched read waits until the state that it has seen is committed (`state::service`).
    ///
    /// Without it: a watcher sees a change that is lost with its owner.
    WatchAfterCommit = "watch-after-commit",
    /// A watcher gets only the replies of reads that began after it joined (`state::watch::watchers`).
    ///
    /// Without it: a client that reconnects sees an older reply than before.
    WatchStartsFresh = "watch-starts-fresh",
    /// A new owner or connection ends the wait for a change (`state::watch::routes`).
    ///
    /// Without it: a watcher waits for a node that has crashed.
    WatchFollowsOwner = "watch-follows-owner",
    /// A failed batch finishes none of its messages (`consumer::batch::batcher`).
    ///
    /// Without it: the messages of a transaction that was rolled back are lost.
    FailedBatchRepeats = "failed-batch-repeats",
    /// A failed batch counts against no message, and each is then sent alone (`consumer::delivery`).
    ///
    /// Without it: healthy messages become dead letters with a poisonous one.
    FailedBatchSplits = "failed-batch-splits",
    /// A failed turn of several messages counts against none, and each then gets its own turn (`consumer::delivery`).
    ///
    /// Without it: healthy messages become dead letters before a poisonous one.
    FailedTurnSplits = "failed-turn-splits",
    /// A member that leaves an in-sync set which is then too small remains eligible
    /// (`ring::machine::partition::eligibility`).
    ///
    /// Without it: the partition depends on the disk of its last member.
    LeaverStaysEligible = "leaver-stays-eligible",
    /// A takeover needs the answer of a confirmed replica, or those of two listed nodes
    /// (`ring::machine::partition::listed`).
    ///
    /// Without it: old files replace the complete ones of a node that returns later.
    SecondAnswer = "second-answer",
    /// An unconfirmed replica that is behind leaves the in-sync set in a takeover (`node::replication::takeover`).
    ///
    /// Without it: old files count as confirmed at the next takeover.
    UnconfirmedLeaves = "unconfirmed-leaves",
    /// A node joins an in-sync set only once its replica is on disk (`node::replication::disk_sync`).
    ///
    /// Without it: a new member that crashes returns without data, like a second bad disk.
    SavedBeforeJoining = "saved-before-joining",
    /// While the in-sync set is too small, a node saves its replica before a full sync erases it
    /// (`node::replication::full_sync`).
    ///
    /// Without it: during the sync, the owner's disk has the only replica.
    FallbackBeforeSync = "fallback-before-sync",
    /// A replica from before a reboot gives way to one whose machine has kept running (`node::persistence::rebooted`).
    ///
    /// Without it: a wrong clock fires timers early, and lets retried calls take effect twice.
    RebootedGivesWay = "rebooted-gives-way",
    /// A stateful ring requires a quorum once it has the replicas for one (`ring::machine::coordinator::safe_defaults`).
    ///
    /// Without it: the last node acknowledges turns alone, and they are lost with its disk.
    QuorumByDefault = "quorum-by-default",
    /// A node asks the others for the clock of its last boot, and dates its files by that
    /// (`node::persistence::boot_clocks`).
    ///
    /// Without it: each reboot erases intact replicas for a full sync.
    PeersKeepClocks = "peers-keep-clocks",
    /// A node creates no stateful ring while its directory has that ring's files under another name
    /// (`node::membership::meta`).
    ///
    /// Without it: a renamed node serves an empty ring beside its own files.
    NoRingBesideFiles = "no-ring-beside-files",
    /// The files of an earlier stateful ring replace a new ring that has changed nothing
    /// (`node::membership::rivalry`).
    ///
    /// Without it: an empty node that starts first displaces all saved state.
    UnusedRingGivesWay = "unused-ring-gives-way",
    /// A new stateful ring that has changed something stops when the earlier one returns
    /// (`node::membership::rivalry`).
    ///
    /// Without it: the new ring's acknowledged calls vanish.
    UsedRingStops = "used-ring-stops",
}

/// Whether the rule is enforced: always true in a normal build.
#[cfg(not(feature = "guard-switches"))]
#[inline(always)]
pub const fn holds(_: Guard) -> bool {
    true
}

#[cfg(feature = "guard-switches")]
mod switches {
    use std::cell::Cell;
    use std::marker::PhantomData;

    use super::Guard;

    thread_local! {
        /// The guards disabled on this thread, one bit each.
        static DISABLED: Cell<u128> = const { Cell::new(0) };
    }

    /// Whether the rule is enforced on this thread.
    pub(crate) fn holds(guard: Guard) -> bool {
        DISABLED.get() & bit(guard) == 0
    }

    /// Whether every rule is enforced on this thread. The state machines validate their invariants only then, because a
    /// test that disables a rule expects its own checker to report the damage.
    pub(crate) fn all_hold() -> bool {
        DISABLED.get() == 0
    }

    fn bit(guard: Guard) -> u128 {
        1 << guard as u32
    }

    /// Keeps rules disabled on this thread until it is dropped.
    #[must_use = "the rules hold again once it is dropped"]
    #[derive(Debug)]
    pub struct Without {
        previously_disabled: u128,
        /// Prevents the value from moving to another thread.
        _thread: PhantomData<*const ()>,
    }

    /// Disables rules on this thread.
    pub fn without(guards: &[Guard]) -> Without {
        let previously_disabled = DISABLED.get();
        DISABLED.set(guards.iter().fold(previously_disabled, |disabled, guard| disabled | bit(*guard)));
        Without { previously_disabled, _thread: PhantomData }
    }

    impl Drop for Without {
        fn drop(&mut self) {
            DISABLED.set(self.previously_disabled);
        }
    }
}

#[cfg(feature = "guard-switches")]
pub use switches::without;
#[cfg(feature = "guard-switches")]
pub(crate) use switches::{all_hold, holds};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guard_is_disabled_only_on_its_thread_and_until_dropped() {
        let first = Guard::ALL[0];
        let last = Guard::ALL[Guard::ALL.len() - 1];
        let disabled = without(&[first]);

        {
            let _both = without(&[last]);
            assert!(!holds(first) && !holds(last));
        }

        assert!(!holds(first) && holds(last));
        assert!(std::thread::spawn(move || holds(first)).join().is_ok_and(|is_enforced| is_enforced));

        drop(disabled);
        assert!(Guard::ALL.iter().all(|guard| holds(*guard)));
    }

    #[test]
    fn every_guard_has_a_bit_and_a_unique_name() {
        assert!(Guard::ALL.len() <= 128, "the switches are the bits of one number");
        let names: std::collections::BTreeSet<_> = Guard::ALL.iter().map(|guard| guard.name()).collect();
        assert_eq!(names.len(), Guard::ALL.len());
    }
}
