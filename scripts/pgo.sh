#!/usr/bin/env bash
# Builds target/pgo/nats-ring with profile-guided optimisation.
#
# LLVM_PROFDATA names an llvm-profdata of the LLVM version that `rustc -vV` prints. The default is rustup's.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

host=$(rustc -vV | sed -n 's/^host: //p')
profdata=${LLVM_PROFDATA:-$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata}
if ! command -v "$profdata" >/dev/null; then
    echo "scripts/pgo.sh: $profdata is missing: run 'rustup component add llvm-tools', or set LLVM_PROFDATA" >&2
    exit 1
fi

mkdir -p "${CARGO_TARGET_DIR:-target}/pgo"
folder=$(cd "${CARGO_TARGET_DIR:-target}/pgo" && pwd)
read -r -a user_flags <<<"${RUSTFLAGS:-}"

# Builds the program named $1 with the flag $2. With --target, build scripts and macros are compiled without the flag.
build() {
    # Unlike RUSTFLAGS, the encoded form allows spaces in the folder's name.
    local flags
    flags=$(printf '%s\037' ${user_flags[@]+"${user_flags[@]}"} "$2")

    CARGO_ENCODED_RUSTFLAGS=${flags%?} \
        cargo build --release --locked --bin nats-ring --target "$host" --target-dir "$folder"
    cp -f "$folder/$host/release/nats-ring" "$folder/$1"
}

build instrumented "-Cprofile-generate=$folder/raw"

rm -rf "$folder/raw"
LLVM_PROFILE_FILE="$folder/raw/%m.profraw" NATS_RING_PROGRAM="$folder/instrumented" \
    python3 -B benches/table/training_load.py
"$profdata" merge -o "$folder/merged.profdata" "$folder/raw"

build nats-ring "-Cprofile-use=$folder/merged.profdata"
echo "scripts/pgo.sh: built $folder/nats-ring in $SECONDS s"
