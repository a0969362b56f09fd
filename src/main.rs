//! Entry point of the `nats-ring` program, which is implemented in the library's `cli` module.

use std::process::ExitCode;

/// jemalloc keeps resident memory close to the size of the node's data. The measurements are in
/// "Memory" in docs/internals/decisions.md.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    nats_ring::cli::configure_allocator();
    nats_ring::cli::run(std::env::args_os())
}
