//! Tests one partition's replica on one node, driven by owner requests and ring state machine actions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use uuid::Uuid;

use super::context::ReplicationContext;
use super::flow::link::MAX_HOLD;
use super::leader::{LeaderChangeLog, LeaderHandle, LeaderStep};
use super::log_budget::LogBudget;
use super::manager::{InitialState, ReplicaManager, ReplicaSlot};
use super::rate_limit::{SyncPermits, SyncRateLimiter};
use super::replicator::Replicator;
use super::takeover::recover;
use super::unassigned::DropDecision;
use super::wire::{
    ReplicationMessage, WireResponse, decode_message, disk_sync_request, encode_group_response, encode_request,
    encode_response, is_disk_sync_request,
};
use crate::cache::{CacheConfig, CacheService};
use crate::node::base::{NodeParts, Supervisor, replica_bounds};
use crate::node::events::EventSender;
use crate::node::persistence::Wal;
use crate::replica::{
    Follower, LeaderReport, ReplicatedChange, ReplicationRequest, ReplicationResponse, ScheduledSend, SendKind,
};
use crate::ring::io::Input;
use crate::ring::{CopySet, OpId, Timing};
use crate::rpc::mem::MemSwitch;
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Bus, Message, Subscription};
use crate::service::{BoxError, ChangeLog, Form, Gate, Grant, Request, Service, ServiceError, Validity};
use crate::types::{
    Clock, Epoch, FencingToken, Generation, Incarnation, ManualClock, NodeId, NodeName, PartitionCount, PartitionId,
    Process, RingName, Time, Version,
};

/// The smallest supported server payload limit.
const MAX_PAYLOAD_BYTES: usize = 65_536;
const PARTITION: PartitionId = PartitionId::new(0);

fn id(name: &str) -> NodeId {
    NodeId { node: NodeName::new(name).unwrap(), incarnation: Incarnation { start: 1, id: Uuid::from_u128(1) } }
}

fn version(epoch: u64, sequence: u64) -> Version {
    Version { epoch: Epoch::new(epoch), sequence }
}

/// A write of epoch 1.
fn change(sequence: u64, body_bytes: usize) -> ReplicatedChange {
    ReplicatedChange { version: version(1, sequence), made: Time::ZERO, body: vec![0; body_bytes].into() }
}

fn grant(epoch: u64) -> Grant {
    let token = FencingToken {
        ring: Uuid::from_u128(1),
        generation: Generation::new(1),
        epoch: Epoch::new(epoch),
        incarnation: id("me").incarnation,
    };

    Grant::new(PARTITION, token, Validity::new(Gate::closed(Arc::new(ManualClock::default()))))
}

/// An isolated node with no data.
fn node(service: Arc<dyn Service>) -> ReplicaManager {
    node_with_network(service).0
}

/// Like `node`, but also returns the network.
fn node_with_network(service: Arc<dyn Service>) -> (ReplicaManager, MemSwitch) {
    node_with(service, Arc::new(ManualClock::default()), mpsc::channel(8).0)
}

fn node_with(
    service: Arc<dyn Service>,
    clock: Arc<dyn Clock>,
    inputs: mpsc::Sender<Input>,
) -> (ReplicaManager, MemSwitch) {
    let network = MemSwitch::new(1);
    let events = EventSender::new("r".parse().unwrap(), NodeName::new("me").unwrap());
    let stop = tokio_util::sync::CancellationToken::new();
    let supervisor = Supervisor::new(Process::real(), stop, clock.clone(), inputs.clone(), events.clone());
    let lease = Duration::from_secs(3);
    let bounds = replica_bounds(&Timing::for_lease(lease), Duration::ZERO, MAX_PAYLOAD_BYTES, PartitionCount::DEFAULT);

    let context = ReplicationContext {
        ring: RingName::new("ring").unwrap(),
        bus: Arc::new(network.bus()),
        service: service.clone(),
        clock: clock.clone(),
        inputs,
        events,
        silent_after: bounds.silent_after,
        peers: Default::default(),
        backlog: Arc::default(),
        full_sync_permits: SyncPermits::new(1, lease, clock.clone()),
        rate_limiter: SyncRateLimiter::new(u64::MAX, clock.clone()),
        full_sync_bytes: AtomicU64::new(0),
        catch_up_bytes: AtomicU64::new(0),
        steps: Arc::default(),
        log_budget: LogBudget::new(0),
        has_state: false,
        service_syncs: false,
    };

    let node = ReplicaManager {
        me: id("me"),
        parts: Arc::new(NodeParts::in_memory(service.clone())),
        clock,
        service,
        supervisor,
        bounds,
        context: Arc::new(context),
        slots: vec![Mutex::new(ReplicaSlot::follows(Follower::new(Epoch::ZERO, bounds)))],
        evictions_at_sync_start: Mutex::default(),
        retains_replicas: AtomicBool::new(false),
        closed: AtomicBool::new(false),
        pending_sets: Mutex::default(),
        restored: Mutex::default(),
        inherited: Mutex::default(),
        from_fallback: Mutex::default(),
        wal: None,
        disk_syncs: None,
        facts: Arc::default(),
    };

    (node, network)
}

