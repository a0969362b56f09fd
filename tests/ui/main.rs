//! The web UI in headless Chromium, against real nodes. Each test runs one JavaScript file of this folder.
#![allow(unreachable_pub, clippy::unwrap_used)]

#[allow(dead_code)]
#[path = "../common/cli.rs"]
mod cli;
#[path = "../common/skip.rs"]
mod skip;

use std::env;
use std::process::Command;

fn run(file: &str) {
    assert!(command(file).status().unwrap().success());
}

fn command(file: &str) -> Command {
    let name = env::var_os("CHROMIUM").unwrap_or_else(|| "chromium".into());
    let path = env::var_os("PATH").unwrap();
    let chromium = env::split_paths(&path).map(|folder| folder.join(&name)).find(|program| program.is_file());
    let libraries = cli::root().join("target/tools/browser/node_modules");
    let chromium = match chromium {
        Some(chromium) if libraries.is_dir() => chromium,
        _ => skip::skip("Chromium with Playwright"),
    };

    let mut node = Command::new("node");
    node.args(["--test-reporter=spec", &format!("tests/ui/{file}.cjs")]).current_dir(cli::root());
    node.env("NODE_PATH", libraries).env("CHROMIUM", chromium).env("PROGRAM", cli::PROGRAM);
    node.env("NATS_SERVER", cli::nats_server()).env("NATS_CLI", cli::nats_cli());

    node
}

#[test]
fn the_page_follows_the_ring_through_moves_and_outages() {
    run("ring");
}

#[test]
fn entries_are_listed_edited_and_deleted() {
    run("keys");
}

#[test]
fn the_page_follows_the_login_and_stored_values_run_no_script() {
    run("access");
}

#[test]
fn a_sidecar_shows_workers_and_lag() {
    run("sidecar");
}

#[test]
fn a_stateful_ring_shows_its_state() {
    run("state");
}

#[test]
fn a_large_ring_is_updated_in_place() {
    run("large");
}

fn run_with_frameworks(file: &str) {
    let frameworks = cli::root().join("target/clients/frameworks");
    if !frameworks.is_dir() {
        skip::skip("Flask and FastAPI");
    }

    assert!(command(file).env("FRAMEWORKS", frameworks).status().unwrap().success());
}

#[test]
fn the_assistant_stores_one_answer_per_question_through_a_rolling_restart_and_a_crash() {
    run_with_frameworks("assistant");
}

#[test]
fn a_chat_reconnects_without_a_gap_or_a_repeat() {
    run_with_frameworks("chat");
}

#[test]
fn the_auction_conserves_money_through_nginx_a_drain_and_a_crash() {
    let mut node = command("auction");
    node.env("NGINX", cli::nginx());

    assert!(node.status().unwrap().success());
}
