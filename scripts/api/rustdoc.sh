#!/usr/bin/env bash
# A RUSTDOC that accepts unstable options, which JSON output is. If cargo itself saw RUSTC_BOOTSTRAP, it would compile
# the dependencies again, because their build scripts watch that variable.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@"
