#!/usr/bin/env bash
# Installs Restate's server and SDK into target/tools/restate: a peer of `make bench-state`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

PACKAGES=(@restatedev/restate-server@1.8.1 @restatedev/restate-sdk@1.18.4)
folder=${CARGO_TARGET_DIR:-target}/tools/restate

[ "$(cat "$folder/versions" 2>/dev/null)" != "${PACKAGES[*]}" ] || exit 0

# The only install script reports the installation to a third party.
npm install --silent --no-audit --no-fund --no-save --ignore-scripts --prefix "$folder" "${PACKAGES[@]}"
echo "${PACKAGES[*]}" >"$folder/versions"
