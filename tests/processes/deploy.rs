//! The files in `deploy/` use only settings that exist.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::process::Command;

fn variables(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_uppercase() && c != '_');
    words.filter(|word| word.starts_with("NATS_RING_")).collect()
}

#[test]
fn every_variable_of_the_image_the_compose_file_and_the_statefulset_is_a_setting() {
    let help = Command::new(env!("CARGO_BIN_EXE_nats-ring")).arg("--help").output().unwrap().stdout;
    let help = String::from_utf8(help).unwrap();
    let known = variables(&help);
    let files = [
        include_str!("../../deploy/Dockerfile"),
        include_str!("../../deploy/compose.yaml"),
        include_str!("../../deploy/kubernetes.yaml"),
        include_str!("../../docs/guides/containers.md"),
    ];
    for file in files {
        let named = variables(file);
        let unknown: Vec<_> = named.difference(&known).collect();
        assert!(!named.is_empty() && unknown.is_empty(), "{unknown:?}");
    }
}
