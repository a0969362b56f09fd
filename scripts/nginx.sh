#!/usr/bin/env bash
# Provides nginx for the tests of a node behind a proxy. Unless the machine has one, this unpacks Debian's binary into
# target/tools/bin. Installing the package would start a system service on port 80.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

bin=$PWD/target/tools/bin
if PATH="$bin:$PATH:/usr/sbin" command -v nginx >/dev/null; then
    exit
fi
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
unpack() {
    (cd "$folder" && { apt-get download nginx || { apt-get update && apt-get download nginx; }; }) &&
        dpkg-deb --extract "$folder"/nginx_*.deb "$folder" &&
        "$folder/usr/sbin/nginx" -v &&
        mkdir -p "$bin" &&
        mv "$folder/usr/sbin/nginx" "$bin/"
}
if unpack >"$folder/log" 2>&1; then
    echo "scripts/nginx.sh: installed $bin/nginx"
else
    tail -n 20 "$folder/log" >&2
    echo "scripts/nginx.sh: cannot install nginx, so its tests will be skipped" >&2
    [ "${NO_SKIPS:-}" != 1 ]
fi
