//! Decides which make target runs a test. CONTRIBUTING.md says which tier a new test belongs to.

/// Test programs that `make test` does not build.
const CHECKS_PROGRAMS: &[&str] = &["cache_memory", "faults", "model", "ui"];

/// `make sim-short` runs this program, with more seeds than the runner would.
const SIMULATION: &str = "sim";
pub const SIMULATION_TARGET: &str = "sim-short";

/// Name prefixes of the tests that `make test` leaves to `make checks`, although it builds their program.
const CHECKS: &[&str] = &[
    // These need a tool that `make test` does not install.
    "embedded::store_conformance::edited::",
    "processes::client_snippets::",
    "processes::deploy::",
    "processes::manual::examples_run_as_shown::assistant",
    "processes::manual::examples_run_as_shown::auction",
    "processes::manual::examples_run_as_shown::jobs",
    "processes::monitoring::promtool_",
    "processes::monitoring::rules_fire_",
    "processes::nginx::",
    "processes::openapi::",
    "processes::servers::",
    "processes::workers::examples::counts_move_",
    "processes::workers::examples::the_python_",
    "processes::workers::frameworks::",
    "processes::workers::prepare::the_oldest_server",
    "processes::workers::stateful::assistant::",
    "processes::workers::stateful::examples::a_seat_",
    "processes::workers::stateful::examples::an_unreadable_",
    "processes::workers::stateful::examples::counts_survive_",
    "processes::workers::stateful::failing_handlers::",
    "processes::workers::stateful::job_frameworks::",
    "processes::workers::stateful::recipes::",
    "processes::workers::stateful::saga::",
    "processes::workers::stateful::schema::",
    "processes::workers::stateful::sends::the_guides_",
    "processes::workers::stateful::wallet::",
    "processes::workers::streams::status::a_lag_that_may_",
    // These need the program of the previous release.
    "processes::plain_replies::upgrade::",
    "processes::stateful_members::upgrade::",
    "processes::workers::upgrade::",
    // These need an optimised library or jemalloc.
    "memory::backing_writes::acknowledged_writes_reach_",
    "memory::busy_handoffs::",
    "memory::catch_up::",
    "memory::determinism::",
    "memory::garbage_collection::",
    "memory::loading::skewed_reads_",
    "memory::planner::the_largest_ring_",
    "memory::slow_drain::",
    "memory::small_nodes::",
    "memory::state::job_crashes::a_job_that_kills_",
    "memory::state::job_grace::a_rolling_",
    "memory::testing_kit::a_simulated_idle_hour_",
    "memory::warm_start::",
    "memory::withdrawal::withdrawals_at_any_moment_",
    "processes::admission::",
    "processes::workers::exclusive::",
    "processes::workers::stateful::disks::",
    "processes::workers::stateful::faults::",
    "processes::workers::stateful::isolation::resources::",
    "processes::workers::stateful::isolation::hanging_",
    "processes::workers::stateful::isolation::crashes_",
    "processes::workers::stateful::job_responses::memory::",
    // These inject faults or wait for long timeouts. `make test` has the ordinary use of the same features.
    "embedded::hook_faults::",
    "embedded::store_conformance::cluster::",
    "processes::admin::",
    "processes::blocked_output::",
    "processes::commands::backup::",
    "processes::commands::health::",
    "processes::commands::lock_script::no_step_",
    "processes::commands::rolling_restart::",
    "processes::data_dir::",
    "processes::databases::",
    "processes::dedup::",
    "processes::dev::",
    "processes::elections::",
    "processes::journal::",
    "processes::membership::",
    "processes::nats_changes::",
    "processes::postgres::tls::",
    "processes::rejoin::",
    "processes::release_flush::",
    "processes::reservations::",
    "processes::sqlite_stores::",
    "processes::stored_data::of_0_1::",
    "processes::stored_data::of_0_2::",
    "processes::stored_data::of_0_3::",
    "processes::stored_data::of_0_4::",
    "processes::stored_data::of_0_5::",
    "processes::stored_data::of_0_6::",
    "processes::stored_data::of_0_7::",
    "processes::workers::batches::a_message_that_restarts_",
    "processes::workers::consumer::",
    "processes::workers::rolling_deploy::",
    "processes::workers::sidecar::",
    "processes::workers::stateful::backup::",
    "processes::workers::stateful::batches::only_the_item_",
    "processes::workers::stateful::message_lists::only_the_message_",
    "processes::workers::stateful::capacity::scaling::",
    "processes::workers::stateful::contract::a_stream_that_could_",
    "processes::workers::stateful::defaults::",
    "processes::workers::stateful::job_interruptions::",
    "processes::workers::stateful::jobs::a_job_that_keeps_",
    "processes::workers::stateful::jobs::a_running_job_does_not_",
    "processes::workers::stateful::jobs::a_timer_that_keeps_",
    "processes::workers::stateful::lost_bucket::",
    "processes::workers::stateful::node_crashes::",
    "processes::workers::stateful::planned_stops::",
    "processes::workers::stateful::recovery::",
    "processes::workers::stateful::renamed_nodes::",
    "processes::workers::stateful::stream_controls::",
    "processes::workers::stateful::streams::",
    "processes::workers::stateful::supervision::",
    "processes::workers::stateful::worker_failures::",
    "processes::workers::stream_changes::",
    "processes::workers::streams::dead_letters::",
    "processes::workers::streams::intake::",
    "processes::workers::streams::losses::",
    "processes::workers::streams::mirrors::",
    "processes::workers::streams::permissions::",
    "processes::workers::streams::reading::",
    "processes::workers::streams::redrive::",
    "processes::workers::streams::stalls::",
];

