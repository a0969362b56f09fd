#!/usr/bin/env bash
# Puts a NATS server, and the `nats` command line where it can, into nats/.bin, which git ignores.
# Nothing outside that folder is changed (but for Homebrew, the last resort). Run it as often as you like.
set -euo pipefail

SERVER_VERSION=2.15.4   # what is installed where the machine has none
SERVER_MINIMUM=2.11.0   # what the program accepts
# The newest of the oldest accepted line and of the line before it, one that loses keys, and one with unsafe purges.
OLD_VERSIONS="2.11.11 2.10.26 2.12.8 2.14.6"
CLI_VERSION=0.5.1       # the `nats` command line
SERVER_RELEASES=${NATS_SERVER_RELEASES:-https://github.com/nats-io/nats-server/releases/download}
STEP_LIMIT_SECONDS=1800 # no download or build may take longer, even at low priority beside cargo

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
into=$here/.bin
exact=no
want_cli=yes
want_old=no

usage() {
    cat <<END
usage: nats/install.sh [--server VERSION] [--into DIR] [--no-cli] [--old-servers]

Puts nats-server into DIR (default: nats/.bin), taking the first of these that works:
  1. the nats-server on PATH, if it is $SERVER_MINIMUM or newer (a symbolic link)
  2. go install github.com/nats-io/nats-server/v2@v$SERVER_VERSION (a minute or two)
  3. the archive of its makers' release $SERVER_VERSION, checked against their SHA256SUMS
  4. brew install nats-server
and the nats command line $CLI_VERSION: the one on PATH, else built with Go, else from Homebrew.

  --server VERSION  exactly this server (such as 2.11.11), and no command line
  --into DIR        another folder than nats/.bin
  --no-cli          the server only
  --old-servers     also servers $OLD_VERSIONS, each as DIR/VERSION/nats-server: tests run the
                    accepted ones, and show that the others are refused
  --help            this text

environment:
  NATS_SERVER_RELEASES=URL       where the archives are, for those who have a mirror
                                 ($SERVER_RELEASES)
  NATS_RING_REQUIRE_NATS_CLI=1   fail where the command line cannot be had (else it is only said)

exit codes: 0 all there; 1 no way worked; 2 wrong usage
END
}

say() { printf 'nats/install.sh: %s\n' "$*"; }
fail() { say "$*" >&2; exit 1; }
wrong_usage() { say "$1; see nats/install.sh --help" >&2; exit 2; }

while [ $# -gt 0 ]; do
    case $1 in
        --server) SERVER_VERSION=${2:?"--server needs a version"}; exact=yes; want_cli=no; shift 2 ;;
        --into) into=${2:?"--into needs a folder"}; shift 2 ;;
        --no-cli) want_cli=no; shift ;;
        --old-servers) want_old=yes; shift ;;
        -h | --help) usage; exit 0 ;;
        *) wrong_usage "unknown option '$1'" ;;
    esac
done
SERVER_VERSION=${SERVER_VERSION#v}
case $SERVER_VERSION in
    *[!0-9.]* | *.*.*.* | '') wrong_usage "--server: '$SERVER_VERSION' is not a version such as 2.11.11" ;;
    *.*.*) ;;
    *) wrong_usage "--server: '$SERVER_VERSION' is not a version such as 2.11.11" ;;
esac

mkdir -p "$into"
into=$(cd "$into" && pwd)
work=$(mktemp -d "${TMPDIR:-/tmp}/nats-install.XXXXXX")
trap 'chmod -R u+w "$work" 2>/dev/null || true; rm -rf "$work"' EXIT

have() { command -v "$1" >/dev/null 2>&1; }

# Runs a command with the step limit, its output kept for the message in case nothing works.
quietly() {
    printf '$ %s\n' "$*" >>"$work/log"
    # Without --foreground, Ctrl-C would not reach the command. Only GNU's timeout has that flag.
    if timeout --foreground 10 true 2>/dev/null; then set -- timeout --foreground "$STEP_LIMIT_SECONDS" "$@"; fi
    "$@" >>"$work/log" 2>&1
}

