#!/usr/bin/env bash
# Runs the steps of `make checks` or `make release-check`, each a target of the Makefile, and prints how long each took.
#
# Tests on real servers wait most of the time. What only computes runs beside them, and gives way to them: so both cores are
# busy, and no lease expires. Steps that measure time run alone.
set -uo pipefail
set -m # each row in a process group of its own, with Ctrl-C as usual
cd "$(dirname "${BASH_SOURCE[0]}")/.."

tier=${1:-}
make=${MAKE:-make}
logs=$(mktemp -d "${TMPDIR:-/tmp}/verify.XXXXXX")
rows=()

finish() {
    local row
    for row in ${rows[@]+"${rows[@]}"}; do kill -TERM -- "-$row" 2>/dev/null; done
    rm -rf "$logs"
}
trap finish EXIT
trap 'exit 130' INT TERM

# Steps one after the other, until one fails.
steps() {
    local step begin
    for step in "$@"; do
        begin=$SECONDS
        if ! $make --no-print-directory "$step"; then
            echo "make $tier: failed at $step"
            return 1
        fi
        echo "make $tier: $step took $((SECONDS - begin)) s"
    done
}

# Rows of steps at the same time: the first as usual, the others only with what it leaves. A row's output comes as a whole.
beside() {
    local row number failed=0
    rows=()
    for row in "$@"; do
        number=${#rows[@]}
        (
            [ "$number" = 0 ] || make="nice -n 19 $make"
            # shellcheck disable=SC2086 # a row is several words
            steps $row
        ) >"$logs/$number" 2>&1 </dev/null &
        rows+=("$!")
    done
    for number in "${!rows[@]}"; do
        wait "${rows[$number]}" || failed=1
        cat "$logs/$number"
    done
    rows=()
    return "$failed"
}

checks() {
    # The exclusive tests run one at a time, which leaves a core for the simulation and the slow linters.
    steps format-check deny build-checks &&
        beside "faults-short" "lint previous" &&
        beside "test-long" "sim-short clippy api docs" &&
        steps busy-short
}

release_check() {
    export NO_SKIPS=1 NATS_RING_REQUIRE_VALGRIND=1

    local tool
    for tool in valgrind bwrap systemd-analyze; do
        if ! command -v "$tool" >/dev/null; then
            echo "make $tier: $tool is missing; make test-tools installs it on Linux"
            return 1
        fi
    done

    beside "build-release" "light features" &&
        steps bench-check bench-short test-dist &&
        beside "test-release faults" "test-install" "sim-long" &&
        steps busy large test-kubernetes
}

case $tier in
    checks) checks || exit 1 ;;
    release-check) release_check || exit 1 ;;
    *)
        echo "usage: scripts/verify.sh checks|release-check" >&2
        exit 2
        ;;
esac
echo "make $tier: all passed in $SECONDS s"
