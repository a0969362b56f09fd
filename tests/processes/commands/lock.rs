//! `lock`: the command runs only while the lock is held, whatever happens to the ring or to `nats-ring` itself.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Command;
use std::time::Duration;

use futures::StreamExt;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, getpriority_process, kill_process, kill_process_group, setpriority_process, test_kill_process_group,
};

use super::fixture::{READY, Run, cli_command, finish, run_cli};
use crate::common::cli::PROGRAM;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

/// Prints the ID of a grandchild in a process group of its own. Neither process reacts to SIGTERM.
const STUBBORN: &str = "set -m; trap '' TERM; sleep 300 & echo \"running $!\"; wait";
const POLITE: &str = "trap 'echo stopping; exit 3' TERM; sleep 300 & echo \"running $!\"; wait";
const PRESS_CTRL_C: &str = r"os.write(terminal, b'\x03')";
/// `lock` leads the terminal's process group.
const KILL: &str = "os.kill(os.tcgetpgrp(terminal), signal.SIGINT)";
const COUNT_INTERRUPTS: &str = "
from signal import *

pthread_sigmask(SIG_BLOCK, [SIGINT])
print('running')
print('interrupts:', [sigtimedwait([SIGINT], seconds) is not None for seconds in (20, 1)])
";
/// Long enough for a renewal on a busy machine.
const TTL: &str = "8s";

/// One node, which is a quorum by itself.
pub(super) async fn start_node() -> Cluster {
    let server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &["--replicas", "1", "--partitions", "4", "--lease", "12s"]);
    let cluster = Cluster::new(server, [node]);

    cluster.wait_ready(READY).await;
    cluster
}

/// Starts a holder of the lock `job`, and returns it with the process ID that its script prints.
async fn start_holder(cluster: &Cluster, script: &str) -> (NodeProcess, String) {
    let command = cli_command(cluster, &["lock", "job", "--ttl", TTL, "--", "bash", "-c", script]);
    let holder = NodeProcess::spawn_command("holder", command);
    let line = holder.wait_log("running ", READY).await;
    let pid = line.rsplit(' ').next().unwrap().to_owned();

    (holder, pid)
}

/// Waits for the lock, and asserts that the process has ended by the time that it is acquired.
async fn assert_ends_before_the_next_holder_starts(cluster: &Cluster, pid: &str) {
    let next = run_cli(cluster, &["lock", "job", "--wait", "60s", "--", "ps", "-o", "stat=", "-p", pid]).await;
    assert!(next.err.is_empty() && !is_alive(&next.out), "{next:?}");
}

/// Tests that a script starts in the background would otherwise pass on an ignored SIGINT.
fn interruptible(program: &str) -> Command {
    let mut command = Command::new("env");
    command.args(["--default-signal=INT", program]);
    command
}

/// Judges the output of `ps -o stat=`.
fn is_alive(state: &str) -> bool {
    !state.trim().is_empty() && !state.trim().starts_with('Z')
}

async fn wait_for_end(pid: &str) {
    wait_for_state(pid, "the process has ended", |state| !is_alive(state)).await;
}

async fn wait_for_state(pid: &str, description: &str, is_expected: fn(&str) -> bool) {
    eventually(READY, description, || async {
        let listed = Command::new("ps").args(["-o", "stat=", "-p", pid]).output().unwrap();
        let state = String::from_utf8(listed.stdout).unwrap();
        if is_expected(&state) { Ok(()) } else { Err(state) }
    })
    .await;
}

#[tokio::test]
async fn the_command_gets_its_arguments_and_input_and_its_exit_code_is_returned() {
    let cluster = start_node().await;
    let lock = |words: &[&str]| cli_command(&cluster, &[&["lock", "job", "--wait", "0", "--"], words].concat());

    let echoed = finish(lock(&["sh", "-c", "cat; printf '%s|' \"$@\"; exit 7", "sh", "-ttl", "a b;"]), "in|").await;
    assert_eq!((echoed.code, echoed.out.as_str(), echoed.err.as_str()), (Some(7), "in|-ttl|a b;|", ""));

    assert_eq!(finish(lock(&["sh", "-c", "kill -KILL $$"]), "").await.code, Some(137));
    finish(lock(&["./no-such-program"]), "").await.assert_failed(2, &["cannot start './no-such-program'"]);

    run_cli(&cluster, &["lock", "job"]).await.assert_failed(2, &["COMMAND"]);
    run_cli(&cluster, &["lock", "job", "--ttl", "10ms", "--", "true"]).await.assert_failed(2, &["at least 1s"]);
    run_cli(&cluster, &["get", "job"]).await.assert_failed(10, &["'job'"]);

    run_cli(&cluster, &["set", "data", "precious"]).await.assert_says(&["stored"]);
    run_cli(&cluster, &["lock", "data", "--", "true"]).await.assert_failed(2, &["not a lock"]);
}

