#!/usr/bin/env bash
# Builds the program of the last release in tests/previous-version, or with --all of each, for the upgrade tests. The
# result is target/previous/nats-ring-COMMIT, named by the first seven digits of the commit.
#
# The sources come from `git archive`. The releases are built in one workspace with
# an empty copy of the current crate. They therefore compile in parallel, and reuse the dependencies that were compiled for
# the tests in the profile that NATS_RING_PROFILE names (dev).
#
# NATS_RING_RELEASE_CACHE names a folder in which clones share the programs. Nothing else outside target/ is written.
#
# Without the git history the script only warns. With NATS_RING_REQUIRE_PREVIOUS=1 it fails.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

target=$PWD/${CARGO_TARGET_DIR:-target}
case ${CARGO_TARGET_DIR:-} in /*) target=$CARGO_TARGET_DIR ;; esac
into=$target/previous
profile=${NATS_RING_PROFILE:-dev}
cache=${NATS_RING_RELEASE_CACHE:+$NATS_RING_RELEASE_CACHE/$profile}

say() { printf 'scripts/previous.sh: %s\n' "$*"; }

# Nothing can be built: loud, and fatal only where it is required.
without() {
    say "**** $1: the upgrade tests cannot be run ****" >&2
    [ "${NATS_RING_REQUIRE_PREVIOUS:-0}" != 1 ] || { say "NATS_RING_REQUIRE_PREVIOUS=1 asks for it" >&2; exit 1; }
    exit 0
}

# Copies a manifest, leaving only the tables whose names match the regular expression $1.
tables() { awk -v wanted="^[[]($1)[]]$" '/^\[/ { keep = $0 ~ wanted } keep && !/^default-run/'; }

# Lets a manifest use the locked versions of SQLite and jemalloc, so that their C code is not compiled a second time.
with_any_c_libraries() { sed -E '/^(rusqlite|tikv-jemalloc[a-z-]*) = /s/version = "[^"]*"/version = "*"/'; }

[ "$(git rev-parse --show-prefix 2>/dev/null || echo none)" = "" ] ||
    without "this folder is no clone of the repository, so there is no earlier commit (a source archive?)"

releases=$(tail -n 1 tests/previous-version)
[ "${1:-}" != --all ] || releases=$(cat tests/previous-version)

missing=()
while read -r commit; do
    [ ! -x "$into/nats-ring-${commit:0:7}" ] || continue
    if [ -n "$cache" ] && [ -x "$cache/$commit" ]; then
        mkdir -p "$into"
        cp "$cache/$commit" "$into/nats-ring-${commit:0:7}"
        continue
    fi
    if ! git rev-parse --verify --quiet "$commit^{commit}" >/dev/null; then
        [ "$(git rev-parse --is-shallow-repository)" = true ] &&
            without "commit $commit is not in this shallow clone; 'git fetch --unshallow' brings the history"
        without "there is no commit $commit"
    fi
    missing+=("$commit")
done <<<"$releases"
if [ ${#missing[@]} = 0 ]; then
    say "built already"
    exit 0
fi

source=$into/source
rm -rf "$source"
mkdir -p "$source/crates/current/src" "$source/crates/current/examples"
cp Cargo.lock "$source"
# With other profiles than the current ones, every dependency would be compiled a second time.
{
    printf '[workspace]\nresolver = "3"\nmembers = ["crates/*"]\n\n'
    tables 'profile.*' <Cargo.toml
} >"$source/Cargo.toml"
# Building an example gives the dependencies the same features as in the tests.
tables 'package|lib|features|dependencies|dev-dependencies' <Cargo.toml >"$source/crates/current/Cargo.toml"
echo '//! Empty.' >"$source/crates/current/src/lib.rs"
echo 'fn main() {}' >"$source/crates/current/examples/empty.rs"
for commit in "${missing[@]}"; do
    name=nats-ring-${commit:0:7}
    mkdir "$source/crates/$name"
    # -m: with the commit's own modification times, cargo could mistake the files for those of an earlier build.
    git archive --format=tar "$commit" | tar -x -m -C "$source/crates/$name"
    # The members of a workspace need different names. The program is named after its package.
    git show "$commit:Cargo.toml" | tables 'package|lib|features|dependencies' |
        sed "s/^name = \"nats-ring\"$/name = \"$name\"/" | with_any_c_libraries >"$source/crates/$name/Cargo.toml"
done
(
    cd "$source"
    # The programs go to a folder of their own, and dependencies to the folder that the tests use.
    CARGO_TARGET_DIR=$into/target CARGO_BUILD_BUILD_DIR=$target CARGO_INCREMENTAL=0 \
        cargo build --profile "$profile" --workspace --bins --example empty
)
folder=$profile # cargo's own name for it
[ "$profile" != dev ] || folder=debug
for commit in "${missing[@]}"; do
    mv "$into/target/$folder/nats-ring-${commit:0:7}" "$into"
    if [ -n "$cache" ]; then
        # Renamed, so that another clone never sees a partial file.
        mkdir -p "$cache"
        cp "$into/nats-ring-${commit:0:7}" "$cache/$commit.$$"
        mv "$cache/$commit.$$" "$cache/$commit"
    fi
done
rm -rf "$source" "$into/target"
say "built ${missing[*]} in $SECONDS s"
