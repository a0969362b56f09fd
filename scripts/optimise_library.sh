#!/usr/bin/env bash
# A RUSTC_WORKSPACE_WRAPPER for `make checks`: optimises the library and the programs that compute for long.
#
# Optimising the library saves the simulation and the long tests more time than it takes. A cargo profile can only
# optimise a whole package, and optimising every test program does not pay. Level 1 would reuse unoptimised generic code
# from the dependencies.
# The counts in benches/instructions.rs depend on the flags below, and on incremental compilation.
#
# This must be bash: dash drops CARGO_BIN_EXE_nats-ring from the environment, because of the hyphen.
set -euo pipefail

case " $* " in
    *" opt-level="*) ;; # the profile has chosen a level
    *" --crate-name nats_ring "*" --crate-type lib "* | *" tests/sim/main.rs "* | \
        *" benches/instructions.rs "* | *" benches/servers/main.rs "* | *" benches/simulation.rs "*)
        # Optimising across codegen units would double the build time.
        exec "$@" -C opt-level=2 -C debug-assertions=on -C lto=off
        ;;
esac
exec "$@"
