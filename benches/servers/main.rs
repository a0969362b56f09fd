//! The benchmarks that start NATS servers and node processes. They form one program, so that they are linked once.
//!
//! `cargo bench --bench servers -- switch recovery` runs the named ones. Without names, all run except `large_rings`,
//! which takes the whole machine for minutes.
#![allow(missing_docs, unreachable_pub, clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::print_stdout, clippy::print_stderr, clippy::disallowed_methods)]

#[path = "../../tests/common/mod.rs"]
mod common;
mod figures;

mod large_rings;
mod named_writes;
mod overload;
mod plain_hops;
mod recovery;
mod routed_get;
mod switch;

use std::process::ExitCode;

const BENCHMARKS: [(&str, fn()); 7] = [
    ("large_rings", large_rings::main),
    ("named_writes", named_writes::main),
    ("overload", overload::main),
    ("plain_hops", plain_hops::main),
    ("recovery", recovery::main),
    ("routed_get", routed_get::main),
    ("switch", switch::main),
];

fn main() -> ExitCode {
    let known = BENCHMARKS.map(|(name, _)| name);

    // Cargo appends `--bench`.
    let mut names: Vec<String> = std::env::args().skip(1).take_while(|word| !word.starts_with("--")).collect();
    if names.is_empty() {
        names = known.into_iter().filter(|name| *name != "large_rings").map(str::to_owned).collect();
    }

    if let Some(unknown) = names.iter().find(|name| !known.contains(&name.as_str())) {
        eprintln!("unknown benchmark '{unknown}': expected one of {}", known.join(", "));
        return ExitCode::FAILURE;
    }

    for (name, run) in BENCHMARKS {
        if names.iter().any(|selected| selected == name) {
            run();
        }
    }

    ExitCode::SUCCESS
}
