#!/usr/bin/env bash
# The steps of `make checks`, each a target of the Makefile, and how long each took.
#
# Tests on real servers wait most of the time. What only computes runs beside them, and gives way to them: so both cores are
# busy, and no lease ends for want of one. What measures runs alone.
set -uo pipefail
set -m # each row in a process group of its own, with Ctrl-C as usual
cd "$(dirname "${BASH_SOURCE[0]}")/.."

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
            echo "make checks: failed at $step"
            return 1
        fi
        echo "make checks: $step took $((SECONDS - begin)) s"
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

# All compiling comes first, because tests on real servers fail beside a compiler. The release build has its own folder
# and mostly uses one core, which leaves the other for the remaining builds.
steps format-check lint deny &&
    beside "build-release" "clippy docs light previous build-checks" &&
    beside "faults-short test-long" "sim-short" &&
    steps test-dist bench-short bench-check busy-short || exit 1
echo "make checks: all passed in $SECONDS s"
