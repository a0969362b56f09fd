#!/usr/bin/env bash
# The program as an earlier commit has it, into target/previous/nats-ring: tests/rolling_upgrade.rs runs it beside today's.
#   scripts/previous.sh [COMMIT]     default: the release that tests/previous-version names
# Built from `git archive`, so neither uncommitted changes nor the checked-out tree matter; nothing outside target/ is written.
# Its dependencies are those of today's tests, compiled once for both, in the profile that NATS_RING_PROFILE names (dev): the
# versions of today's Cargo.lock, with the features that today's crate asks for, which an example is built beside.
# Without the history it says what is missing; with NATS_RING_REQUIRE_PREVIOUS=1 that is a failure.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

target=$PWD/${CARGO_TARGET_DIR:-target}
case ${CARGO_TARGET_DIR:-} in /*) target=$CARGO_TARGET_DIR ;; esac
into=$target/previous
profile=${NATS_RING_PROFILE:-dev}

say() { printf 'scripts/previous.sh: %s\n' "$*"; }

# Nothing can be built: loud, and fatal only where it is required.
without() {
    say "**** $1: tests/rolling_upgrade.rs cannot be run ****" >&2
    [ "${NATS_RING_REQUIRE_PREVIOUS:-0}" != 1 ] || { say "NATS_RING_REQUIRE_PREVIOUS=1 asks for it" >&2; exit 1; }
    exit 0
}

wanted=${1:-$(head -n 1 tests/previous-version)}

[ "$(git rev-parse --show-prefix 2>/dev/null || echo none)" = "" ] ||
    without "this folder is no clone of the repository, so there is no earlier commit (a source archive?)"
if ! commit=$(git rev-parse --verify --quiet "$wanted^{commit}"); then
    [ "$(git rev-parse --is-shallow-repository)" = true ] &&
        without "commit $wanted is not in this shallow clone; 'git fetch --unshallow' brings the history"
    without "there is no commit $wanted"
fi

if [ -x "$into/nats-ring" ] && [ "$(cat "$into/commit" 2>/dev/null || true)" = "$commit" ]; then
    say "$wanted ($commit) is built already"
    exit 0
fi

begin=$(date +%s)
rm -rf "$into/nats-ring" "$into/commit" "$into/source"
mkdir -p "$into/source"
# -m: files are as old as this build. With the commit's own times cargo would take them for what it built before.
git archive --format=tar "$commit" | tar -x -m -C "$into/source"
# Today's settings of cargo hold, which lie above: others would have the shared dependencies built anew by turns.
rm -rf "$into/source/.cargo"
cp Cargo.lock "$into/source/Cargo.lock"
# Today's crate as far as its dependencies go: without the code, and the programs, tests and benches that have it.
mkdir -p "$into/source/today/src"
echo '//! Nothing.' >"$into/source/today/src/lib.rs"
sed -e '/^\[\[/,/^$/d' -e '/^default-run/d' Cargo.toml >"$into/source/today/Cargo.toml"
# Today's profiles replace the release's: with other settings, every dependency would be compiled a second time.
sed '/^\[profile\./,/^$/d' "$into/source/Cargo.toml" >"$into/source/manifest"
sed -n '/^\[profile\./,/^$/p' Cargo.toml >>"$into/source/manifest"
mv "$into/source/manifest" "$into/source/Cargo.toml"
cat >>"$into/source/Cargo.toml" <<END

[dev-dependencies.today]
package = "nats-ring"
path = "today"
features = ["testing", "guard-switches"]
END
(
    cd "$into/source"
    # What is finished goes elsewhere than today's; dependencies are found, or put, where today's tests have them. (Before
    # cargo 1.91, which does not know the variable, they are built anew.) With an example they have the tests' features, too.
    CARGO_TARGET_DIR=$into/target CARGO_BUILD_BUILD_DIR=$target CARGO_INCREMENTAL=0 \
        cargo build --profile "$profile" --bin nats-ring --example counter
)
folder=$profile # cargo's own name for it
[ "$profile" != dev ] || folder=debug
mv "$into/target/$folder/nats-ring" "$into/nats-ring"
rm -rf "$into/source" "$into/target"
printf '%s\n' "$commit" >"$into/commit"
say "$wanted ($commit) built in $(($(date +%s) - begin)) s"
