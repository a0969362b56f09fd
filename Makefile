# Commands for users, contributors and CI. `make help` lists them. Only `make test-tools` installs system packages.

CARGO ?= cargo
# sccache recognises a RUSTC_WORKSPACE_WRAPPER only if this variable is in its environment.
export CARGO
# rustc allocates with jemalloc, and is faster with huge pages. Our program's jemalloc reads another variable.
ifeq ($(shell uname),Linux)
export MALLOC_CONF ?= thp:always,metadata_thp:always
endif
DENY_VERSION := 0.22.3
INSTALL ?= nats/install.sh
TARGET := $(or $(CARGO_TARGET_DIR),$(CARGO_BUILD_TARGET_DIR),target)
BINARY ?= $(TARGET)/debug/nats-ring
RUN_DIR ?= $(TARGET)/run
DEV_FLAGS ?=
# `make run` and `make test` share one unoptimised build of the library. It lacks only jemalloc, which compiles slowly.
QUICK_FEATURES := --no-default-features --features nkeys,postgres,otlp-exporter,testing,guard-switches
QUICK_CARGO := RUSTC_WORKSPACE_WRAPPER='$(CURDIR)/scripts/first_build.sh' CARGO_TARGET_DIR='$(TARGET)' \
	TEST_FEATURES='$(QUICK_FEATURES)' $(CARGO)
RELEASE := --release --locked
# The shipped program is linked statically, so that it runs on any Linux base. These flags apply only to its last step.
WITH_GLIBC := -C target-feature=+crt-static -C link-arg=scripts/static_glibc.c -C link-arg=-Wl,--wrap=dlsym
STATIC = $(if $(findstring -linux-gnu,$(shell rustc -vV)),$(WITH_GLIBC))
BUILD_PROGRAM = $(CARGO) rustc $(RELEASE) --bin nats-ring
# The program keeps its symbols here, because benches/table/cores.py looks up functions by name.
BUILD_BASELINES = $(CARGO) build $(RELEASE) --features baselines --bin bare --bin hit-ratio && \
	$(BUILD_PROGRAM) --features baselines -- $(STATIC) -C strip=none
# --all-targets leaves out the targets that Cargo.toml marks `test = false`.
ALL_TARGETS := --all-targets --features baselines --test campaign --test runner --test installation --test distribution
# Cargo for the other tests: the same dependencies, the default features, and an optimised library.
TEST_CARGO := RUSTC_WORKSPACE_WRAPPER='$(CURDIR)/scripts/optimise_library.sh' $(CARGO)
# The counts in benches/instructions.rs are those of an incremental build, which sccache rejects.
BENCH_CARGO := RUSTC_WRAPPER= CARGO_INCREMENTAL=1 $(TEST_CARGO)
# Runs a command that can reach only its own loopback interface.
WITHOUT_NETWORK := bwrap --dev-bind / / --unshare-net --die-with-parent
# Makes two targets at once. Their recipes clear MAKEFLAGS, so that cargo keeps its own number of jobs.
BOTH := --no-print-directory -j2

.DEFAULT_GOAL := help
.PHONY: help help-all run test test-tools test-install verify checks fix bench bench-check table guards-table large memory rules
.PHONY: features openapi monitoring explore install clients previous faults busy sim sim-state sim-sends sim-jobs sim-disks sim-bucket sim-watches sim-streams sim-memory sim-guards model deny-version
.PHONY: instructions build-release bench-workers bench-state bench-ui bench-overload lint test-long pgo
.PHONY: dist test-dist check-platforms build-profiling bench-backup release-check test-release
.PHONY: test-kubernetes
.PHONY: build-program server-beside install-beside
.PHONY: format-check clippy docs light deny build-tests build-checks bench-short sim-short sim-long faults-short busy-short

# `##` describes a common target, and `###` any other.
list_targets = awk -F ':.* $(1) ' '/^[a-z-]+:.* $(1) / { printf "  make %-13s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))
COMMON := \#\#

help:
	@$(call list_targets,$(COMMON))

