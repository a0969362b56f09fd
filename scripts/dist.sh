#!/usr/bin/env bash
# Packs a program into a release archive with a checksum: scripts/dist.sh PROGRAM FOLDER
#
# The archive has one folder, which is laid out like /usr/local. This needs Linux, for GNU tar.
set -euo pipefail

program=$1
output=$2
source=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

host=$(rustc -vV | sed -n 's/^host: //p')
version=$("$program" --version | awk '{ print $2; exit }')
name=nats-ring-$version-$host

staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT

# Writes standard input to a file of the archive.
add() {
    mkdir -p "$(dirname "$staging/$name/$1")"
    cat >"$staging/$name/$1"
}

install -D "$program" "$staging/$name/bin/nats-ring"
add lib/systemd/system/nats-ring.service <"$source/deploy/nats-ring.service"
add lib/systemd/system/nats-ring-worker.service <"$source/deploy/nats-ring-worker.service"

"$program" completion bash | add share/bash-completion/completions/nats-ring
"$program" completion zsh | add share/zsh/site-functions/_nats-ring
"$program" completion fish | add share/fish/vendor_completions.d/nats-ring.fish

add share/doc/nats-ring/CHANGELOG.md <"$source/CHANGELOG.md"
"$source/scripts/licences.sh" "$staging/$name/share/doc/nats-ring"

# Owners and modes do not depend on who builds the archive, because root's tar restores both.
mkdir -p "$output"
tar --create --gzip --file "$output/$name.tar.gz" --directory "$staging" \
    --sort=name --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX "$name"
(cd "$output" && sha256sum "$name.tar.gz" >"$name.tar.gz.sha256")

echo "scripts/dist.sh: built $output/$name.tar.gz"