#[tokio::test]
async fn concurrent_commands_run_one_at_a_time_with_increasing_tokens() {
    let cluster = start_node().await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let script = "echo \"$LOCK_TOKEN begin\" >> \"$0\"; sleep 0.3; echo \"$LOCK_TOKEN end\" >> \"$0\"";
    let arguments = ["lock", "job", "--", "sh", "-c", script, log.path().to_str().unwrap()];

    for run in futures::future::join_all((0..6).map(|_| run_cli(&cluster, &arguments))).await {
        run.assert_says(&[]);
    }

    let written = std::fs::read_to_string(&log).unwrap();
    let lines: Vec<&str> = written.lines().collect();
    assert!(lines.len() == 12 && lines.is_sorted_by(|a, b| a < b), "{written}");
}

#[tokio::test]
async fn the_lock_is_renewed_until_a_signal_has_ended_the_command() {
    let cluster = start_node().await;
    let (holder, pid) = start_holder(&cluster, POLITE).await;

    let waiter = run_cli(&cluster, &["lock", "job", "--wait", "10s", "--", "echo", "ran"]).await;
    waiter.assert_failed(13, &["'job'", "another holder"]);
    assert_eq!(waiter.out, "");

    holder.sigterm();
    assert_ends_before_the_next_holder_starts(&cluster, &pid).await;
    assert_eq!(holder.wait_exit(READY).await, Some(3), "{}", holder.log());
}

#[tokio::test]
async fn a_killed_holders_command_ends_before_the_next_one_starts() {
    let cluster = start_node().await;
    let (holder, pid) = start_holder(&cluster, STUBBORN).await;

    holder.kill9();
    assert_ends_before_the_next_holder_starts(&cluster, &pid).await;
}

#[tokio::test]
async fn the_rest_of_a_command_ends_before_the_next_one_starts_if_its_script_or_watchdog_ends() {
    let cluster = start_node().await;

    for (leftover, ending, code) in
        [("sleep 3", "exit 0", 0), ("sleep 3", "kill -KILL $$", 137), ("sleep 300", "kill -KILL $PPID; wait", 14)]
    {
        let script = STUBBORN.replace("wait", ending).replace("sleep 300", leftover);
        let (holder, pid) = start_holder(&cluster, &script).await;

        assert_ends_before_the_next_holder_starts(&cluster, &pid).await;
        assert_eq!(holder.wait_exit(READY).await, Some(code), "{}", holder.log());
    }
}

#[tokio::test]
async fn a_command_that_keeps_starting_processes_leaves_none_if_its_watchdog_is_killed() {
    const SPAWNING: &str = "for n in {1..500}; do sleep 20 & [ $n != 20 ] || kill -KILL $PPID; done >&- 2>&-";

    let cluster = start_node().await;

    for _ in 0..5 {
        let mut command = cli_command(&cluster, &["lock", "job", "--", "bash", "-c", SPAWNING]);
        command.process_group(0);

        let holder = NodeProcess::spawn_command("holder", command);
        let group = Pid::from_raw(holder.pid().cast_signed()).unwrap();
        assert_eq!(holder.wait_exit(READY).await, Some(14), "{}", holder.log());

        assert_eq!(test_kill_process_group(group), Err(Errno::SRCH));
    }
}

