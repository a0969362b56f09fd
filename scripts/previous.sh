#!/usr/bin/env bash
# Builds the program of the release in tests/previous-version, for the upgrade tests. The result is
# target/previous/nats-ring-COMMIT, named by the first seven digits of the commit.
#
# The sources come from `git archive`, with the release's own lock file. The build reuses each dependency that was
# compiled for the tests in the same version, and in the profile that NATS_RING_PROFILE names (dev).
#
# NATS_RING_RELEASE_CACHE names a folder in which clones share the program. Nothing else outside target/ is written.
#
# Without the git history the script only warns. With NATS_RING_REQUIRE_PREVIOUS=1 it fails.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# All of the program's features but jemalloc, which compiles slowly. With fewer, the dependencies would have other
# features than in the tests, and more of them would be compiled a second time.
FEATURES=postgres,otlp-exporter

target=$PWD/${CARGO_TARGET_DIR:-target}
case ${CARGO_TARGET_DIR:-} in /*) target=$CARGO_TARGET_DIR ;; esac
into=$target/previous
profile=${NATS_RING_PROFILE:-dev}
cache=${NATS_RING_RELEASE_CACHE:+$NATS_RING_RELEASE_CACHE/$profile}

commit=$(cat tests/previous-version)
program=$into/nats-ring-${commit:0:7}

say() { printf 'scripts/previous.sh: %s\n' "$*"; }

# Nothing can be built: loud, and fatal only where it is required.
without() {
    say "**** $1: the upgrade tests cannot be run ****" >&2
    [ "${NATS_RING_REQUIRE_PREVIOUS:-0}" != 1 ] || { say "NATS_RING_REQUIRE_PREVIOUS=1 asks for it" >&2; exit 1; }
    exit 0
}

[ "$(git rev-parse --show-prefix 2>/dev/null || echo none)" = "" ] ||
    without "this folder is no clone of the repository, so there is no earlier commit (a source archive?)"

mkdir -p "$into"
if [ ! -x "$program" ] && [ -n "$cache" ] && [ -x "$cache/$commit" ]; then
    cp "$cache/$commit" "$program"
fi
if [ -x "$program" ]; then
    say "built already"
    exit 0
fi

if ! git rev-parse --verify --quiet "$commit^{commit}" >/dev/null; then
    [ "$(git rev-parse --is-shallow-repository)" = true ] &&
        without "commit $commit is not in this shallow clone; 'git fetch --unshallow' brings the history"
    without "there is no commit $commit"
fi

source=$into/source
rm -rf "$source"
mkdir "$source"
# -m: with the commit's own modification times, cargo could mistake the files for those of an earlier build.
git archive --format=tar "$commit" | tar -x -m -C "$source"
(
    cd "$source"
    # The program goes to a folder of its own, and dependencies to the folder that the tests use.
    CARGO_TARGET_DIR=$into/target CARGO_BUILD_BUILD_DIR=$target CARGO_INCREMENTAL=0 \
        cargo build --locked --profile "$profile" --bin nats-ring --no-default-features --features "$FEATURES"
)
folder=$profile # cargo's own name for it
[ "$profile" != dev ] || folder=debug
mv "$into/target/$folder/nats-ring" "$program"
if [ -n "$cache" ]; then
    # Renamed, so that another clone never sees a partial file.
    mkdir -p "$cache"
    cp "$program" "$cache/$commit.$$"
    mv "$cache/$commit.$$" "$cache/$commit"
fi
rm -rf "$source" "$into/target"
say "built $commit in $SECONDS s"