# 2.11.3 -> 002011003, so that versions compare as numbers of equal length.
sortable() {
    local major minor patch
    IFS=. read -r major minor patch <<<"$1"
    patch=${patch%%[!0-9]*}
    printf '%03d%03d%03d' "$((10#${major:-0}))" "$((10#${minor:-0}))" "$((10#${patch:-0}))"
}
at_least() { [[ ! $(sortable "$1") < $(sortable "$2") ]]; }

# `nats-server: v2.15.1` -> `2.15.1`; empty where the file cannot be run.
server_version() { "$1" --version 2>/dev/null | sed -n 's/^nats-server: v\([0-9][0-9.]*\).*/\1/p' || true; }

# Whether the server at $1 may be used; $2 is the oldest acceptable version.
server_fits() {
    local version
    [ -x "$1" ] || return 1
    version=$(server_version "$1")
    [ -n "$version" ] || return 1
    if [ "$exact" = yes ]; then [ "$version" = "$SERVER_VERSION" ]; else at_least "$version" "$2"; fi
}

# The program $1 on PATH, unless it is the one this script made.
on_path() {
    local found
    found=$(command -v "$1" 2>/dev/null) || return 1
    [ "$found" -ef "$into/$1" ] && return 1
    printf '%s' "$found"
}

# Puts a built or downloaded file in its place in one step: whoever runs it meanwhile sees the old or the new one.
place() {
    chmod +x "$1"
    cp "$1" "$into/.$2.$$"
    mv -f "$into/.$2.$$" "$into/$2"
}
link() {
    ln -s "$1" "$into/.$2.$$"
    mv -f "$into/.$2.$$" "$into/$2"
}

# Builds a Go program. `go install` first; where the module proxy does not list versions it refuses, and a module of
# our own that requires the version does the same.
go_build() {
    local module=$1 version=$2 package=$3 output=$4
    shift 4 # the rest are build flags, which may replace these
    set -- -gcflags=github.com/...=-dwarf=false -ldflags=-w "$@" # debug information takes time, and stack traces need none
    have go || return 1
    export GOGC=${GOGC:-400} # the compiler otherwise spends much of its time collecting garbage
    if quietly env GOBIN="$work/gobin" go install "$@" "$package@v$version"; then
        mv "$work/gobin/$(basename "$output")" "$output"
        return
    fi
    mkdir -p "$work/gomod"
    (
        cd "$work/gomod"
        rm -f go.mod go.sum
        quietly go mod init install.local &&
            quietly go get "$module@v$version" &&
            quietly env GOFLAGS="-mod=mod -buildvcs=false" go build "$@" -o "$output" "$package"
    )
}

server_from_path() {
    local found
    found=$(on_path nats-server) || return 1
    server_fits "$found" "$SERVER_MINIMUM" || return 1
    link "$found" nats-server
    how="the one on PATH, $found"
}

server_from_go() {
    go_build github.com/nats-io/nats-server/v2 "$SERVER_VERSION" github.com/nats-io/nats-server/v2 "$work/nats-server" ||
        return 1
    server_fits "$work/nats-server" "$SERVER_VERSION" || return 1
    place "$work/nats-server" nats-server
    how="go install github.com/nats-io/nats-server/v2@v$SERVER_VERSION"
}

# linux-amd64, as the names of the archives have it.
platform() {
    local machine
    case $(uname -m) in
        x86_64 | amd64) machine=amd64 ;;
        aarch64 | arm64) machine=arm64 ;;
        *) return 1 ;;
    esac
    printf '%s-%s' "$(uname -s | tr '[:upper:]' '[:lower:]')" "$machine"
}

# SHA-256 of a file: Linux and macOS have different programs for it.
checksum() { { sha256sum "$1" 2>/dev/null || shasum -a 256 "$1"; } | cut -d ' ' -f 1; }

download() { quietly curl --fail --silent --show-error --location --connect-timeout 20 --output "$2" "$1"; }

