# Generated from docs/reference/metrics.md by `make monitoring`.
groups:
  - name: nats-ring
    rules:
      - alert: NatsRingPartitionsUnavailable
        expr: "max by (job) (nats_ring_alert_active{alert=\"partitions-unavailable\"}) == 1"
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "Partitions reject requests until more nodes run"
          description: "Start the stopped nodes, or follow nats-ring status"
      - alert: NatsRingClusterUnhealthy
        expr: "max by (job) (nats_ring_alert_active{alert=\"cluster-unhealthy\"}) == 1"
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "Failed nodes that were not replaced outnumber the active ones"
          description: "Restart the evicted nodes in nats-ring nodes"
      - alert: NatsRingSplitBrainRisk
        expr: "max by (job) (nats_ring_alert_active{alert=\"split-brain-risk\"}) == 1"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The ring spans several zones with fewer than three nodes"
          description: "Add a node in a third zone"
      - alert: NatsRingUnderReplicated
        expr: "max by (job) (nats_ring_alert_active{alert=\"under-replicated\"}) == 1"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "Partitions lack replicas; another crash may lose entries"
          description: "Check nats-ring ring --partitions; start a node or lower nats-ring replicas"
      - alert: NatsRingMoveStuck
        expr: "nats_ring_alert_active{alert=\"move-stuck\"} == 1"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "Planned moves are making no progress"
          description: "Find the reason in the node's log"
      - alert: NatsRingLeaseMarginLow
        expr: "nats_ring_alert_active{alert=\"lease-margin-low\"} == 1"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Heartbeats are acknowledged late"
          description: "Check NATS disks and machine load, or set a longer --lease"
      - alert: NatsRingMemoryShort
        expr: "nats_ring_alert_active{alert=\"memory-short\"} == 1"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The node is near its memory limit or is evicting heavily"
          description: "Increase --memory and the container's limit, or add nodes"
      - alert: NatsRingRequestIdsDropped
        expr: "nats_ring_alert_active{alert=\"request-ids-dropped\"} == 1"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "A late retry of a write can be executed again"
          description: "Increase --memory"
      - alert: NatsRingHotKey
        expr: "nats_ring_alert_active{alert=\"hot-key\"} == 1"
        for: 5m
        labels:
          severity: info
        annotations:
          summary: "One key causes much of its owner's load"
          description: "Find the key with nats-ring top; consider --near-cache"
      - alert: NatsRingDatabaseBehind
        expr: "nats_ring_alert_active{alert=\"database-behind\"} == 1"
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "A backing database is failing or cannot keep up"
          description: "Read the cause from nats-ring alerts"
      - alert: NatsRingKeepFailing
        expr: "nats_ring_alert_active{alert=\"keep-failing\"} == 1"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The node cannot write to its data directory"
          description: "Read the path and the error from nats-ring alerts"
      - alert: NatsRingUnusedFiles
        expr: "nats_ring_alert_active{alert=\"unused-files\"} == 1"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "The node moved aside files that it could not use, or found files of another node name"
          description: "If data is missing, follow the advice of nats-ring alerts; then delete the files that the alert names"
      - alert: NatsRingTokensInvalid
        expr: "nats_ring_alert_active{alert=\"tokens-invalid\"} == 1"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The node still accepts its previous HTTP tokens"
          description: "Read the cause from nats-ring alerts"
      - alert: NatsRingJournalFailing
        expr: "nats_ring_alert_active{alert=\"journal-failing\"} == 1"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The node cannot write to the journal"
          description: "Read the cause from nats-ring alerts"
      - alert: NatsRingSelfProbeFailing
        expr: "nats_ring_alert_active{alert=\"self-probe-failing\"} == 1"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The node cannot be reached over NATS"
          description: "Check the permissions and limits of its NATS user"
      - alert: NatsRingHookFailing
        expr: "nats_ring_alert_active{alert=\"hook-failing\"} == 1"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "The node cannot start or hand off partitions"
          description: "Read the hook and the error from nats-ring alerts"
      - alert: NatsRingServiceDown
        expr: "nats_ring_alert_active{alert=\"service-down\"} == 1"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The node serves no calls because its worker is down"
          description: "Read the reason from /ready, then the worker's log"
      - alert: NatsRingCallsFailing
        expr: "nats_ring_alert_active{alert=\"calls-failing\"} == 1"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A stateful worker fails every call"
          description: "Read the worker's log"
      - alert: NatsRingConsumerLag
        expr: "nats_ring_alert_active{alert=\"consumer-lag\"} == 1"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A partition of the stream is far behind"
          description: "Add nodes or raise --concurrency"
      - alert: NatsRingConsumerMissed
        expr: "nats_ring_alert_active{alert=\"consumer-missed\"} == 1"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The stream has removed messages before they were handled"
          description: "Read their sequences from nats-ring alerts"
      - alert: NatsRingConsumerStalled
        expr: "nats_ring_alert_active{alert=\"consumer-stalled\"} == 1"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A key or partition of the stream makes no progress"
          description: "Read the cause from nats-ring alerts"
      - alert: NatsRingStreamUnsafe
        expr: "nats_ring_alert_active{alert=\"stream-unsafe\"} == 1"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "One NATS server's failure can lose published messages or dead letters"
          description: "Read the stream and the remedy from nats-ring alerts"
      - alert: NatsRingStateQuota
        expr: "nats_ring_alert_active{alert=\"state-quota\"} == 1"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A partition's state is near its quota, or the quota rejects turns"
          description: "Raise --state-quota on all nodes, or --memory if that is not set"
      - alert: NatsRingStateStalled
        expr: "nats_ring_alert_active{alert=\"state-stalled\"} == 1"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Timers, sends or job results keep failing or waiting, jobs cannot start, or outgoing messages cannot be published"
          description: "Read the cause from nats-ring alerts"
      - alert: NatsRingNodeDegraded
        expr: "nats_ring_alert_active{alert=\"node-degraded\"} == 1"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The node is overloaded or has repeated errors"
          description: "Read the cause from nats-ring alerts; add nodes if overloaded"
      - alert: NatsRingCrashLoop
        expr: "nats_ring_alert_active{alert=\"crash-loop\"} == 1"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "A node keeps failing soon after it starts"
          description: "Read the node's name from nats-ring alerts, then its log"
      - alert: NatsRingLeasesDiffer
        expr: "nats_ring_alert_active{alert=\"leases-differ\"} == 1"
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The nodes have different lease durations"
          description: "Restart nodes until all have the same --lease"
      - alert: NatsRingNetworkFault
        expr: "nats_ring_alert_active{alert=\"network-fault\"} == 1"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The node cannot reach another node or the bucket"
          description: "Check the link that nats-ring alerts names"
      - alert: NatsRingServerAvoided
        expr: "nats_ring_alert_active{alert=\"server-avoided\"} == 1"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The node has left a faulty NATS server"
          description: "Check the servers that nats-ring alerts names"
      - alert: NatsRingSettingsDiffer
        expr: "nats_ring_alert_active{alert=\"settings-differ\"} == 1"
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Sidecars pass on different statuses or headers"
          description: "Restart sidecars until all have the same flags"
      - alert: NatsRingNodeDown
        expr: "up == 0 and on (job) last_over_time(nats_ring_ready[1d])"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A node cannot be scraped"
          description: "Restart the node; find the cause with nats-ring journal --type node"
      - alert: NatsRingNoNodes
        expr: "(group by (job) (last_over_time(nats_ring_ready[1d])) unless on (job) nats_ring_ready) or absent_over_time(nats_ring_ready[1d])"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node of the ring reports metrics"
          description: "Check that the nodes run and that service discovery finds them"
      - alert: NatsRingNoQuorum
        expr: "max by (job) (nats_ring_members{state=\"active\"}) < max by (job) (nats_ring_required_replicas)"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Too few nodes are active for the ring's default consistency"
          description: "Start a node or lower nats-ring consistency"
      - alert: NatsRingTooFewNodes
        expr: "max by (job) (nats_ring_members{state=\"active\"}) < max by (job) (nats_ring_configured_replicas)"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Fewer nodes are active than the ring has replicas"
          description: "Start a node or lower nats-ring replicas"
      - alert: NatsRingPartitionsNotServed
        expr: "max by (job) (nats_ring_partitions_by_state{state=~\"unowned|orphaned\"}) > 0"
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Some partitions have no serving owner"
          description: "Check nats-ring status and nats-ring nodes; start a node"
      - alert: NatsRingPartitionsLost
        expr: "max by (job) (nats_ring_waiting_partitions) > 0"
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "Some partitions lost all replicas, or wait for a second one"
          description: "Run nats-ring status to see the lost nodes and the next step"
      - alert: NatsRingSuspended
        expr: "nats_ring_suspended == 1"
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "The node cannot renew its lease and stops serving within 10 leases"
          description: "Restore JetStream on the NATS servers"
      - alert: NatsRingNotReady
        expr: "nats_ring_ready == 0"
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The node cannot serve requests"
          description: "Read the reason from /ready; the usual cause is NATS"
      - alert: NatsRingDeadLetters
        expr: "increase(nats_ring_consumer_dead_letters_total[10m]) > 0"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "Messages were moved to the dead-letter subject"
          description: "Fix the worker, then run nats-ring stream redrive"
      - alert: NatsRingTooFewCopies
        expr: "sum by (job) (rate(nats_ring_requests_total{outcome=\"not_enough_replicas\"}[2m])) > 0"
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "Requests need more in-sync replicas than are available"
          description: "Start a node or lower nats-ring replicas"
      - alert: NatsRingNodeEvicted
        expr: "sum by (job) (increase(nats_ring_evictions_seen_total[10m])) > 0"
        for: 0s
        labels:
          severity: info
        annotations:
          summary: "A node crashed or did not renew its lease"
          description: "Check the log of the evicted node"
      - alert: NatsRingFaults
        expr: "increase(nats_ring_hook_failures_total[10m]) > 0 or increase(nats_ring_task_restarts_total[10m]) > 0"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "A service hook or background task failed"
          description: "Check the node's log"
      - alert: NatsRingOwnersSlow
        expr: "rate(nats_ring_router_resends_total[5m]) > 1"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Requests are retried because owners do not respond within 250 ms"
          description: "Check nats-ring nodes, and the NATS servers for slow consumers"
      - alert: NatsRingMessagesDropped
        expr: "increase(nats_ring_dropped_messages_total[5m]) > 0"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "The node drops requests because it cannot keep up"
          description: "Add nodes"
      - alert: NatsRingRowsRefused
        expr: "increase(nats_ring_cache_refused_writes_total[10m]) > 0"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "The database rejected writes"
          description: "List them with nats-ring store refused --config FILE"
