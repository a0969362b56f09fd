# shellcheck shell=sh
# An autoconf site file, which .cargo/config.toml names and jemalloc's `configure` reads.
#
# jemalloc rejects an installation prefix with a space. Its crate builds in $OUT_DIR/build and installs into $OUT_DIR,
# so a relative path names the same folder.
case ${CARGO_PKG_NAME:-}:${prefix:-} in
    tikv-jemalloc-sys:*" "*) prefix=.. ;;
esac

# jemalloc always asks for full debug information, which slows its build. Cargo sets DEBUG from the profile.
case ${CARGO_PKG_NAME:-}:${DEBUG:-} in
    tikv-jemalloc-sys:false) EXTRA_CFLAGS="-g0 ${EXTRA_CFLAGS:-}" ;;
esac