#[tokio::test]
async fn a_waiter_recognises_the_entry_of_its_own_slow_first_attempt() {
    let cluster = start_node().await;
    let node = cluster.node("node-1");

    // A node can be ready before it has claimed its partitions, and a waiter sends nothing without an owner.
    run_cli(&cluster, &["lock", "job", "--", "true"]).await.assert_says(&[]);
    node.sigstop();

    let observer = async_nats::connect(cluster.server.url()).await.unwrap();
    let mut requests = observer.subscribe("cache-platform.>").await.unwrap();
    observer.request("$JS.API.INFO", "".into()).await.unwrap();

    let arguments = ["lock", "job", "--ttl", "12s", "--wait", "12s", "--timeout", "20s", "--", "true"];
    let waiter = NodeProcess::spawn_command("waiter", cli_command(&cluster, &arguments));

    tokio::time::timeout(READY, requests.next()).await.unwrap().unwrap();

    // After a third of the TTL, the attempt creates the entry but does not count.
    tokio::time::sleep(Duration::from_secs(5)).await;
    node.sigcont();

    waiter.wait_log("over a third of the TTL", READY).await;
    assert_eq!(waiter.wait_exit(READY).await, Some(0), "{}", waiter.log());
}

#[tokio::test]
async fn the_output_of_a_process_that_outlasts_the_command_is_complete() {
    let cluster = start_node().await;
    let run = run_cli(&cluster, &["lock", "job", "--", "sh", "-c", "(sleep 2; echo finished) &"]).await;

    run.assert_says(&["finished"]);
}

#[tokio::test]
async fn a_command_is_killed_after_it_was_frozen_with_its_holder_and_watchdog_for_long() {
    let cluster = start_node().await;
    let script = "echo \"watchdog $PPID\"; echo \"running $$\"; exec sleep 300";
    let (holder, pid) = start_holder(&cluster, script).await;

    let watchdog = holder.wait_log("watchdog ", READY).await;
    let watchdog = Pid::from_raw(watchdog.rsplit(' ').next().unwrap().parse().unwrap()).unwrap();
    kill_process(watchdog, Signal::STOP).unwrap();
    holder.sigstop();

    // Acquiring takes the TTL. The command then outlasts the time that the watchdog allows for killing.
    let next = run_cli(&cluster, &["lock", "job", "--wait", "60s", "--", "sleep", "6"]).await;
    kill_process(watchdog, Signal::CONT).unwrap();
    next.assert_says(&[]);
    wait_for_end(&pid).await;

    holder.sigcont();
    assert_eq!(holder.wait_exit(READY).await, Some(14), "{}", holder.log());
}

#[tokio::test]
async fn a_signal_reaches_only_the_command_which_can_let_its_child_finish() {
    let cluster = start_node().await;
    let script = "sleep 2 & trap : TERM; echo \"running $!\"; wait $!; wait $!";
    let (holder, _) = start_holder(&cluster, script).await;

    holder.sigterm();
    assert_eq!(holder.wait_exit(READY).await, Some(0), "{}", holder.log());
}

#[tokio::test]
async fn a_job_finishes_its_slow_cleanup_after_a_signal_has_ended_its_wrapper() {
    let cluster = start_node().await;
    let script = "(trap 'sleep 7; echo cleaned up; exit' TERM; sleep 300 & echo \"running $!\"; wait); true";
    let (holder, _) = start_holder(&cluster, script).await;

    holder.sigterm();
    assert_eq!(holder.wait_exit(READY).await, Some(143), "{}", holder.log());
    assert!(holder.log().contains("cleaned up"), "{}", holder.log());
}

#[tokio::test]
async fn one_signal_ends_a_job_that_keeps_starting_processes() {
    let cluster = start_node().await;
    let script = "(for n in {1..500}; do sleep 300 & [ $n != 20 ] || echo \"running $!\"; done; wait); true";

    for _ in 0..5 {
        let (holder, _) = start_holder(&cluster, script).await;

        holder.sigterm();
        assert_eq!(holder.wait_exit(READY).await, Some(143), "{}", holder.log());
    }
}