server_from_archive() {
    local name archive release=$SERVER_RELEASES/v$SERVER_VERSION
    have curl && name=nats-server-v$SERVER_VERSION-$(platform) || return 1
    archive=$work/$name.tar.gz
    download "$release/$name.tar.gz" "$archive" && download "$release/SHA256SUMS" "$work/SHA256SUMS" || return 1
    if ! grep -q "^$(checksum "$archive")  *\**$name.tar.gz\$" "$work/SHA256SUMS"; then
        printf '%s is not what its makers published: the checksums differ\n' "$name.tar.gz" >>"$work/log"
        return 1
    fi
    quietly tar -xzf "$archive" -C "$work" && server_fits "$work/$name/nats-server" "$SERVER_VERSION" || return 1
    place "$work/$name/nats-server" nats-server
    how="$release/$name.tar.gz"
}

server_from_brew() {
    have brew || return 1
    quietly brew install nats-server || return 1
    local found
    found=$(brew --prefix)/bin/nats-server
    server_fits "$found" "$SERVER_MINIMUM" || return 1
    link "$found" nats-server
    how="Homebrew"
}

install_server() {
    local how="" way
    if server_fits "$into/nats-server" "$SERVER_VERSION" ||
        { [ -L "$into/nats-server" ] && server_fits "$into/nats-server" "$SERVER_MINIMUM"; }; then
        say "nats-server $(server_version "$into/nats-server") is already there: $into/nats-server"
        return
    fi
    for way in server_from_path server_from_go server_from_archive server_from_brew; do
        if "$way"; then
            say "nats-server $(server_version "$into/nats-server") installed: $into/nats-server ($how)"
            return
        fi
    done
    if server_fits "$into/nats-server" "$SERVER_MINIMUM"; then
        say "nats-server $SERVER_VERSION could not be had; going on with $(server_version "$into/nats-server") in $into"
        return
    fi
    sed 's/^/    /' "$work/log" 2>/dev/null | tail -n 30 >&2 || true
    fail "no nats-server: none on PATH that fits ($SERVER_MINIMUM or newer), and neither go, curl nor brew could bring" \
        "$SERVER_VERSION (their last words are above). Install it by hand from https://nats.io/download and run this again."
}

cli_runs() { [ -x "$1" ] && "$1" --version >/dev/null 2>&1; }

install_cli() {
    local found
    if cli_runs "$into/nats"; then
        say "nats command line is already there: $into/nats"
    elif found=$(on_path nats) && cli_runs "$found"; then
        link "$found" nats
        say "nats command line: the one on PATH, $found"
    elif have go && say "building the nats command line $CLI_VERSION with Go (a minute or two)" &&
        go_build github.com/nats-io/natscli "$CLI_VERSION" github.com/nats-io/natscli/nats "$work/nats" \
            -gcflags='github.com/...=-N -l -dwarf=false' && # unoptimised, which compiles faster
        cli_runs "$work/nats"; then
        place "$work/nats" nats
        say "nats command line $CLI_VERSION installed: $into/nats (built with Go)"
    elif have brew && quietly brew install nats-io/nats-tools/nats && found=$(brew --prefix)/bin/nats && cli_runs "$found"; then
        link "$found" nats
        say "nats command line installed: $into/nats (Homebrew)"
    elif [ "${NATS_RING_REQUIRE_NATS_CLI:-0}" = 1 ]; then
        sed 's/^/    /' "$work/log" 2>/dev/null | tail -n 30 >&2 || true
        fail "no nats command line, and NATS_RING_REQUIRE_NATS_CLI=1 asks for it. Install Go or put nats on PATH."
    else
        say "no nats command line (it is not on PATH, and there is no Go to build it): the 'nats …' commands of the" \
            "README cannot be tried. Everything else works."
    fi
}

install_server
if [ "$want_cli" = yes ]; then install_cli; fi
if [ "$want_old" = yes ]; then
    for version in $OLD_VERSIONS; do
        "$here/install.sh" --server "$version" --into "$into/$version"
    done
fi
