# What people and the checks run. `make help` lists it. Nothing here changes anything outside this folder.
#   verify is read-only: it says what is wrong. fix mends what a program can mend.

CARGO ?= cargo
DENY_VERSION := 0.19.0
INSTALL ?= nats/install.sh
TARGET := $(or $(CARGO_TARGET_DIR),target)
BINARY ?= $(TARGET)/release/nats-ring
RUN_DIR ?= $(TARGET)/run
DEV_FLAGS ?=
# How people's programs are built, and how all of `make verify` is: see .cargo/config.toml.
RELEASE := --release --locked
CHECKS := --profile checks --locked
# The crate optimised, for what computes for long; its dependencies are those of the rest. What is finished lies apart, so that
# the tests that run beside keep their node.
OPTIMISED := $(CHECKS) --target-dir '$(TARGET)/optimised' --config profile.checks.package.nats-ring.opt-level=2
OPTIMISED_CARGO := CARGO_BUILD_BUILD_DIR='$(abspath $(TARGET))' $(CARGO)

# The test programs: files and folders of tests/. What is not named here runs beside no other test, as a new file does.
TESTS := $(patsubst tests/%.rs,%,$(wildcard tests/*.rs)) $(patsubst tests/%/main.rs,%,$(wildcard tests/*/main.rs))
# Compute only: a little, and for long.
COMPUTING := architecture protocol released
COMPUTING_LONG := cache_memory memory
# Wait, for servers and leases, most of the time: so many of their tests at once.
WAITING := embedded processes faults plain_clients
WAITING_AT_ONCE := 4
# Run by steps of their own.
PROGRAMS := allocations campaign sim
# The benches: these have limits in their short form, too, and are optimised for that. The last takes the whole machine for minutes.
BENCHES_CHECKED := instructions routed_get simulation
BENCHES := $(filter-out $(BENCHES_CHECKED) large_rings,$(patsubst benches/%.rs,%,$(wildcard benches/*.rs)))
ALONE := $(filter-out $(COMPUTING) $(COMPUTING_LONG) $(WAITING) $(PROGRAMS),$(TESTS))
BUILD_TESTS := $(CARGO) test $(CHECKS) --no-run --lib --bins $(patsubst %,--test %,$(filter-out $(COMPUTING_LONG) sim,$(TESTS)))
# A test program that `make build` made, to be run without cargo, which would wait for whatever is compiled beside it.
built = "$$(grep -o '[^(]*/deps/$(1)-[0-9a-f]*' '$(TARGET)/checks/test-programs')"

.DEFAULT_GOAL := help
.PHONY: help run test verify fix bench bench-check table guards-table large memory rules openapi monitoring explore install clients previous faults busy sim sim-guards
.PHONY: format-check clippy docs light deny build build-optimised test-computing test-waiting test-alone bench-short sim-short faults-short busy-short

help: ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-13s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

run: install ## nats-ring dev: NATS and three nodes on :8081 to :8083, until Ctrl-C; flags in DEV_FLAGS
	$(CARGO) build --release --bin nats-ring
	@exec $(BINARY) dev --logs '$(RUN_DIR)' $(DEV_FLAGS)

test: install clients ## every test, real NATS servers included
	@start=$$(date +%s); \
	$(CARGO) test --locked; status=$$?; \
	echo "make test: $$(($$(date +%s) - start)) s"; exit $$status

verify: ## everything a change must pass; changes nothing
	@MAKE='$(MAKE)' scripts/verify.sh

fix: ## formats, and mends what clippy can mend
	$(CARGO) fmt
	$(CARGO) clippy --fix --allow-dirty --allow-staged --all-targets
	$(CARGO) fmt

memory: install ## resident memory of nodes filled as fast as they take it; MEMORY_MIB=1024 FILL_SECONDS=20
	$(CARGO) build --release --locked --bin nats-ring
	NATS_RING_PROGRAM='$(BINARY)' MEMORY_MIB='$(or $(MEMORY_MIB),1024)' FILL_SECONDS='$(or $(FILL_SECONDS),20)' \
		$(CARGO) test --locked --test node_memory -- --nocapture

rules: ## the rules of ring and copies against worlds drawn from seeds: all of them, optimised; the checks play a tenth
	$(CARGO) test --release --locked --lib -- ring::machine:: replica::

openapi: install clients ## requests drawn from /openapi.json for some minutes, answers judged by it; the checks make a few
	NATS_RING_REQUIRE_CLIENTS=1 OPENAPI_EXAMPLES='$(or $(OPENAPI_EXAMPLES),100)' $(CARGO) test --locked --test processes openapi

monitoring: ## writes the Prometheus rules and the Grafana board of deploy/ from docs/reference/metrics.md
	NATS_RING_WRITE_MONITORING=1 $(CARGO) test --locked --test processes rules_and_board

guards-table: ## writes the table of docs/internals/guards.md from src/types/guard.rs
	NATS_RING_WRITE_GUARDS=1 $(CARGO) test --locked --test architecture table_of_guards

explore: ## every interleaving of a small ring; EXPLORE=<scenario>, EXPLORE_LIMIT=<situations>, 20 million unless told
	EXPLORE='$(or $(EXPLORE),every)' $(CARGO) test --release --locked --lib as_far_as_is_asked -- --nocapture

bench: table ## the table, then all other measurements; the figures and how to read them are in docs/
	$(CARGO) bench --benches

bench-check: install ## fails where requests have become dearer: allocations, messages, instructions, and ratios beside bare NATS
	$(CARGO) test $(CHECKS) --test allocations
	$(OPTIMISED_CARGO) test $(OPTIMISED) --test memory costs::
	NATS_RING_BENCH_SHORT=1 $(OPTIMISED_CARGO) bench $(OPTIMISED) $(BENCHES_CHECKED:%=--bench %)

table: install ## the program beside baselines and peers, into docs/reference/performance.md; ONLY='http writes' ROUNDS=5 SECONDS_EACH=2
	$(CARGO) build $(RELEASE) --features baselines --bins
	@scripts/olric.sh
	python3 -B benches/table/table.py $(ONLY)

large: install ## how long a large ring takes to start, and what it costs; NODES=100 PARTITIONS=4096 BUSY=2 PROCESSES=1 IDLE=30
	NODES='$(or $(NODES),100)' PARTITIONS='$(or $(PARTITIONS),4096)' BUSY='$(BUSY)' PROCESSES='$(PROCESSES)' IDLE='$(IDLE)' \
		$(CARGO) bench --locked --bench large_rings

faults: install ## breaks processes, servers and links of a ring under clients, judges what they saw; MINUTES=10 SEED=7
	$(CARGO) build $(RELEASE) --example fenced_writer
	MINUTES='$(MINUTES)' SEED='$(SEED)' PLANT='$(PLANT)' $(CARGO) test $(RELEASE) --test campaign -- faults

busy: install ## a ring while other processes take the whole machine: nobody is evicted; MINUTES=5
	MINUTES='$(MINUTES)' $(CARGO) test $(RELEASE) --test campaign -- busy

sim: ## simulated rings: SEEDS=a..b a campaign, nothing to go on with the last one, SEED=n one seed with its timeline
ifdef SEED
	SIM_SEED='$(SEED)' $(CARGO) test --release --locked --test sim one_seed -- --exact --nocapture
else
	SIM_SEEDS='$(SEEDS)' $(CARGO) test --release --locked --test sim campaign -- --exact --nocapture
endif

sim-guards: ## searches, for each guard of the protocol, the seed that breaks without it; GUARDS=a,b+c for some
	SIM_GUARDS='$(or $(GUARDS),all)' $(CARGO) test --release --locked --test sim guards::search_asked -- --exact --nocapture

install: ## nats-server, and the nats command line where it can be had, into nats/.bin
	@$(INSTALL)

clients: ## the clients that the programs of docs/guides/clients.md use, into target/clients; and the databases of the tests
	@scripts/client_deps.sh
	@scripts/databases.sh
	@scripts/promtool.sh

previous: ## the released program that tests/previous-version names, into target/previous: the rolling upgrade starts from it
	@scripts/previous.sh

# The steps of `make verify`; scripts/verify.sh has their order, and what runs beside what.
format-check:
	$(CARGO) fmt --check

# The campaign is no test to cargo, see Cargo.toml: it has to be named.
clippy:
	$(CARGO) clippy $(CHECKS) --all-targets --features baselines --test campaign -- -D warnings

docs:
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(CHECKS) --no-deps --all-features

# What embedders compile who want neither the program nor HTTP.
light:
	$(CARGO) clippy $(CHECKS) --lib --no-default-features -- -D warnings

deny:
	@$(CARGO) deny --version >/dev/null 2>&1 || \
		{ echo "cargo-deny is missing: cargo install --debug --locked cargo-deny --version $(DENY_VERSION)"; exit 1; }
	$(CARGO) deny --log-level error check bans licenses sources

# What the tests on real servers run, the short benches, and the released program with the same dependencies. What is optimised is
# built beside those tests, which wait most of the time.
build:
	$(BUILD_TESTS)
	@$(BUILD_TESTS) 2>'$(TARGET)/checks/test-programs'
	$(CARGO) build $(CHECKS) --examples
	$(CARGO) bench $(CHECKS) --no-run $(BENCHES:%=--bench %)
	@NATS_RING_PROFILE=checks scripts/previous.sh

build-optimised:
	$(OPTIMISED_CARGO) test $(OPTIMISED) --no-run $(COMPUTING_LONG:%=--test %) --test sim $(BENCHES_CHECKED:%=--bench %)

test-computing:
	$(CARGO) test $(CHECKS) --lib --bins $(COMPUTING:%=--test %)
	$(OPTIMISED_CARGO) test $(OPTIMISED) $(COMPUTING_LONG:%=--test %)
	$(CARGO) test $(CHECKS) --doc

test-waiting: install clients build
	$(foreach test,$(WAITING),$(call built,$(test)) --test-threads $(WAITING_AT_ONCE) &&) true

test-alone: install
	$(CARGO) test $(CHECKS) $(ALONE:%=--test %)

# Every seed that once broke something, or breaks without a guard; then five hundred others. Lower ones read from no copy.
sim-short:
	SIM_KNOWN=all $(OPTIMISED_CARGO) test $(OPTIMISED) --test sim
	SIM_SEEDS=501..1001 $(OPTIMISED_CARGO) test $(OPTIMISED) --test sim campaign -- --exact --nocapture

# Shows that the benches run, not how fast they are: a second or two each.
bench-short: install
	NATS_RING_BENCH_SHORT=1 $(CARGO) bench $(CHECKS) $(BENCHES:%=--bench %)

# Real faults for two minutes, one on each topology. `make faults` goes on for as long as it is told.
faults-short: install build
	MINUTES=2 SEED='$(or $(SEED),1)' $(call built,campaign) faults

# Full load for half a minute.
busy-short: install
	MINUTES=0.5 $(CARGO) test $(CHECKS) --test campaign -- busy

# For .ci/run, so that the version is written down once.
.PHONY: deny-version
deny-version:
	@echo $(DENY_VERSION)