help-all: ## list all targets
	@$(call list_targets,$(COMMON)+)

run: ## build and start NATS and three nodes on :8081 to :8083; DEV_FLAGS='--nodes 5'
	@$(MAKE) $(BOTH) server-beside build-program
	@exec '$(BINARY)' dev --logs '$(RUN_DIR)' $(DEV_FLAGS)

test: ## tier 1: test every feature, with real NATS servers; ONLY='http lib::cache' selects tests by name
	@$(MAKE) $(BOTH) install-beside build-tests
	@$(QUICK_CARGO) test --locked $(QUICK_FEATURES) --test runner -- $(ONLY)

test-long: install clients previous ### run the remaining tests and the upgrade from the previous release; takes ONLY
	$(TEST_CARGO) test --locked --test runner -- --tier=checks $(ONLY)

test-release: install clients ### run the longest tests; takes ONLY
	$(TEST_CARGO) test --locked --test runner -- --tier=release-check $(ONLY)

test-tools: clients ## install every tool the tests use, so that none is skipped; uses apt-get for PostgreSQL, Chromium and others
	@$(INSTALL) --old-servers
	@scripts/databases.sh
	@scripts/nginx.sh
	@scripts/browser.sh
	@scripts/openapi_generator.sh
	@scripts/promtool.sh
	@scripts/compose.sh
	@scripts/dist_tools.sh

dist: build-release ## build the release archive for Linux and its checksum, in target/dist
	scripts/dist.sh '$(TARGET)/release/nats-ring' '$(TARGET)/dist'

test-dist: install ### run the release archive and the file systems of the images under bubblewrap
ifeq ($(shell uname),Linux)
	@$(MAKE) --no-print-directory dist
	NATS_RING_PROGRAM='$(abspath $(TARGET))/release/nats-ring' NATS_RING_DIST='$(abspath $(TARGET))/dist' \
		$(TEST_CARGO) test --locked --test distribution
else
	@echo '**** SKIPPED: the archive and the images are for Linux ****'
endif

test-kubernetes: $(if $(KUBE_CONTEXT),install build-release) ### disrupt the manifests' pods under load in a cluster; KUBE_CONTEXT=name
ifneq ($(KUBE_CONTEXT),)
	NATS_RING_PROGRAM='$(or $(NATS_RING_PROGRAM),$(TARGET)/release/nats-ring)' python3 -B tests/kubernetes/run.py
else
	@echo '**** SKIPPED: the Kubernetes test needs a cluster; name its kubectl context in KUBE_CONTEXT ****'
endif

check-platforms: ### type-check everything for macOS on Arm, and the program for Linux on Arm; runs nothing
	scripts/check_platform.sh aarch64-apple-darwin $(ALL_TARGETS)
	scripts/check_platform.sh aarch64-unknown-linux-gnu --bin nats-ring

test-install: install ### install the crate from its package and from a git URL, and use the program
	$(TEST_CARGO) test --locked --test installation -- --nocapture

features: ### lint the library with each of its cargo features alone
	for feature in http sqlite postgres nkeys opentelemetry testing cli otlp-exporter; do \
		$(CARGO) clippy --locked --lib --no-default-features --features internals,$$feature -- -D warnings || exit 1; done

checks: ## tier 2: linters, the simulation, the remaining tests, and the upgrade from the previous release
	@MAKE='$(MAKE)' scripts/verify.sh checks

release-check: ## tier 3: instruction counts, the archive, installation, long fault campaigns and 100 nodes
	@MAKE='$(MAKE)' scripts/verify.sh release-check

verify: test checks ## tiers 1 and 2: everything a change must pass

fix: ## format the code and apply clippy's fixes
	$(CARGO) fmt
	$(CARGO) clippy --fix --allow-dirty --allow-staged --all-targets
	$(CARGO) fmt