/// A stateless service that panics once in a chosen method.
#[derive(Default)]
struct PanickingService(Mutex<Option<&'static str>>);

impl PanickingService {
    fn panicking_in(call: &'static str) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some(call))))
    }

    fn called(&self, call: &'static str) {
        let mut panics = self.0.lock();
        let panics = panics.take_if(|method| *method == call).is_some();
        assert!(!panics, "on purpose, over {call}");
    }
}

#[async_trait::async_trait]
impl Service for PanickingService {
    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    fn replicates(&self) -> bool {
        true
    }

    fn clear(&self, _: PartitionId) {
        self.called("clear");
    }

    fn follow(&self, _: PartitionId) {
        self.called("follow");
    }

    fn copy_changes(&self, _: PartitionId, _: &[ReplicatedChange]) -> Result<(), BoxError> {
        self.called("copy_changes");
        Ok(())
    }

    fn copy_chunk(&self, _: PartitionId, _: Bytes, _: Duration) -> Result<(), BoxError> {
        self.called("copy_chunk");
        Ok(())
    }
}

fn append(epoch: u64, number: u64, prev: Version, changes: Vec<ReplicatedChange>) -> ReplicationRequest {
    ReplicationRequest::Append { epoch: Epoch::new(epoch), number, prev, changes, committed: Version::default() }
}

/// Runs a full sync of an empty partition to `node`.
fn full_sync_empty(node: &ReplicaManager, epoch: u64, at: Version) {
    let epoch = Epoch::new(epoch);
    let stream = 1;
    assert_eq!(
        node.respond(PARTITION, ReplicationRequest::CopyBegin { epoch, stream, since: at }),
        ReplicationResponse::Accepted
    );
    assert_eq!(
        node.respond(PARTITION, ReplicationRequest::CopyEnd { epoch, stream, chunks: 0, until: at }),
        ReplicationResponse::At(at)
    );
}

/// Steps the leader, and takes the messages that are due.
fn due(leader: &Arc<LeaderHandle>) -> Vec<ScheduledSend> {
    let mut links = std::collections::BTreeMap::new();
    leader.step(Time::ZERO, &Default::default(), &mut links).unwrap();

    let take = |to| {
        let (number, send) = leader.take_queued(Time::ZERO, &to, &AtomicU64::new(0))?;
        Some(ScheduledSend { to, number, send })
    };

    links.into_keys().filter_map(take).collect()
}

fn replica_version(node: &ReplicaManager) -> Option<Version> {
    match &*node.slot(PARTITION).unwrap() {
        ReplicaSlot::Follows(follower) => follower.at(),
        ReplicaSlot::Leads(leader) => leader.tail(),
    }
}

#[tokio::test]
async fn stale_drop_does_not_remove_a_replica_the_owner_relies_on() {
    let node = node(Arc::<PanickingService>::default());
    full_sync_empty(&node, 1, version(1, 3));

    // A drop from an earlier plan arrives after the next owner has learnt the replica's position.
    assert_eq!(
        node.respond(PARTITION, append(2, 1, version(1, 3), Vec::new())),
        ReplicationResponse::At(version(1, 3))
    );
    assert_eq!(node.drop_unwanted(PARTITION, Epoch::new(2)), DropDecision::AskOwner { received: 1 });
    assert_eq!(replica_version(&node), Some(version(1, 3)));

    // A replica that no current owner uses is dropped immediately, so the owner's next request finds it gone.
    assert_eq!(node.drop_unwanted(PARTITION, Epoch::new(3)), DropDecision::Drop);
    let response = node.respond(PARTITION, append(3, 1, version(1, 3), Vec::new()));
    assert_eq!(response, ReplicationResponse::Elsewhere { at: None });
}

#[tokio::test]
async fn transferred_state_is_committed_and_an_empty_replica_is_not_in_sync() {
    for initial_state in [InitialState::Transferred, InitialState::None] {
        let node = node(Arc::<PanickingService>::default());
        let leader = node.lead(&grant(3), initial_state).unwrap();
        leader.set_survivors(std::iter::once(id("other")).collect());

        let due = due(&leader);
        let [ScheduledSend { number, send: SendKind::Append(request), .. }] = &due[..] else { panic!("{due:?}") };

        let epoch = Epoch::new(3);
        let mut follower = Follower::restored(Epoch::new(1), Version::default(), node.bounds);
        let (_, response) = follower.handle(Time::ZERO, request.clone());
        assert_eq!(
            response,
            ReplicationResponse::Elsewhere { at: Some(Version::default()) },
            "an empty replica lacks the transferred state"
        );

        leader.on_response(
            Time::ZERO,
            &id("other"),
            *number,
            Ok(ReplicationResponse::At(Version { epoch, sequence: 0 })),
        );

        let log: Arc<dyn ChangeLog> = Arc::new(LeaderChangeLog(Arc::clone(&leader)));

        // Transferred entries keep the versions of earlier owners.
        let committed = log.committed(version(2, 900)).now_or_never();
        assert!(committed.is_some_and(|replication| replication.is_ok()), "{initial_state:?}");
        assert_eq!(leader.tail().map(Version::next), Some(Version::first_of(epoch)));

        leader.end();
    }
}

#[tokio::test]
async fn leading_at_a_stale_epoch_leaves_replica_and_promise_unchanged() {
    let node = node(Arc::<PanickingService>::default());
    full_sync_empty(&node, 5, version(5, 7));

    for initial_state in [InitialState::None, InitialState::Replica, InitialState::Transferred] {
        assert!(node.lead(&grant(4), initial_state).is_err());
        assert_eq!(
            node.respond(PARTITION, append(4, 9, version(5, 7), Vec::new())),
            ReplicationResponse::Stale { promised: Epoch::new(5) }
        );
        assert_eq!(replica_version(&node), Some(version(5, 7)));
    }
}

#[tokio::test]
async fn request_is_not_acknowledged_if_the_service_panics() {
    let manager = node(PanickingService::panicking_in("copy_changes"));
    full_sync_empty(&manager, 1, version(1, 0));

    let writes = append(1, 2, version(1, 0), vec![change(1, 0)]);
    for _ in 0..2 {
        assert_eq!(
            manager.respond(PARTITION, writes.clone()),
            ReplicationResponse::Elsewhere { at: None },
            "a retry is not acknowledged either"
        );
    }

    let manager = node(PanickingService::panicking_in("copy_chunk"));
    let epoch = Epoch::new(1);
    let stream = 1;
    let begin = ReplicationRequest::CopyBegin { epoch, stream, since: version(1, 0) };
    assert_eq!(manager.respond(PARTITION, begin.clone()), ReplicationResponse::Accepted);

    let chunk = ReplicationRequest::chunk(epoch, stream, 0, Duration::ZERO, Bytes::new());
    assert_eq!(manager.respond(PARTITION, chunk), ReplicationResponse::Elsewhere { at: None });
    assert!(matches!(
        manager.respond(PARTITION, ReplicationRequest::CopyEnd { epoch, stream, chunks: 1, until: version(1, 0) }),
        ReplicationResponse::Refused(_)
    ));

    let manager = node(PanickingService::panicking_in("clear"));
    assert_eq!(manager.respond(PARTITION, begin.clone()), ReplicationResponse::Elsewhere { at: None });
}

#[tokio::test]
async fn service_panic_during_a_role_change_leaves_no_replica() {
    let manager = node(PanickingService::panicking_in("follow"));
    manager.lead(&grant(2), InitialState::None).unwrap();
    manager.follow(PARTITION, Epoch::new(3));
    assert_eq!(replica_version(&manager), None);

    let manager = node(PanickingService::panicking_in("follow"));
    manager.lead(&grant(2), InitialState::None).unwrap();
    assert!(manager.lead(&grant(3), InitialState::Replica).is_err(), "no replica remains to lead from");
    assert_eq!(replica_version(&manager), None);

    let manager = node(PanickingService::panicking_in("clear"));
    assert!(manager.lead(&grant(2), InitialState::None).is_err_and(|reason| reason.contains("on purpose")));
    assert_eq!(replica_version(&manager), None);

    let service = Arc::<PanickingService>::default();
    let manager = node(service.clone());
    full_sync_empty(&manager, 1, version(1, 0));
    *service.0.lock() = Some("clear");
    assert_eq!(manager.drop_unwanted(PARTITION, Epoch::new(2)), DropDecision::Drop);
    assert_eq!(replica_version(&manager), None);
}

#[tokio::test]
async fn abandoned_handoff_keeps_the_log_for_lagging_members() {
    let node = node(Arc::<PanickingService>::default());
    let leader = node.lead(&grant(1), InitialState::None).unwrap();
    leader.set_survivors(std::iter::once(id("other")).collect());

    let log: Arc<dyn crate::service::ChangeLog> = Arc::new(LeaderChangeLog(Arc::clone(&leader)));
    for sequence in 1..=1000 {
        log.append(change(sequence, 1000));
    }

    let leader = node.lead(&grant(2), InitialState::Replica).unwrap();
    leader.set_survivors(std::iter::once(id("other")).collect());

    let next = || due(&leader).pop().unwrap();
    let ScheduledSend { to, number, .. } = next();
    leader.on_response(Time::ZERO, &to, number, Ok(ReplicationResponse::Elsewhere { at: Some(version(1, 100)) }));

    let due = next();
    let SendKind::Append(ReplicationRequest::Append { prev, changes, .. }) = &due.send else { panic!("{due:?}") };
    assert_eq!((*prev, changes[0].version), (version(1, 100), version(1, 101)), "the member resumes from its position");
}

#[tokio::test]
async fn data_survives_epochs_in_which_on_own_failed() {
    let config = CacheConfig { memory_bytes: 1 << 20, max_value_bytes: 1000, node: id("me").node };
    let cache = Arc::new(CacheService::new(config, Arc::new(ManualClock::default())));
    let node = Arc::new(node(cache.clone()));

    let with_log = |epoch| {
        let leader = node.leader(PARTITION, Epoch::new(epoch)).unwrap();
        grant(epoch).with_log(Arc::new(LeaderChangeLog(leader)))
    };

    node.lead(&grant(1), InitialState::None).unwrap();
    let first = with_log(1);
    cache.on_own(std::slice::from_ref(&first)).await.unwrap();

    let operation = "set".to_owned();
    let key = Bytes::from_static(b"k");
    let payload = Bytes::from_static(br#"{"key":"k","value":1}"#);
    let remaining = Duration::from_secs(1);
    let set = Request { operation, key, payload, form: Form::Plain, remaining, once: None };

    cache.handle(&first, set).await.unwrap();

    // A handoff is abandoned, then the only remaining member takes over the released partition. The cache is notified
    // of neither.
    node.lead(&grant(2), InitialState::Replica).unwrap();

    for epoch in [3, 4] {
        assert_eq!(recover(&node, &grant(epoch), vec![id("me")], None).await, Ok(vec![id("me")]));
    }

    assert_eq!(replica_version(&node), Some(version(1, 1)), "the replica still has the write");
    cache.on_own(&[with_log(4)]).await.unwrap();
    assert_eq!(cache.stats().owned.entries, 1);
}

#[tokio::test]
async fn catch_up_messages_fit_the_server_payload_limit() {
    for body_bytes in [0, 1000] {
        let node = node(Arc::<PanickingService>::default());
        let leader = node.lead(&grant(1), InitialState::None).unwrap();
        leader.set_survivors(std::iter::once(id("other")).collect());

        let log: Arc<dyn crate::service::ChangeLog> = Arc::new(LeaderChangeLog(Arc::clone(&leader)));
        for sequence in 1..=1000 {
            log.append(change(sequence, body_bytes));
        }

        let mut acknowledged = version(1, 100);
        while acknowledged != version(1, 1000) {
            let due = due(&leader);
            let [ScheduledSend { number, send: SendKind::Append(request), .. }] = &due[..] else { panic!("{due:?}") };

            let message = encode_request(PARTITION, request, Time::ZERO).unwrap();
            assert!(message.len() < MAX_PAYLOAD_BYTES - 1024, "{} bytes with bodies of {body_bytes}", message.len());

            if let ReplicationRequest::Append { changes, .. } = request {
                acknowledged = changes.last().map_or(acknowledged, |last| last.version);
            }

            leader.on_response(Time::ZERO, &id("other"), *number, Ok(ReplicationResponse::At(acknowledged)));
        }

        leader.end();
    }
}

#[tokio::test]
async fn caught_up_report_refers_to_the_set_in_which_it_was_made() {
    let node = node(Arc::<PanickingService>::default());
    let leader = node.lead(&grant(1), InitialState::None).unwrap();
    let other = id("other");

    let set = |learners: &[NodeId]| CopySet {
        in_sync: vec![id("me")],
        pending: None,
        learners: learners.to_vec(),
        factor: 2,
        consistency: crate::types::Consistency::Eventual,
    };

    let first = OpId(1);
    let second = OpId(2);
    let third = OpId(3);

    leader.set_replicas(first, &set(std::slice::from_ref(&other)), &id("me"));
    let due = due(&leader);
    leader.on_response(Time::ZERO, &other, due[0].number, Ok(ReplicationResponse::At(version(1, 0))));

    // The learner is removed and re-added before the report is delivered. The report must not count for the new set.
    leader.set_replicas(second, &set(&[]), &id("me"));
    leader.set_replicas(third, &set(std::slice::from_ref(&other)), &id("me"));

    let Some(LeaderStep { reports, .. }) = leader.step(Time::ZERO, &Default::default(), &mut Default::default()) else {
        panic!("the node should be the leader")
    };

    assert_eq!(reports, [(LeaderReport::CaughtUp(other), Some(first))]);
    leader.end();
}

#[tokio::test]
async fn write_during_a_set_shrink_commits_on_both_sets() {
    let node = node(Arc::<PanickingService>::default());
    let leader = node.lead(&grant(1), InitialState::None).unwrap();
    let log: Arc<dyn crate::service::ChangeLog> = Arc::new(LeaderChangeLog(Arc::clone(&leader)));
    let all = |names: &[&str]| names.iter().map(|name| id(name)).collect::<Vec<_>>();

    let set = |op, in_sync: &[&str], pending: Option<&[&str]>| {
        let in_sync = all(in_sync);
        let pending = pending.map(all);
        let consistency = crate::types::Consistency::Strong;

        leader.set_replicas(
            OpId(op),
            &CopySet { in_sync, pending, learners: Vec::new(), factor: 3, consistency },
            &id("me"),
        );
    };

    set(1, &["me", "one", "two"], None);
    log.append(change(1, 0));

    // Two of four nodes drain.
    set(2, &["me", "one", "two"], Some(&["me", "new"]));
    assert_eq!(log.copies().in_sync, 2, "a new request may commit on the smaller set");

    let reached = || log.committed(version(1, 1)).now_or_never().map(|replication| replication.unwrap().in_sync);
    for ScheduledSend { to, number, .. } in due(&leader) {
        assert_eq!(reached(), None, "{to:?} does not have it");
        leader.on_response(Time::ZERO, &to, number, Ok(ReplicationResponse::At(version(1, 1))));
    }

    assert_eq!(reached(), Some(3));
    set(3, &["me", "new"], None);
    assert_eq!(reached(), Some(2));

    leader.end();
}

#[tokio::test(start_paused = true)]
async fn leave_is_retried_until_the_owner_agrees() {
    let (node, network) = node_with_network(Arc::<PanickingService>::default());
    full_sync_empty(&node, 1, version(1, 0));

    let owner = network.bus();
    let subject = format!("{}.*", crate::rpc::subject::node(&node.context.ring, &id("owner")));
    let mut requests = owner.subscribe(&subject, None, 8).await.unwrap();

    let respond_forever = async {
        for count in 1..=u32::MAX {
            let message = requests.next().await.unwrap();
            let response = if count < 25 {
                ReplicationResponse::Refused("the owner still needs this replica in the in-sync set".to_owned())
            } else {
                ReplicationResponse::Accepted
            };

            let payload = encode_response(PARTITION, &WireResponse::from(response), Time::ZERO).unwrap();
            owner.publish(Message { subject: message.reply.unwrap(), payload, ..Message::default() }).await.unwrap();
        }
    };

    let leaving = node.leave(PARTITION, Epoch::new(1), || Some(id("owner")));
    tokio::select! {
        () = respond_forever => panic!("the owner responds indefinitely"),
        () = leaving => {}
    }

    assert_eq!(replica_version(&node), None);
}

#[tokio::test(start_paused = true)]
async fn a_disk_sync_waits_for_the_owner_and_for_each_member_until_it_responds_or_leaves() {
    let folder = tempfile::tempdir().unwrap();
    let wal = Arc::new(Wal::for_test(folder.path()).unwrap());
    let (mut owner, network) = node_with_network(Arc::<PanickingService>::default());
    owner.wal = Some(Arc::clone(&wal));
    let bus = network.bus();
    let subject = Intent::Copy.at(&subject::node(&owner.context.ring, &id("other")));
    let mut requests = bus.subscribe(&subject, None, 4096).await.unwrap();
    let leader = owner.lead(&grant(1), InitialState::None).unwrap();
    // Commit the tail before there is a member that would have to acknowledge it.
    leader.set_survivors(Default::default());
    leader.set_survivors(std::iter::once(id("other")).collect());
    let log = LeaderChangeLog(Arc::clone(&leader));
    let is_waiting = async |synced: &mut _| tokio::time::timeout(Duration::from_secs(1), synced).await.is_err();

    let mut synced = log.synced().unwrap();
    assert!(is_waiting(&mut synced).await && wal.sync());
    assert!(is_waiting(&mut synced).await, "the member has not synced");
    let is_sync = |message: &Message| matches!(decode_message(&message.payload, Time::ZERO), Ok(ReplicationMessage::Single(_, request)) if is_disk_sync_request(&request));
    let request = std::iter::from_fn(|| requests.next().now_or_never().flatten()).find(is_sync).unwrap();
    let payload = encode_response(PARTITION, &ReplicationResponse::Fetched(Vec::new()).into(), Time::ZERO).unwrap();
    bus.publish(Message { subject: request.reply.unwrap(), payload, ..Message::default() }).await.unwrap();
    assert_eq!(tokio::time::timeout(Duration::from_secs(1), synced).await, Ok(Ok(())));

    wal.log_dropped(PartitionId::new(1));
    let mut synced = log.synced().unwrap();
    assert!(is_waiting(&mut synced).await);
    leader.set_survivors(Default::default());
    assert!(is_waiting(&mut synced).await, "the owner has not synced");
    assert!(wal.sync());
    assert_eq!(synced.now_or_never(), Some(Ok(())));
    leader.end();
}

#[tokio::test]
async fn a_disk_sync_request_changes_nothing_and_waits_for_the_log_of_the_follower() {
    let folder = tempfile::tempdir().unwrap();
    let wal = Arc::new(Wal::for_test(folder.path()).unwrap());
    let mut follower = node(Arc::<PanickingService>::default());

    follower.wal = Some(Arc::clone(&wal));
    full_sync_empty(&follower, 1, version(1, 0));

    follower.respond(PARTITION, append(1, 2, version(1, 0), vec![change(1, 0)]));
    assert_eq!(follower.respond(PARTITION, disk_sync_request(Epoch::new(1))), ReplicationResponse::Fetched(Vec::new()));
    assert_eq!(replica_version(&follower), Some(version(1, 1)));

    let mut synced = follower.synced().unwrap();
    assert!(synced.as_mut().now_or_never().is_none() && wal.sync());
    assert!(synced.now_or_never().is_some());
}

/// An owner of three partitions with a running replicator, and the peer "other", whose replies the test writes.
struct LinkFixture {
    clock: Arc<ManualClock>,
    logs: Vec<LeaderChangeLog>,
    peer: Arc<dyn Bus>,
    messages: Subscription,
    node: ReplicaManager,
    inputs: mpsc::Receiver<Input>,
}

/// A message's reply subject, and the partition and last version of each append in it.
type ReceivedAppends = (String, Vec<(u16, Version)>);

impl LinkFixture {
    async fn start() -> Self {
        let clock = Arc::new(ManualClock::default());
        let (reports, inputs) = mpsc::channel(8);
        let (mut node, network) = node_with(Arc::<PanickingService>::default(), clock.clone(), reports);

        node.slots.resize_with(3, || Mutex::new(ReplicaSlot::follows(Follower::new(Epoch::ZERO, node.bounds))));

        let context = Arc::clone(&node.context);
        Replicator::spawn(context, &node.supervisor, node.bounds.batch_max_bytes);

        let peer = network.bus();
        let subject = Intent::Copy.at(&subject::node(&node.context.ring, &id("other")));
        let messages = peer.subscribe(&subject, None, 64).await.unwrap();

        let lead = |partition| {
            let mut grant = grant(1);
            grant.partition = PartitionId::new(partition);

            let leader = node.lead(&grant, InitialState::None).unwrap();
            leader.set_survivors(std::iter::once(id("other")).collect());
            LeaderChangeLog(leader)
        };

        let mut fixture =
            Self { clock, logs: (0..3).map(lead).collect(), peer: Arc::new(peer), messages, node, inputs };
        for probes in fixture.receive().await {
            fixture.acknowledge(probes).await;
        }

        assert_eq!(fixture.receive().await, []);
        fixture
    }

    /// Writes as for a `quorum` request, so that no round waits for its interval.
    fn write(&self, partition: usize, sequence: u64) {
        let version = version(1, sequence);
        self.logs[partition].append(ReplicatedChange { version, made: Time::ZERO, body: Bytes::new() });

        drop(self.logs[partition].committed(version));
    }

    fn is_committed(&self, partition: usize, sequence: u64) -> bool {
        self.logs[partition].committed(version(1, sequence)).now_or_never().is_some()
    }

    /// The messages that arrive before the replicator is idle.
    async fn receive(&mut self) -> Vec<ReceivedAppends> {
        let mut received = Vec::new();
        while let Ok(Some(message)) = tokio::time::timeout(2 * MAX_HOLD, self.messages.next()).await {
            let appends = match decode_message(&message.payload, Time::ZERO).unwrap() {
                ReplicationMessage::Single(partition, request) => vec![(partition, request)],
                ReplicationMessage::Group(appends) => appends,
                ReplicationMessage::Durability(_) | ReplicationMessage::Refill(_) | ReplicationMessage::Recovery(_) => {
                    panic!("expected appends")
                }
            };

            let last_version = |(partition, request): (PartitionId, _)| match request {
                ReplicationRequest::Append { prev, changes, .. } => {
                    (partition.get(), changes.last().map_or(prev, |change| change.version))
                }
                other => panic!("{other:?}"),
            };

            received.push((message.reply.unwrap(), appends.into_iter().map(last_version).collect()));
        }

        received
    }

    async fn receive_one(&mut self, expected: &[(u16, u64)]) -> ReceivedAppends {
        let [message] = <[_; 1]>::try_from(self.receive().await).unwrap();
        assert_eq!(message.1.iter().map(|(partition, at)| (*partition, at.sequence)).collect::<Vec<_>>(), expected);
        message
    }

    async fn reply(&self, subject: String, responses: &[ReplicationResponse]) {
        let payload = match responses {
            [response] => encode_response(PARTITION, &response.clone().into(), Time::ZERO),
            responses => encode_group_response(responses),
        };

        self.peer.publish(Message { subject, payload: payload.unwrap(), ..Message::default() }).await.unwrap();
    }

    async fn acknowledge(&self, (subject, appends): ReceivedAppends) {
        self.reply(subject, &appends.iter().map(|(_, at)| ReplicationResponse::At(*at)).collect::<Vec<_>>()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writes_made_while_a_message_is_in_flight_leave_together_when_it_is_acknowledged() {
    let mut link = LinkFixture::start().await;
    link.write(0, 1);

    let first = link.receive_one(&[(0, 1)]).await;

    for (partition, sequence) in [(1, 1), (2, 1), (0, 2), (1, 2)] {
        link.write(partition, sequence);
        assert_eq!(link.receive().await, []);
    }

    link.acknowledge(first).await;
    let messages = link.receive().await;
    assert_eq!(messages.len(), 1);
    assert!(link.is_committed(0, 1) && !link.is_committed(0, 2) && !link.is_committed(2, 1));

    for message in messages {
        link.acknowledge(message).await;
    }

    assert_eq!(link.receive().await, []);
    assert!(link.is_committed(0, 2) && link.is_committed(1, 2) && link.is_committed(2, 1));
}

#[tokio::test(start_paused = true)]
async fn a_lost_message_or_a_rejected_append_does_not_stall_the_other_partitions() {
    let mut link = LinkFixture::start().await;
    link.write(0, 1);

    let _lost = link.receive_one(&[(0, 1)]).await;
    link.write(1, 1);
    link.write(2, 1);
    link.clock.advance(MAX_HOLD);

    let (subject, _) = link.receive_one(&[(1, 1), (2, 1)]).await;
    link.reply(subject, &[ReplicationResponse::Refused(String::new()), ReplicationResponse::At(version(1, 1))]).await;
    link.write(2, 2);

    let next = link.receive_one(&[(2, 2)]).await;
    link.acknowledge(next).await;
    assert_eq!(link.receive().await, []);
    assert!(link.is_committed(2, 2) && !link.is_committed(0, 1) && !link.is_committed(1, 1));
}

#[tokio::test(start_paused = true)]
async fn the_time_for_which_the_owner_was_frozen_does_not_count_as_a_followers_silence() {
    let mut link = LinkFixture::start().await;
    let leader = Arc::clone(&link.logs[0].0);
    let silent_after = link.node.bounds.silent_after;
    let in_sync = vec![id("me"), id("other")];
    let consistency = crate::types::Consistency::Eventual;
    let set = CopySet { in_sync, pending: None, learners: Vec::new(), factor: 2, consistency };

    leader.set_replicas(OpId(1), &set, &id("me"));
    link.write(0, 1);
    link.receive_one(&[(0, 1)]).await;
    link.clock.advance(2 * silent_after);

    let step = silent_after / 50;
    let mut waited = Duration::ZERO;
    while link.inputs.try_recv().is_err() {
        assert!(waited < 2 * silent_after, "a follower that stays silent is reported");
        tokio::time::sleep(step).await;
        link.clock.advance(step);
        waited += step;
    }

    assert!(waited > silent_after / 2, "{waited:?}");
}

#[tokio::test]
async fn the_log_budget_learns_that_a_follower_has_caught_up_however_little_it_lacked() {
    let node = node(Arc::<PanickingService>::default());
    let leader = node.lead(&grant(1), InitialState::None).unwrap();
    leader.set_survivors(std::iter::once(id("other")).collect());

    LeaderChangeLog(Arc::clone(&leader)).append(change(1, 0));

    let ScheduledSend { to, number, .. } = due(&leader).remove(0);
    leader.on_response(Time::ZERO, &to, number, Ok(ReplicationResponse::At(version(1, 1))));
    assert!(leader.step(Time::ZERO, &Default::default(), &mut Default::default()).unwrap().has_log_changed);
    assert!(!leader.step(Time::ZERO, &Default::default(), &mut Default::default()).unwrap().has_log_changed);
}

#[tokio::test(start_paused = true)]
async fn a_late_message_is_sent_again_only_once_a_probe_has_overtaken_it() {
    let mut link = LinkFixture::start().await;
    let silent_after = link.node.bounds.silent_after;
    link.write(0, 1);
    let _lost = link.receive_one(&[(0, 1)]).await;

    let probe = tokio::time::timeout(silent_after, link.messages.next()).await.unwrap().unwrap();
    assert_eq!(probe.payload, super::wire::encode_probe());
    tokio::time::sleep(4 * silent_after).await;
    link.clock.advance(link.node.bounds.resend_after);
    tokio::time::sleep(silent_after).await;
    assert_eq!(link.receive().await, []);

    link.reply(probe.reply.unwrap(), &[ReplicationResponse::Refused(String::new())]).await;
    tokio::time::sleep(silent_after).await;
    link.clock.advance(link.node.bounds.resend_after);
    tokio::time::sleep(silent_after / 10).await;
    link.receive_one(&[(0, 1)]).await;
}

#[tokio::test]
async fn a_crashed_follower_delays_eventual_writes_only_until_another_has_them() {
    let node = node(Arc::<PanickingService>::default());
    let leader = node.lead(&grant(1), InitialState::None).unwrap();
    leader.set_survivors([id("crashed"), id("healthy")].into());
    let log = LeaderChangeLog(Arc::clone(&leader));
    log.append(change(1, 1 << 20));
    let mut replicated = log.before_acknowledgement().unwrap();
    let [crashed, healthy] = <[_; 2]>::try_from(due(&leader)).unwrap();

    leader.on_response(Time::ZERO, &crashed.to, crashed.number, Err(crate::replica::ReplicationFailure::NoResponders));
    due(&leader);
    assert!(replicated.as_mut().now_or_never().is_none() && log.before_write(1).is_some());

    leader.on_response(Time::ZERO, &healthy.to, healthy.number, Ok(ReplicationResponse::At(version(1, 1))));
    due(&leader);
    assert_eq!(replicated.now_or_never(), Some(Ok(())));
    assert!(log.before_write(1).is_none() && log.committed(version(1, 1)).now_or_never().is_none());
}