/// Name prefixes of the tests that are left to `make release-check`. Each group takes a minute or more, most of them
/// need the machine to themselves, and the second tier has shorter tests of the same code.
const RELEASE_CHECK: &[&str] = &[
    "faults::drill::",
    "faults::edited_bucket::",
    "faults::moves::",
    "faults::partial_network::",
    "faults::slow_links::",
    "memory::determinism::another_process_",
    "memory::planner::histories_",
    "memory::planner::replicated_histories_",
    "memory::small_nodes::after_a_restart_of_the_ring_a_small_",
    "memory::small_nodes::moves_among_nodes_",
    "processes::admission::peak::",
    "processes::node_memory::",
    "processes::postgres::failover::",
    "processes::workers::exclusive::no_message_of_a_prepared_",
    "processes::workers::stateful::generated::",
    "ui::a_large_ring_",
];

/// Ends the name of a test that repeats another on the oldest supported server, which `make test` does not install.
const OLDEST_SERVER: &str = "::oldest";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tier {
    Test,
    Checks,
    ReleaseCheck,
}

impl Tier {
    /// The tier of a test, given its full name.
    pub fn of(name: &str) -> Self {
        if RELEASE_CHECK.iter().any(|prefix| name.starts_with(prefix)) {
            return Self::ReleaseCheck;
        }

        let is_listed = CHECKS.iter().any(|prefix| name.starts_with(prefix)) || name.ends_with(OLDEST_SERVER);
        if is_listed || CHECKS_PROGRAMS.contains(&program_of(name)) { Self::Checks } else { Self::Test }
    }

    pub fn has_tests_in(self, program: &str) -> bool {
        let is_listed_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| program_of(prefix) == program);

        match self {
            Self::Test => !CHECKS_PROGRAMS.contains(&program) && program != SIMULATION,
            Self::Checks => CHECKS_PROGRAMS.contains(&program) || is_listed_in(CHECKS),
            Self::ReleaseCheck => is_listed_in(RELEASE_CHECK),
        }
    }

    /// Cargo's flags for the examples that the tier's tests start.
    pub fn examples(self) -> &'static [&'static str] {
        match self {
            Self::Test => &["--examples"],
            Self::Checks | Self::ReleaseCheck => &["--example", "fenced_writer", "--example", "stateful"],
        }
    }

    /// Unoptimised nodes need more of a core.
    pub fn waiting_jobs_per_core(self) -> usize {
        match self {
            Self::Test => 2,
            Self::Checks | Self::ReleaseCheck => 3,
        }
    }

    /// The target that runs only the runner's part of the tier.
    pub fn make_target(self) -> &'static str {
        match self {
            Self::Test => "test",
            Self::Checks => "test-long",
            Self::ReleaseCheck => "test-release",
        }
    }
}

/// A listed prefix that matches none of `names`, although they include its program. Its tests were probably renamed.
pub fn stale_prefix(names: &[&str]) -> Option<&'static str> {
    let is_built = |prefix: &str| names.iter().any(|name| program_of(name) == program_of(prefix));
    let matches = |prefix: &str| names.iter().any(|name| name.starts_with(prefix));

    CHECKS.iter().chain(RELEASE_CHECK).copied().find(|prefix| is_built(prefix) && !matches(prefix))
}

/// The make target that runs a test, given its full name.
pub fn target_of(name: &str) -> &'static str {
    if program_of(name) == SIMULATION { SIMULATION_TARGET } else { Tier::of(name).make_target() }
}

/// The make target for a filter that starts with a program that `make test` does not build.
pub fn target_of_program(filter: &str) -> Option<&'static str> {
    let program = program_of(filter);
    let is_later = CHECKS_PROGRAMS.contains(&program) || program == SIMULATION;

    is_later.then(|| target_of(filter))
}

pub fn is_built_by_its_tier(name: &str) -> bool {
    Tier::of(name).has_tests_in(program_of(name))
}

fn program_of(name: &str) -> &str {
    name.split_once("::").map_or(name, |(program, _)| program)
}