memory: install build-release ### resident memory of release nodes under write and client load; MEMORY_MIB=1024 FILL_SECONDS=20
	NATS_RING_PROGRAM='$(TARGET)/release/nats-ring' MEMORY_MIB='$(or $(MEMORY_MIB),1024)' FILL_SECONDS='$(or $(FILL_SECONDS),20)' \
		$(TEST_CARGO) test --locked --test processes node_memory:: -- --nocapture
	NATS_RING_PROGRAM='$(TARGET)/release/nats-ring' FULL_SIZE=1 \
		$(TEST_CARGO) test --locked --test processes -- --nocapture --test-threads=1 admission::peak::

rules: ### all seeds of the ring and replication model tests, optimised; `make test` runs a tenth
	$(CARGO) test --release --locked --lib -- ring::machine:: replica::

openapi: install clients ### check responses against /openapi.json with generated requests, for several minutes
	OPENAPI_EXAMPLES='$(or $(OPENAPI_EXAMPLES),100)' $(TEST_CARGO) test --locked --test processes openapi

monitoring: ### generate the Prometheus rules and Grafana dashboard in deploy/ from docs/reference/metrics.md
	NATS_RING_WRITE_MONITORING=1 $(QUICK_CARGO) test --locked $(QUICK_FEATURES) --test processes rules_and_board

guards-table: ### generate the table in tests/sim/guards.md from src/types/guard.rs
	NATS_RING_WRITE_GUARDS=1 $(QUICK_CARGO) test --locked $(QUICK_FEATURES) --test architecture table_of_guards

explore: ### model-check a small ring; EXPLORE=<scenario> EXPLORE_LIMIT=<states>, 20 million by default
	EXPLORE='$(or $(EXPLORE),every)' $(CARGO) test --release --locked --lib up_to_the_state_limit -- --nocapture

bench: table bench-workers bench-state ## `make table`, then all other benchmarks
	$(CARGO) bench --benches

bench-check: install instructions ### fail if requests need more allocations, messages or instructions than recorded
	$(BENCH_CARGO) test --locked --test allocations
	$(BENCH_CARGO) test --locked --test memory costs::
	NATS_RING_BENCH_SHORT=1 $(BENCH_CARGO) bench --profile test --locked --bench instructions --bench simulation
	NATS_RING_BENCH_SHORT=1 $(BENCH_CARGO) bench --profile test --locked --bench servers -- routed_get

# The targets are defined for the program as it is shipped, so this needs a release build.
instructions: install ### fail if the release program takes more instructions per command than its limits; SETTINGS='log state-message'
ifneq ($(shell command -v valgrind 2>/dev/null),)
	@$(MAKE) --no-print-directory $(if $(PROFILES),build-profiling,build-release)
	NATS_RING_PROGRAM='$(TARGET)/release/nats-ring' python3 -B benches/table/table.py --check $(SETTINGS)
else ifdef NATS_RING_REQUIRE_VALGRIND
	@echo 'valgrind is required, and missing'; exit 1
else
	@echo '**** SKIPPED: instructions are counted by valgrind, which is not installed ****'
endif

table: install ## benchmark against baselines and peers, into docs/reference/performance.md; ONLY='http writes' WRITE=1 ROUNDS=5
	$(BUILD_BASELINES)
	@$(if $(filter olric,$(or $(ONLY),olric)),scripts/olric.sh)
	python3 -B benches/table/table.py $(ONLY)

pgo: install ### build target/pgo/nats-ring with profile-guided optimisation; needs llvm-profdata
	scripts/pgo.sh

bench-workers: install clients ### benchmark stream consumers and the sidecar; ONLY='throughput batches sqlite idle retention prepared calls failover memory kafka' WRITE=1 ROUNDS=5
	$(BUILD_BASELINES)
	go -C benches/table/pcgroups build -o '$(abspath $(TARGET))/tools/bin/pcgroups-member'
	@$(if $(filter kafka,$(or $(ONLY),kafka)),scripts/kafka.sh)
	python3 -B benches/table/workers.py $(ONLY)

