# Made from docs/reference/metrics.md by `make monitoring`.
groups:
  - name: nats-ring
    rules:
      - alert: NatsRingNodeDown
        expr: "up == 0 and on (job) last_over_time(nats_ring_ready[1d])"
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "a node cannot be scraped"
          description: "start it; nats-ring journal --type node says what happened"
      - alert: NatsRingPartitionsNotServed
        expr: "max by (job) (nats_ring_partitions_by_state{state=~\"unowned|orphaned\"}) > 0"
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "nobody serves these keys"
          description: "nats-ring status, nats-ring nodes; start a node"
      - alert: NatsRingPartitionsLost
        expr: "max by (job) (nats_ring_waiting_partitions) > 0"
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "every node with a copy of these is gone"
          description: "nats-ring status says whom they lost, and what they wait for"
      - alert: NatsRingSuspended
        expr: "nats_ring_suspended == 1"
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "JetStream is away; after ten leases the node serves nothing"
          description: "bring the NATS servers back"
      - alert: NatsRingNotReady
        expr: "nats_ring_ready == 0"
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "the node cannot serve"
          description: "/ready has the reason; mostly NATS"
      - alert: NatsRingClusterUnhealthy
        expr: "max by (job) (nats_ring_alert_active{alert=\"cluster-unhealthy\"}) == 1"
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "under half of the nodes are active"
          description: "nats-ring nodes --all; start them again"
      - alert: NatsRingSplitBrainRisk
        expr: "max by (job) (nats_ring_alert_active{alert=\"split-brain-risk\"}) == 1"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "several zones have under three nodes together"
          description: "add a node in a third zone"
      - alert: NatsRingUnderReplicated
        expr: "max by (job) (nats_ring_alert_active{alert=\"under-replicated\"}) == 1"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "the next crash may lose entries"
          description: "nats-ring ring --partitions; start a node, or nats-ring replicas with fewer"
      - alert: NatsRingMoveStuck
        expr: "nats_ring_alert_active{alert=\"move-stuck\"} == 1"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "planned moves do not come about"
          description: "the log of the node names the reason"
      - alert: NatsRingLeaseMarginLow
        expr: "nats_ring_alert_active{alert=\"lease-margin-low\"} == 1"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "heartbeats are acknowledged late"
          description: "look at the disks of the NATS servers and the load of the machine; a longer --lease"
      - alert: NatsRingMemoryShort
        expr: "nats_ring_alert_active{alert=\"memory-short\"} == 1"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the node is near its limit, or evicts much"
          description: "--memory and the limit, or more nodes"
      - alert: NatsRingHotKey
        expr: "nats_ring_alert_active{alert=\"hot-key\"} == 1"
        for: 5m
        labels:
          severity: info
        annotations:
          summary: "one key takes much of its owner"
          description: "nats-ring top; --near-cache"
      - alert: NatsRingDatabaseBehind
        expr: "nats_ring_alert_active{alert=\"database-behind\"} == 1"
        for: 0s
        labels:
          severity: critical
        annotations:
          summary: "a database behind the cache fails, or does not keep up"
          description: "nats-ring alerts has what it says"
      - alert: NatsRingKeepFailing
        expr: "nats_ring_alert_active{alert=\"keep-failing\"} == 1"
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the node cannot write its copies to the disk"
          description: "nats-ring alerts has folder and reason"
      - alert: NatsRingNodeDegraded
        expr: "nats_ring_alert_active{alert=\"node-degraded\"} == 1"
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "the node is overloaded, or meets error after error"
          description: "nats-ring alerts; more nodes"
      - alert: NatsRingTooFewCopies
        expr: "sum by (job) (rate(nats_ring_requests_total{outcome=\"not_enough_replicas\"}[2m])) > 0"
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "requests want more copies in sync than there are"
          description: "start a node, or nats-ring replicas with fewer"
      - alert: NatsRingNodeEvicted
        expr: "sum by (job) (increase(nats_ring_evictions_seen_total[10m])) > 0"
        for: 0s
        labels:
          severity: info
        annotations:
          summary: "a node died, or was silent for longer than its lease"
          description: "the log of that node"
      - alert: NatsRingFaults
        expr: "increase(nats_ring_hook_failures_total[10m]) > 0 or increase(nats_ring_task_restarts_total[10m]) > 0"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "the service, or the program, has a fault"
          description: "the log of that node"
      - alert: NatsRingOwnersSlow
        expr: "rate(nats_ring_router_resends_total[5m]) > 1"
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "owners, or the way to them, do not answer within 250 ms"
          description: "nats-ring nodes; the servers' slow consumers"
      - alert: NatsRingMessagesDropped
        expr: "increase(nats_ring_dropped_messages_total[5m]) > 0"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "requests are lost before they are read"
          description: "more nodes"
      - alert: NatsRingRowsRefused
        expr: "increase(nats_ring_cache_refused_writes_total[10m]) > 0"
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: "the database refused writes"
          description: "nats-ring store refused --config FILE"
