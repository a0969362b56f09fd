#!/usr/bin/env bash
# Installs Docker Compose from conda-forge into target/tools/bin, unless the machine has it. The tests only run its
# `config` command, which needs no Docker engine. Without Compose those tests are skipped.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

VERSION=5.5.1

bin=${CARGO_TARGET_DIR:-target}/tools/bin
if [ -x "$bin/docker-compose" ] || docker compose version >/dev/null 2>&1; then
    exit
fi
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
if micromamba create --yes --prefix "$folder/env" --override-channels --channel conda-forge \
    "docker-compose=$VERSION" >"$folder/log" 2>&1; then
    install -D "$folder/env/bin/docker-compose" "$bin/docker-compose"
else
    echo "scripts/compose.sh: SKIPPED: install Docker's Compose plugin, or micromamba: $(tail -n 1 "$folder/log")"
fi
