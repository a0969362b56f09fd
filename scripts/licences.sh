#!/usr/bin/env bash
# Writes the licences and notices that must accompany a build of this machine: scripts/licences.sh FOLDER
set -euo pipefail

folder=$1
source=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
host=$(rustc -vV | sed -n 's/^host: //p')

install -d "$folder"
install -m 644 "$source"/{LICENSE,LICENSE-APACHE,LICENSE-MIT,deploy/LGPL-2.1} "$folder"

# Distributions keep this file elsewhere, or leave it out.
rust_notices=$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html
[ ! -f "$rust_notices" ] || install -m 644 "$rust_notices" "$folder/RUST-STANDARD-LIBRARY.html"

python3 -B "$source/scripts/third_party_notices.py" "$host" >"$folder/THIRD-PARTY-NOTICES"
chmod 644 "$folder/THIRD-PARTY-NOTICES"
