#!/usr/bin/env bash
# Type-checks the crate for another platform: scripts/check_platform.sh TARGET [FLAGS OF CARGO CHECK]
#
# Nothing is linked, so the C code of the dependencies is not compiled, and no cross compiler or SDK is needed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

target=$1
shift

if [ "$target" = "$(rustc -vV | sed -n 's/^host: //p')" ]; then
    exec cargo check --locked "$@"
fi
if [ ! -d "$(rustc --print target-libdir --target "$target")" ]; then
    rustup target add "$target"
fi

# The build scripts record that they have built their libraries, so a real cross build must not share this folder.
mkdir -p "${CARGO_TARGET_DIR:-target}/platforms"
folder=$(cd "${CARGO_TARGET_DIR:-target}/platforms" && pwd)
[ -e "$folder/libjemalloc.a" ] || touch "$folder/libjemalloc.a"

name=${target//-/_}
jemalloc_variable=$(echo "${name}_JEMALLOC_OVERRIDE" | tr '[:lower:]' '[:upper:]')

exec env "CC_$name=true" "AR_$name=true" "$jemalloc_variable=$folder/libjemalloc.a" SDKROOT="$folder" \
    cargo check --locked --target "$target" --target-dir "$folder" "$@"
