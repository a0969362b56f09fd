#!/usr/bin/env bash
# Olric's server, built by Go into target/tools/bin: a peer of `make table`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

mkdir -p "${CARGO_TARGET_DIR:-target}/tools/bin"
program=$(cd "${CARGO_TARGET_DIR:-target}/tools/bin" && pwd)/olric-server
[ ! -x "$program" ] || exit 0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
printf 'module peer\n\ngo 1.27\n\nrequire github.com/olric-data/olric v0.7.0\n' >"$folder/go.mod"
go -C "$folder" build -mod=mod -o "$program" github.com/olric-data/olric/cmd/olric-server