bench-state: install ### benchmark stateful workers; ONLY='restate sidecars library scale sends isolation jobs watches cursors memory disk starts release' WRITE=1 ROUNDS=5 BASELINE=<another target/release>
	$(BUILD_BASELINES)
	scripts/restate.sh
	$(WITHOUT_NETWORK) python3 -B benches/table/state_rates.py $(ONLY)

bench-backup: install build-release ### benchmark export and import against batches; WRITE=1
	NATS_RING_PROGRAM='$(abspath $(TARGET))/release/nats-ring' python3 -B benches/table/backup.py

bench-ui: install build-release ### cost of an open web UI for the node and the browser; NODES=3 PARTITIONS=64
	@scripts/browser.sh
	PATH='$(CURDIR)/nats/.bin':"$$PATH" NODE_PATH=target/tools/browser/node_modules NATS_SERVER=nats-server \
		CHROMIUM="$$(command -v "$${CHROMIUM:-chromium}")" PROGRAM='$(TARGET)/release/nats-ring' node tests/ui/cost.cjs

bench-overload: install build-release ### throughput at 100 Mbit/s under ten times the load that fits; VALUE_BYTES=250000 CONSISTENCY=quorum
	NATS_RING_PROGRAM='$(abspath $(TARGET))/release/nats-ring' VALUE_BYTES='$(VALUE_BYTES)' CONSISTENCY='$(CONSISTENCY)' \
		$(BENCH_CARGO) bench --profile test --locked --bench servers -- overload

large: install build-release ### start-up time and cost of a large ring; NODES=100 PARTITIONS=4096 BUSY=2 IDLE=30
	NATS_RING_PROGRAM='$(abspath $(TARGET))/release/nats-ring' NODES='$(or $(NODES),100)' PARTITIONS='$(or $(PARTITIONS),4096)' \
		BUSY='$(BUSY)' IDLE='$(IDLE)' $(BENCH_CARGO) bench --profile test --locked --bench servers -- large_rings

faults: install build-release ## inject faults into real processes, servers and links, and check what clients saw; MINUTES=10 SEED=7 WORKLOAD=cache|state
	$(TEST_CARGO) build --locked --example fenced_writer
	MINUTES='$(MINUTES)' SEED='$(SEED)' PLANT='$(PLANT)' WORKLOAD='$(WORKLOAD)' WITHOUT='$(WITHOUT)' \
		NATS_RING_PROGRAM='$(abspath $(TARGET))/release/nats-ring' $(TEST_CARGO) test --locked --test campaign -- faults

busy: install build-release ### check that no node is evicted while other processes saturate the CPUs; MINUTES=5
	MINUTES='$(MINUTES)' NATS_RING_PROGRAM='$(abspath $(TARGET))/release/nats-ring' \
		$(TEST_CARGO) test --locked --test campaign -- busy

sim: ## simulate rings: SEEDS=a..b starts a campaign, no argument resumes it, SEED=n prints one timeline
ifdef SEED
	SIM_SEED='$(SEED)' $(CARGO) test --release --locked --test sim one_seed -- --exact --nocapture
else
	SIM_SEEDS='$(SEEDS)' $(CARGO) test --release --locked --test sim campaign -- --exact --nocapture
endif

sim-state: ### simulate stateful rings; SEEDS=0..1000
	SIM_STATE_SEEDS='$(or $(SEEDS),0..1000)' $(TEST_CARGO) test --locked --test sim stateful_rings -- --nocapture

# A node that is killed within a process leaves its files open, so each process runs only 50 seeds.
SEED_GROUPS = echo '$(or $(SEEDS),0..1000)' | \
	awk -F '[.][.]' '{ while ($$1 + 50 < $$2) { print $$1 ".." ($$1 + 50); $$1 += 50 } print $$1 ".." $$2 }'

sim-sends: ### simulate sends between keys, with exports and imports; SEEDS=0..1000
	$(SEED_GROUPS) | xargs -I {} env SIM_SEND_SEEDS={} $(TEST_CARGO) test --locked --test sim sends_take_effect -- --nocapture

sim-jobs: ### simulate jobs, with exports and imports; SEEDS=0..1000
	$(SEED_GROUPS) | xargs -I {} env SIM_JOB_SEEDS={} $(TEST_CARGO) test --locked --test sim every_job_ends -- --nocapture

