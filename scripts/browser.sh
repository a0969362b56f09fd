#!/usr/bin/env bash
# Provides Chromium, Playwright and axe-core for the tests of the web UI. The libraries go into target/tools/browser.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

LIBRARIES=(playwright-core@1.66.1 axe-core@4.14.2)
folder=$PWD/target/tools/browser

install_chromium() {
    command -v "${CHROMIUM:-chromium}" ||
        { apt-get update && apt-get install -y --no-install-recommends chromium fonts-dejavu-core; }
}
install_libraries() {
    [ "$(cat "$folder/versions")" = "${LIBRARIES[*]}" ] || {
        npm install --no-audit --no-fund --no-save --prefix "$folder" "${LIBRARIES[@]}" &&
            echo "${LIBRARIES[*]}" >"$folder/versions"
    }
}

mkdir -p "$folder"
if ! { install_libraries && install_chromium; } >"$folder/log" 2>&1; then
    tail -n 20 "$folder/log" >&2
    echo "scripts/browser.sh: cannot install Chromium or its libraries, so the tests of the web UI will be skipped" >&2
    [ "${NO_SKIPS:-}" != 1 ]
fi
