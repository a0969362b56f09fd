#!/usr/bin/env bash
# Compares the library's public API with its record, or rewrites the record.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

RECORD=tests/public-api.txt

mode=${1:-}
cargo=${CARGO:-cargo}
target=${CARGO_TARGET_DIR:-${CARGO_BUILD_TARGET_DIR:-target}}
current=$target/api/current.txt
# The features of `make docs`, so that both use one build of the dependencies.
read -ra features <<<"${API_FEATURES:---features testing}"

list_api() {
    RUSTDOC=$PWD/scripts/api/rustdoc.sh "$cargo" rustdoc --locked --lib "${features[@]}" -- \
        -Z unstable-options --output-format json --cap-lints allow

    mkdir -p "$target/api"
    "$cargo" run --quiet --locked --manifest-path scripts/api/Cargo.toml --target-dir "$target/api" --example list -- \
        "$target/doc/nats_ring.json" >"$current"
}

# The lines of the first file that the second lacks.
only_in() {
    LC_ALL=C comm -23 <(LC_ALL=C sort "$1") <(LC_ALL=C sort "$2")
}

# Prints the lines with a sign before each, and then the advice.
report() {
    local sign=$1 lines=$2 advice=$3
    printf '%s\n' "$sign ${lines//$'\n'/$'\n'$sign }" "$advice" >&2
}

case $mode in
    check | write | force) ;;
    *)
        echo "usage: scripts/api/run.sh check|write|force" >&2
        exit 2
        ;;
esac

if [ "$mode" != force ] && [ ! -f "$RECORD" ]; then
    echo "$RECORD is missing: restore it from git, or create it with 'make api-record FORCE=1'" >&2
    exit 1
fi

list_api

if [ "$mode" = force ]; then
    cp "$current" "$RECORD"
    exit 0
fi

removed=$(only_in "$RECORD" "$current")
added=$(only_in "$current" "$RECORD")

if [ -n "$removed" ]; then
    report - "$removed" "These lines of $RECORD were removed or changed. Restore the items. If they were never released,
or the change breaks no user, run 'make api-record FORCE=1'."
fi

if [ "$mode" = write ] && [ -z "$removed" ]; then
    cp "$current" "$RECORD"
    exit 0
fi

if [ -n "$added" ]; then
    report + "$added" "These items are public, but not in $RECORD. Make them private, or run 'make api-record'."
fi

[ -z "$removed$added" ]