#[tokio::test]
async fn one_signal_ends_a_process_that_is_still_being_forked() {
    // Shared mappings cannot be merged, and each makes a fork slower.
    const SLOW_FORKS: &str = "python3 -uc '
import mmap, os, time

mappings = [mmap.mmap(-1, 4096) for _ in range(50000)]
print(\"running\", os.getpid())

for _ in range(20):
    if os.fork() == 0:
        break

time.sleep(120)
' & wait";

    let cluster = start_node().await;

    for _ in 0..8 {
        let (holder, _) = start_holder(&cluster, SLOW_FORKS).await;

        holder.sigterm();
        assert_eq!(holder.wait_exit(READY).await, Some(143), "{}", holder.log());
    }
}

#[tokio::test]
async fn one_signal_ends_a_process_that_is_forked_while_its_parent_blocks_the_signal() {
    // As bash does around each fork.
    const BLOCKS_WHILE_FORKING: &str = "python3 -uc '
import os, signal, time

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print(\"running\", os.getpid())

while not signal.sigpending():
    time.sleep(0.001)

os.fork()
signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
time.sleep(120)
' & wait";

    let cluster = start_node().await;
    let (holder, _) = start_holder(&cluster, BLOCKS_WHILE_FORKING).await;

    holder.sigterm();
    assert_eq!(holder.wait_exit(READY).await, Some(143), "{}", holder.log());
}

#[tokio::test]
async fn a_signal_spares_the_cleanup_of_a_process_that_waits_for_it() {
    const WAITS_FOR_SIGNAL: &str = "python3 -uc '
import os, signal, subprocess

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print(\"running\", os.getpid())

signal.sigwait([signal.SIGTERM])
signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
print(\"cleanup exited with\", subprocess.call([\"sleep\", \"1\"]))
' & wait";

    let cluster = start_node().await;
    let (holder, _) = start_holder(&cluster, WAITS_FOR_SIGNAL).await;

    holder.sigterm();
    holder.wait_log("cleanup exited with 0", READY).await;
}

#[tokio::test]
async fn a_signal_ends_a_suspended_command() {
    let cluster = start_node().await;
    let (holder, pid) = start_holder(&cluster, "echo \"running $$\"; kill -STOP $$").await;
    wait_for_state(&pid, "the command is suspended", |state| state.trim().starts_with('T')).await;

    holder.sigterm();
    assert_eq!(holder.wait_exit(READY).await, Some(143), "{}", holder.log());
}

#[tokio::test]
async fn a_signal_ends_a_script_that_waits_for_a_suspended_child() {
    let cluster = start_node().await;
    let script = "trap 'exit 7' TERM; sh -c 'echo \"running $$\"; kill -STOP $$'; true";
    let (holder, pid) = start_holder(&cluster, script).await;
    wait_for_state(&pid, "the child is suspended", |state| state.trim().starts_with('T')).await;

    holder.sigterm();
    assert_eq!(holder.wait_exit(READY).await, Some(7), "{}", holder.log());
}

#[tokio::test]
async fn the_command_is_not_run_if_its_first_deadline_has_passed() {
    let mut watchdog = Command::new(PROGRAM);
    watchdog.args(["--lock-watchdog", "/dev/stdin", "echo", "started"]);

    let run = finish(watchdog, "{\"Deadline\":{\"nanos\":1}}\n").await;
    run.assert_failed(12, &["the command was not run"]);
    assert_eq!(run.out, "");
}

#[tokio::test]
async fn a_further_signal_kills_a_remaining_process_that_does_not_stop() {
    let cluster = start_node().await;
    let script = "(trap 'echo refusing' TERM; echo \"running $BASHPID\"; for n in {1..300}; do sleep 1; done); true";
    let (holder, pid) = start_holder(&cluster, script).await;

    holder.sigterm();
    holder.wait_log("refusing", READY).await;
    holder.sigterm();

    assert_ends_before_the_next_holder_starts(&cluster, &pid).await;
    assert_eq!(holder.wait_exit(READY).await, Some(143), "{}", holder.log());
}

#[tokio::test]
async fn an_interrupt_that_the_caller_ignores_ends_neither_the_holder_nor_the_command() {
    let cluster = start_node().await;

    let mut command = Command::new("env");
    command.args(["--ignore-signal=INT", PROGRAM, "lock", "job", "--nats", &cluster.server.url(), "--"]);
    command.args(["sh", "-c", "kill -INT 0; echo finished"]);
    command.process_group(0);

    finish(command, "").await.assert_says(&["finished"]);
}

#[tokio::test]
async fn an_interrupt_that_ends_the_command_releases_the_lock_and_then_ends_the_holder_too() {
    let cluster = start_node().await;
    let text = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&text, "running\n").unwrap();

    // On one core and at a lower priority, the holder often wakes up only after the command has exited.
    #[cfg(target_os = "linux")]
    {
        let mut core = rustix::thread::CpuSet::new();
        core.set(rustix::thread::sched_getcpu());
        rustix::thread::sched_setaffinity(None, &core).unwrap();
    }

    for _ in 0..20 {
        let mut command = interruptible(PROGRAM);
        command.args(["lock", "job", "--nats", &cluster.server.url(), "--", "tail", "-f"]).arg(text.path());
        command.process_group(0);

        let holder = NodeProcess::spawn_command("holder", command);
        holder.wait_log("running", READY).await;

        let pid = Pid::from_raw(holder.pid().cast_signed()).unwrap();
        setpriority_process(Some(pid), getpriority_process(None).unwrap() + 10).unwrap();
        kill_process_group(pid, Signal::INT).unwrap();

        holder.wait_exit(READY).await;
        assert_eq!(holder.exit_status().unwrap().signal(), Some(Signal::INT.as_raw()), "{}", holder.log());
        run_cli(&cluster, &["get", "job"]).await.assert_failed(10, &["'job'"]);
    }
}

#[tokio::test]
async fn the_end_of_the_command_does_not_hang_up_a_suspended_process_of_the_caller() {
    const WITH_SUSPENDED_PROCESS: &str = "
import os, signal, subprocess, sys

# As under cron or systemd, the process group has no parent in its session.
os.setsid()
signal.signal(signal.SIGHUP, signal.SIG_DFL)

other = subprocess.Popen(['sleep', '60'])
other.send_signal(signal.SIGSTOP)
os.waitpid(other.pid, os.WUNTRACED)

code = subprocess.call(sys.argv[1:])
other.kill()
print('lock ended with', code, 'and the other with', other.wait())
";

    let cluster = start_node().await;
    let url = cluster.server.url();

    let mut caller = Command::new("python3");
    caller.args(["-c", WITH_SUSPENDED_PROCESS, PROGRAM, "lock", "job", "--nats", &url, "--", "sleep", "1"]);

    finish(caller, "").await.assert_says(&["lock ended with 0 and the other with -9"]);
}

#[tokio::test]
async fn the_command_can_prompt_at_the_terminal() {
    const IN_TERMINAL: &str = "import pty, sys; pty.spawn(sys.argv[1:])";

    let cluster = start_node().await;
    let url = cluster.server.url();

    let mut terminal = Command::new("python3");
    terminal.args(["-c", IN_TERMINAL, "timeout", "--foreground", "60", PROGRAM, "lock", "job", "--nats", &url]);
    terminal.args(["--", "sh", "-c", "read answer </dev/tty; echo \"got $answer\""]);

    finish(terminal, "yes\n").await.assert_says(&["got yes"]);
}

/// Runs `program` under the lock at a terminal, and executes `interrupt` once it is running. Both are Python.
async fn interrupt_at_terminal(interrupt: &str, program: &str) -> Run {
    let driver = format!(
        "
import os, pty, signal, sys, time

def read(terminal):
    text = os.read(terminal, 1024)
    if b'running' in text:
        {interrupt}
    return text

print('ended with', os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:], read)))
"
    );

    let cluster = start_node().await;
    let url = cluster.server.url();

    let mut terminal = interruptible("python3");
    terminal.args(["-c", &driver, PROGRAM, "lock", "job", "--nats", &url, "--", "python3", "-uc", program]);

    finish(terminal, "").await
}

