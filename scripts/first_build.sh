#!/usr/bin/env bash
# A RUSTC_WORKSPACE_WRAPPER for `make run` and `make test`: a crate's first build is not incremental.
#
# Recording the state for later builds makes a build slower, and a newcomer or CI never builds again. Cargo's own
# setting cannot do this, because changing it discards the build.
#
# This must be bash: dash drops CARGO_BIN_EXE_nats-ring from the environment, because of the hyphen.
set -euo pipefail

whole=()
crate='' suffix='' folder=''

for argument in "$@"; do
    case ${previous:-}" $argument" in
        "--crate-name "*) crate=$argument ;;
        "--out-dir "*) folder=$argument ;;
        "-C extra-filename="*) suffix=${argument#*=} ;;
    esac

    case ${previous:-}" $argument" in
        "-C incremental="*) unset "whole[$((${#whole[@]} - 1))]" ;;
        *) whole+=("$argument") ;;
    esac

    previous=$argument
done

# Each build writes this list of the crate's source files.
if [ -e "$folder/$crate$suffix.d" ]; then exec "$@"; fi
exec "${whole[@]}"