sim-disks: ### simulate bad disks and wrong clocks in stateful rings; SEEDS=0..1000, with the defaults from 1000000; WITHOUT=disks,clocks
	$(SEED_GROUPS) | xargs -I {} env SIM_DISK_SEEDS={} SIM_DISK_WITHOUT='$(WITHOUT)' \
		$(TEST_CARGO) test --locked --test sim no_single_disk -- --nocapture

sim-bucket: ### simulate the loss of a stateful ring's bucket, with lost or old files; SEEDS=0..1000
	$(SEED_GROUPS) | xargs -I {} env SIM_BUCKET_SEEDS={} $(TEST_CARGO) test --locked --test sim after_the_loss -- --nocapture

sim-watches: ### simulate watched reads; SEEDS=0..1000
	$(SEED_GROUPS) | xargs -I {} env SIM_WATCH_SEEDS={} $(TEST_CARGO) test --locked --test sim watchers_see -- --nocapture

sim-streams: ### simulate stream consumers; SEEDS=0..1000, with batches from 1000000, and several messages per turn from 2000000
	SIM_STREAM_SEEDS='$(or $(SEEDS),0..1000)' $(TEST_CARGO) test --locked --test sim stream_consumers -- --nocapture

sim-memory: ### simulate caches that are short of memory, with data directories; SEEDS=0..1000
	SIM_MEMORY_SEEDS='$(or $(SEEDS),0..1000)' $(TEST_CARGO) test --locked --test sim memory_pressure -- --nocapture

MODEL_TEST = cache_on_$(or $(DATABASE),sqlite)
model: ## check the cache against its model; SEEDS=1..1001 DATABASE=postgres WITHOUT=crashes, SEED=n prints one history
	MODEL_SEEDS='$(if $(SEED),$(SEED)..$(shell expr $(SEED) + 1),$(or $(SEEDS),1..1001))' MODEL_WITHOUT='$(WITHOUT)' \
		$(TEST_CARGO) test --locked --test model $(MODEL_TEST) -- --nocapture

sim-guards: ### find a seed that fails without each protocol guard; GUARDS=a,b+c selects guards
	SIM_GUARDS='$(or $(GUARDS),all)' $(CARGO) test --release --locked --test sim guards::search_asked -- --exact --nocapture

install: ### install nats-server and, if possible, the nats CLI into nats/.bin
	@$(INSTALL)

clients: ### install the Python, Go and JavaScript clients and checkers that the tests use into target/clients
	@scripts/client_deps.sh

previous: ### build the previous release, for the upgrade tests
	@scripts/previous.sh

# The steps of `make run` and `make test`. The tools give way to cargo, which often uses only one core.
server-beside:
	@nice -n 19 $(INSTALL) --no-cli

install-beside:
	@nice -n 19 $(INSTALL)

build-program:
	@MAKEFLAGS= $(QUICK_CARGO) build --locked --bin nats-ring $(QUICK_FEATURES)

build-tests:
	@MAKEFLAGS= $(QUICK_CARGO) test --locked $(QUICK_FEATURES) --test runner -- --no-run

# The steps of `make checks` and `make release-check`. scripts/verify.sh has their order and runs some side by side.
format-check:
	$(CARGO) fmt --check

clippy:
	$(CARGO) clippy --locked $(ALL_TARGETS) -- -D warnings

lint: ### lint and type-check the Python, JavaScript, TypeScript and Go code
	@scripts/lint/run.sh

docs:
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --no-deps --features testing

.PHONY: api api-record
api: ### compare the public API with tests/public-api.txt
	@scripts/api/run.sh check

api-record: ### add new public items to tests/public-api.txt; FORCE=1 also drops or changes recorded lines
	@scripts/api/run.sh $(if $(filter 1,$(FORCE)),force,write)

# The library alone, as embedders build it.
light:
	$(CARGO) clippy --locked --lib --no-default-features -- -D warnings
	$(CARGO) clippy --locked --lib --no-default-features --features internals -- -D warnings