#[tokio::test]
async fn ctrl_c_reaches_a_command_that_has_left_the_terminals_process_group() {
    let program = "import os, time; os.setpgrp(); print('running'); time.sleep(20)";

    interrupt_at_terminal(PRESS_CTRL_C, program).await.assert_says(&["ended with -2"]);
}

#[tokio::test]
async fn ctrl_c_and_kill_each_interrupt_a_command_once_at_a_terminal() {
    for interrupt in [PRESS_CTRL_C, KILL] {
        interrupt_at_terminal(interrupt, COUNT_INTERRUPTS).await.assert_says(&["interrupts: [True, False]"]);
    }
}

#[tokio::test]
async fn ctrl_c_that_a_wrapper_repeats_interrupts_a_command_once() {
    let repeat = format!("{PRESS_CTRL_C}; time.sleep(0.05); {KILL}");

    interrupt_at_terminal(&repeat, COUNT_INTERRUPTS).await.assert_says(&["interrupts: [True, False]"]);
}

/// Its process group then belongs to the outer namespace, and it cannot be ended by a signal of its own.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn lock_works_as_the_first_process_of_a_container() {
    let cluster = start_node().await;
    let url = cluster.server.url();

    for (script, code) in [("exit 7", 7), ("kill -INT 1; exec sleep 20", 130)] {
        let mut container = interruptible("unshare");
        container.args(["--user", "--map-root-user", "--pid", "--fork", "--mount-proc"]);
        container.args([PROGRAM, "lock", "job", "--nats", &url, "--", "sh", "-c", script]);

        let run = finish(container, "").await;
        assert_eq!(run.code, Some(code), "{run:?}");
    }
}

