#!/usr/bin/env bash
# Prometheus's promtool, out of Debian's package into target/tools/bin: a test has it load deploy/prometheus-rules.yaml. No service is installed.
# Without it that test is skipped, loudly; with NATS_RING_REQUIRE_PROMTOOL=1 it fails.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

bin=${CARGO_TARGET_DIR:-target}/tools/bin
if [ -x "$bin/promtool" ] || command -v promtool >/dev/null; then
    exit
fi
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
# A package of its own since Debian 13.
download() { (cd "$folder" && { apt-get download promtool || apt-get download prometheus; }); }
if { download || { apt-get update && download; }; } >"$folder/log" 2>&1; then
    dpkg-deb -x "$folder"/*.deb "$folder"
    install -D "$folder/usr/bin/promtool" "$bin/promtool"
else
    echo "scripts/promtool.sh: SKIPPED: no promtool here: $(tail -n 1 "$folder/log")"
fi
