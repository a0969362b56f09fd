//! Regression seeds and the defects that they found.
//!
//! A change to the generator changes what a seed runs, so each comment names a dedicated test or says why there is
//! none.

/// Each seed with a description of its defect.
pub(crate) const SEEDS: &[(u64, &str)] = &[
    // `coord::mem::tests::a_watch_detects_a_rollback_that_happened_while_disconnected`
    (
        444,
        "the store's twin: a watch cut off while the store went back did not tell, and its node beat in vain for ever",
    ),
    (820, "the same"),
    // `ring::machine::tests::lease::after_a_reset_a_joining_node_waits_for_the_previous_generations_gates_to_close`
    (2103, "who came right after a reset did not hold off, and owned beside a node whose loop stood still"),
    (2679, "the same"),
    // `ring::machine::tests::coordinator::an_older_member_without_a_lease_is_awaited_for_one_lease_and_not_evicted`
    (2201, "nobody planned for as long as an elder's lease, removed by a clean-up, was waited for"),
    // `a_watch_of_a_reader_that_saw_more_than_there_is_begins_with_a_reset` of the store's conformance suite, and
    // `coord::mem::tests::a_rollback_resets_all_watches_that_share_a_position`
    (2246, "a lease lost in a rollback was evicted in vain for ever: the watch that had seen it was over"),
    // `ring::machine::tests::coordinator::a_lease_missing_from_the_snapshot_is_neither_evicted_nor_planned_for`
    (529, "a name whose lease had been removed was evicted in vain, and planned for, for ever"),
    // `ring::machine::tests::coordinator::an_older_member_whose_lease_was_deleted_is_awaited_for_one_lease`
    (15394, "an elder whose lease was removed after it had been seen was waited for, for ever: nobody planned"),
    // `ring::machine::tests::coordinator::an_unwatched_lease_is_checked_only_after_the_snapshot_of_all_leases`
    (
        95574,
        "who was to plan evicted in vain, by leases it had not watched since, and waited for elders without a lease anew each time",
    ),
    // No dedicated test: this concerns the hop limit's value.
    (462, "a request was refused that met a partition which moved three times while it was on its way"),
    // No dedicated test: the executor's behaviour is only visible in a whole node.
    (7, "a slow discard took away a copy that had been begun since, and the in-sync set named who held nothing"),
    (35, "the same"),
    (82, "the same"),
    // No dedicated test, for the same reason.
    (
        13,
        "an owner was not asked whether a copy may go in the turn that first saw its claim, and the copy stayed for ever",
    ),
    (197, "an owner had agreed that a copy may go, something of it was on its way, and the copy stayed for ever"),
    // No dedicated test: a bug in the simulation.
    (362, "requests had to succeed while a heartbeat that was swallowed before everything healed was still waited for"),
    (5018, "the same"),
    // A bug in the simulation.
    (
        235,
        "who had failed to own and given back was taken for an owner, once a ring without that one's number began in its place",
    ),
    // A bug in the simulation. See docs/internals/decisions.md, "Metadata loss", on late writes.
    (
        316,
        "a write that was sent before the store was replaced, and taken after it, was judged as if somebody had chosen it",
    ),
    // No dedicated test: a bug in the simulation.
    (
        344,
        "a member that took over in a store which had lost a heartbeat nobody knew of was taken for one that begins with nothing",
    ),
    // `coord::mem::tests::a_watch_not_polled_during_a_disconnect_resumes_with_a_snapshot`
    (
        5516,
        "the store's twin: a process stopped for longer than its connection was away lost what was on its way to a watch, and \
         never saw the lease it waited for",
    ),
    // `a_rollback_is_announced_before_the_service_discards_its_partitions` of tests/memory/catch_up.rs
    (
        1699,
        "two nodes knew that the store had gone back, and told nobody for 14 s, while their services let go of what they held",
    ),
    (
        4462,
        "the same, of a bucket made anew: meanwhile a newcomer found it empty, and began a ring that waited for nobody",
    ),
    (5644, "the same"),
    // No dedicated test: the store must be replaced while a service is releasing its partitions.
    (4987, "a node agreed on a generation, let go for 14 s, and began it in a store that had been made anew meanwhile"),
    // No dedicated test: a bug in the simulation.
    (4043, "a suspended owner in a ring begun in a bucket made anew was taken for replaced by the ring before"),
    (
        5988,
        "requests had to succeed while a slow watch had yet to tell that the store had gone back before everything healed",
    ),
    (3221, "a partition whose whole set had died was to be served before the eleven leases of its wait were over"),
    // `replica::tests::follower::a_released_replica_rejects_a_full_sync_from_a_replaced_owner`
    (4830, "a replaced owner that went on after it had stood still brought back a copy that had been let go, for ever"),
    // `ring::machine::tests::recovery::with_on_loss_wait_a_partition_released_by_the_last_node_waits`
    (
        3798,
        "what the last node had given back as it left began empty, where operators had said that a loss waits for them",
    ),
    // No dedicated test: a bug in the simulation.
    (2990, "a write was lost in a takeover and executed anew when it was sent again, and judged as executed twice"),
    (3361, "the same, where the partition began with nothing"),
    (5417, "the same"),
    // A bug in the simulation.
    (5547, "what an owner had written as it gave a move up was taken for what all members have"),
    // A bug in the simulation: docs/internals/protocol.md does not guarantee this.
    (3456, "a write that had waited with a frozen process lived longer there"),
    // A bug in the simulation: `invariants::claims::tests::a_claim_that_survives_a_rollback_is_checked_again`
    (
        8915,
        "the store lost a write that nobody had seen, the ring went on, and claims that stood as before were taken for missing",
    ),
    // A bug in the simulation: `invariants::claims::tests::a_lost_set_is_detected_once_reread_after_a_rollback`
    (
        21019,
        "the store lost a takeover, its older claim named a set of which nobody was left, and the wait for that set's end was not allowed for",
    ),
    // A bug in the simulation: `invariants::owners::tests::no_change_counts_during_the_grace_period`
    (8407, "the only changes of ownership came so soon after the store had gone back that none was counted"),
    // `a_discard_interrupted_by_a_rollback_still_completes` of tests/memory/catch_up.rs
    (10455, "what a service without copies was letting go of as an incarnation ended stayed for ever"),
    (10696, "the same"),
    // `cache::tests::dedup::a_replica_gets_all_records_however_small_the_chunks`
    (
        10925,
        "a copy was told only the names that fit one message, and a write held up by a frozen process was executed twice",
    ),
    (4157, "the same: a write held up in a planned move ended as unknown"),
    // `data_survives_epochs_in_which_on_own_failed` of src/node/replication/tests.rs
    (
        23471,
        "an owner whose `on_own` had failed took its partition over again, and its cache began empty, for it had missed an epoch",
    ),
    // No dedicated test: a bug in the simulation.
    (
        17098,
        "a partition moved once more by a plan that one owner had heard of late, and its former copy was taken for left behind",
    ),
    // `a_node_starting_during_a_rollback_begins_the_next_generation` of tests/memory/catch_up.rs
    (
        10362,
        "the store lost `meta` between a node's agreement on it and its first watch, and the node owned in a ring that was not there",
    ),
    // `ring::machine::tests::lease::a_store_reset_during_eviction_handling_is_not_lost`
    (
        10942,
        "an evicted node heard of another store while it told its service, forgot that, and gave the same epochs out again",
    ),
    // `write_during_a_set_shrink_commits_on_both_sets` of src/node/replication/tests.rs
    (
        19492,
        "two of four nodes drained, and a strong write that all three copies had ended as unknown: the next set was to have two",
    ),
    // `ring::machine::tests::handoff::an_abandoned_handoff_is_not_reported_as_serving_until_the_claim_is_decided`
    (
        35410,
        "an owner that gave a move up said that it served, while the store had lost its claim: the ring was taken for at rest",
    ),
    // `ring::machine::tests::generation_fencing::a_claim_applied_after_a_rollback_is_taken_over_though_its_owner_has_no_lease`
    (
        35017,
        "a claim sent before the bucket was made anew landed after it, and its partition waited for ever for an owner without a lease",
    ),
    // A bug in the simulation (see docs/internals/decisions.md, "Metadata loss"):
    // `invariants::claims::tests::an_owner_in_the_previous_ring_...` and `invariants::register::tests::a_response_from_the_previous_ring_...`
    (
        33662,
        "a node began a ring in a bucket made anew, and an owner cut off since before was judged by the claims and versions of that one",
    ),
    // `a_node_discards_partitions_concurrently_before_rejoining` of tests/memory/catch_up.rs
    (
        41529,
        "the store went back, and nodes let go of 64 partitions one after the other before they took a lease again: for 14 s",
    ),
    // A bug in the simulation: `invariants::register::tests::an_owner_is_not_checked_against_a_takeover_...`
    (
        43423,
        "the store lost an eviction and the takeover after it, and the owner of before, awake again, was judged by that takeover",
    ),
    // A bug in the simulation: `invariants::gate::tests::a_timely_first_attempt_...`
    (
        42097,
        "a frozen owner answered late what it had executed in time, and was judged by the same request's second sending, executed since",
    ),
    // `a_nats_outage_also_affects_a_node_that_is_starting` of tests/memory/testing_faults.rs
    (
        62217,
        "the ring's twin: NATS went away while a node started, which alone stayed connected, and evicted who was cut off",
    ),
    // `ring::machine::tests::coordinator::an_older_member_announced_after_a_rollback_is_awaited_for_one_lease`
    (
        82520,
        "the store lost the lease of a node that had left, whose member record landed after that: it was waited for, and nobody planned",
    ),
    // A bug in the simulation: `invariants::claims::tests::recording_a_new_set_after_a_rollback_...`
    (
        86718,
        "the store lost a heartbeat, and an owner that then recorded another set was judged as if it had only just claimed its partition",
    ),
    // A bug in the simulation: `invariants::register::tests::re_execution_in_the_next_generation_...`
    (
        93308,
        "a write that others had read was lost with its bucket and executed anew, and its time to live was judged from before",
    ),
    // A bug in the simulation: `invariants::replicas::tests::a_delete_by_the_former_owner_...`
    (
        31532,
        "an owner deleted a key after the claim that took its partition over, before its members promised: its entry was missed",
    ),
    // A bug in the simulation (see docs/internals/decisions.md, "Metadata loss"):
    // `invariants::leases::tests::a_heartbeat_unaware_of_a_rollback_...`
    (
        57154,
        "a node that had not heard of a bucket made anew sent a heartbeat, which met its own next lease at a revision that came again",
    ),
    // A bug in the simulation: `convergence::tests::a_plan_counts_once_it_matches_the_config_and_every_node_knows_it`
    (
        81730,
        "operators wanted three copies instead of one, who plans had not heard of it yet, and two nodes were asked for all of them",
    ),
    // A bug in the simulation.
    (2174, "the read that is to show that an owner serves let a copy answer, which did not have the write yet"),
    // `ring::machine::tests::restore::a_config_that_an_operator_wrote_before_the_plan_was_restored_is_kept`
    (2_612_251_546, "after metadata loss, restoring the old settings undid an operator's `on-loss accept`"),
    // No dedicated test: it takes a full sync that begins between the two readings of one comparison.
    (3_200_001_227, "anti-entropy counted a repair of a replica that a full sync had replaced"),
    // A bug in the simulation.
    (3_200_000_672, "the final drain was skipped because the newest node was not ready yet"),
    // `a_lost_announcement_of_a_rollback_is_repeated_within_a_lease` of tests/memory/catch_up.rs
    (3_200_004_643, "a node that alone saw a rollback lost its write of `meta`, and was evicted before it retried"),
    (3_200_015_905, "the same"),
    // A bug in the simulation: `invariants::replicas::tests::data_may_be_lost_after_metadata_loss_only_if_...`
    (3_200_011_050, "the only replica rejoined after a rollback and was then evicted, but its data was still expected"),
    // A bug in the simulation: `invariants::replicas::tests::a_recovery_in_a_repeated_generation_...`
    (3_200_008_240, "a new ring repeated a generation of the lost one, and its recovery was taken for an empty start"),
    // A bug in the simulation.
    (3_200_013_854, "the operator accepted a loss while the bucket had no `meta`, which the command rejects"),
    // No dedicated test: it takes a degraded node, a reservation and a change of owner at once.
    (3_200_010_191, "a plan reserved a place that it had also given to a degraded node"),
    (3_200_012_936, "the same"),
    // `hook_faults::a_node_that_is_replaced_during_restore_does_not_call_on_own`
    (3_200_014_089, "a node that was frozen in `restore` and replaced went on to call `on_own`"),
    (3_200_001_478, "such a node called `on_release` without `on_own`"),
    // No dedicated test: it takes a write that arrives seconds late and meets its expected revision again.
    (3_200_015_955, "a claim from before a reset overwrote a current one, and the next owners repeated an epoch"),
    // A bug in the simulation.
    (3_200_007_276, "the last plan was judged while its author still took the new members for frozen"),
    (661, "the slow `restore` of the simulation's service did not add its delay to the entries' age"),
    // Bugs in the simulation.
    (4_000_000_170, "a withdrawn incarnation that could not end its lease was still expected to serve"),
    (4_000_000_647, "a late heartbeat of a withdrawn incarnation made the checker expect its data again"),
    (4_000_000_762, "the same"),
    // No dedicated test: it takes two reordered replies with a large message between them.
    (5_000_003_172, "an overtaken reply counted as lost, and its sender was dropped from the in-sync set at once"),
    (5_000_003_581, "the same"),
    (5_000_003_601, "the same"),
    (5_000_004_279, "the same"),
    (5_000_004_294, "the same"),
    (5_000_004_353, "the same"),
    (5_000_004_414, "the same"),
    // No dedicated test: it takes a first attempt that is rejected just before its deadline.
    (5_000_004_422, "a retry that ran out of time on a saturated link reported its owner as unresponsive"),
    (5_000_005_242, "a write was executed with less time left than its replication needed"),
    (5_000_005_590, "the same"),
    (5_000_005_701, "the same"),
    (5_000_010_260, "a write on a saturated link ended with an unknown outcome"),
    (5_000_010_277, "the same"),
    (5_000_010_754, "the same"),
    (5_000_011_083, "the same"),
    // No dedicated test: it takes an owner with only small writes, whose followers send large ones.
    (5_000_010_747, "a follower was dropped because its reply queued behind its own large messages"),
    // A bug in the simulation.
    (5_000_010_409, "a takeover kept a lagging survivor for a majority, and the writes it lacked counted as committed"),
    (5_000_010_658, "the same"),
    (
        5_000_021_455,
        "a ring that took its bucket back from a separate ring, which had stopped, counted as a second owner",
    ),
];