#[tokio::test]
async fn a_waiter_runs_its_command_after_an_upgrade_has_replaced_the_program() {
    let cluster = start_node().await;
    run_cli(&cluster, &["set", "job", "another", "--ttl", "5m"]).await.assert_says(&["stored"]);

    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let link = folder.path().join("nats-ring");
    std::fs::hard_link(PROGRAM, &link).unwrap();

    let mut command = Command::new(&link);
    command.args(["lock", "job", "--nats", &cluster.server.url(), "--", "sh", "-c", "exit 7"]);
    let waiter = NodeProcess::spawn_command("waiter", command);

    drop(folder);
    run_cli(&cluster, &["delete", "job"]).await.assert_says(&["deleted"]);
    assert_eq!(waiter.wait_exit(READY).await, Some(7), "{}", waiter.log());
}

#[tokio::test]
async fn a_frozen_holders_command_ends_before_the_next_one_starts() {
    let cluster = start_node().await;
    let (holder, pid) = start_holder(&cluster, STUBBORN).await;

    holder.sigstop();
    assert_ends_before_the_next_holder_starts(&cluster, &pid).await;

    run_cli(&cluster, &["set", "job", "another"]).await.assert_says(&["stored"]);
    holder.sigcont();

    assert_eq!(holder.wait_exit(READY).await, Some(14), "{}", holder.log());
    run_cli(&cluster, &["get", "job"]).await.assert_says(&["another"]);
}

#[tokio::test]
async fn a_command_is_stopped_if_nats_is_down() {
    let mut cluster = start_node().await;
    let (holder, pid) = start_holder(&cluster, POLITE).await;

    cluster.server.kill9();
    assert_eq!(holder.wait_exit(READY).await, Some(14), "{}", holder.log());
    assert!(holder.log().contains("stopping") && holder.log().contains("not renewed in time"), "{}", holder.log());

    wait_for_end(&pid).await;
}

#[tokio::test]
async fn a_command_is_killed_if_its_entry_is_replaced_and_the_new_entry_stays() {
    let cluster = start_node().await;
    let (holder, pid) = start_holder(&cluster, STUBBORN).await;

    run_cli(&cluster, &["set", "job", "another"]).await.assert_says(&["stored"]);
    assert_eq!(holder.wait_exit(READY).await, Some(14), "{}", holder.log());
    assert!(holder.log().contains("evicted, deleted or replaced"), "{}", holder.log());

    wait_for_end(&pid).await;
    run_cli(&cluster, &["get", "job"]).await.assert_says(&["another"]);
}

#[tokio::test]
async fn a_loss_just_before_the_command_ends_is_reported() {
    let cluster = start_node().await;
    let delete = [PROGRAM, "delete", "job"];

    let run = run_cli(&cluster, &[&["lock", "job", "--"], &delete[..]].concat()).await;
    run.assert_failed(14, &["lost lock 'job'", "ended with code 0"]);
}

#[tokio::test]
async fn the_guides_lines_for_cron_and_systemd_run_with_only_their_own_variable() {
    let guide = include_str!("../../../docs/guides/locks.md");
    let cluster = start_node().await;

    for (variable_prefix, command_prefix) in [("```crontab\n", "\n0 3 * * * "), ("\nEnvironment=", "\nExecStart=")] {
        let line_after = |prefix| guide.split_once(prefix).unwrap().1.lines().next().unwrap();
        let (variable, _) = line_after(variable_prefix).split_once('=').unwrap();
        let line = line_after(command_prefix).replace("/usr/local/bin/nats-ring", r#""$0""#);

        let mut shell = Command::new("/bin/sh");
        shell.env_clear().env(variable, cluster.server.url());
        shell.args(["-c", &line.replace("/srv/backup.sh", "/bin/echo backed up"), PROGRAM]);

        finish(shell, "").await.assert_says(&["backed up"]);
    }
}