deny:
	@$(CARGO) deny --version >/dev/null 2>&1 || \
		{ echo "cargo-deny is missing: cargo install --debug --locked cargo-deny --version $(DENY_VERSION)"; exit 1; }
	$(CARGO) deny --log-level error check bans licenses sources

build-release:
	$(BUILD_PROGRAM) -- $(STATIC)

# Compiles only src/main.rs again after a release build.
build-profiling: ### build target/release/nats-ring with its symbols, for a profiler
	$(BUILD_PROGRAM) -- $(STATIC) -C strip=none

# Built beforehand, so that no test on real servers waits for a compiler.
build-checks:
	$(TEST_CARGO) test --locked --no-run --test runner --test sim --test campaign
	$(TEST_CARGO) test --locked --test runner -- --tier=checks --no-run

# The ranges of seeds are: ordinary, with withdrawals, with slow links, with varied ways to the owner, with unequal
# memory, and with bursts. Seeds below 501 never read from replicas.
sim_campaigns = printf '%s\n' $(1) | xargs -I {} env SIM_SEEDS={} $(TEST_CARGO) test --locked --test sim campaign -- --exact --nocapture

sim-long: ### run the simulation's seeds of `make release-check`
	$(call sim_campaigns,601..1001 4000000020..4000000090 5000000030..5000000150)
	$(call sim_campaigns,6000000030..6000000120 7000000010..7000000040 8000000010..8000000060)
	SIM_STATE_SEEDS=36..66 $(TEST_CARGO) test --locked --test sim stateful_rings -- --nocapture
	$(MAKE) --no-print-directory sim-sends SEEDS=56..126
	$(MAKE) --no-print-directory sim-streams SEEDS=70..150
	$(MAKE) --no-print-directory sim-memory SEEDS=56..126

sim-short: ### run the simulation's seeds of `make checks`, which include every regression seed and guard seed
	SIM_KNOWN=all $(TEST_CARGO) test --locked --test sim
	$(call sim_campaigns,501..601 4000000000..4000000020 5000000000..5000000030)
	$(call sim_campaigns,6000000000..6000000030 7000000000..7000000010 8000000000..8000000010)
	SIM_STATE_SEEDS=6..36 $(TEST_CARGO) test --locked --test sim stateful_rings -- --nocapture
	$(MAKE) --no-print-directory sim-sends SEEDS=6..56
	$(MAKE) --no-print-directory sim-jobs SEEDS=6..66
	$(MAKE) --no-print-directory sim-disks SEEDS=4..54
	$(MAKE) --no-print-directory sim-disks SEEDS=1000000..1000020
	$(MAKE) --no-print-directory sim-bucket SEEDS=6..106
	$(MAKE) --no-print-directory sim-watches SEEDS=6..46
	SIM_STREAM_SEEDS=10..70 $(TEST_CARGO) test --locked --test sim stream_consumers -- --nocapture
	$(MAKE) --no-print-directory sim-streams SEEDS=1000010..1000040
	$(MAKE) --no-print-directory sim-streams SEEDS=2000010..2000040
	SIM_MEMORY_SEEDS=6..56 $(TEST_CARGO) test --locked --test sim memory_pressure -- --nocapture

# Shows that the benchmarks run, for a second or two each. It does not measure.
bench-short: install
	NATS_RING_BENCH_SHORT=1 $(BENCH_CARGO) bench --profile test --locked --bench servers -- \
		named_writes overload plain_hops recovery switch

# Three minutes of real faults: the cache on each topology, and stateful workers with a bad disk.
faults-short: install
	MINUTES=3 SEED='$(or $(SEED),1)' $(TEST_CARGO) test --locked --test campaign -- faults

# Half a minute under full CPU load.
busy-short: install
	MINUTES=0.5 $(TEST_CARGO) test --locked --test campaign -- busy

# For .ci/run, so that the version is written down once.
deny-version:
	@echo $(DENY_VERSION)
