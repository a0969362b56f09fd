//! Command-line usage: grouped help, renamed settings, one-dash flags and the Redis-style commands.

use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::common::cli::PROGRAM;
use crate::common::cluster::Cluster;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Run {
    code: Option<i32>,
    out: String,
    err: String,
}

impl Run {
    #[track_caller]
    fn success(self) -> String {
        assert_eq!((self.code, self.err.as_str()), (Some(0), ""), "{self:?}");
        self.out.trim_end().to_owned()
    }

    #[track_caller]
    fn assert_failure(&self, code: i32, fragments: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert!(fragments.iter().all(|fragment| self.err.contains(fragment)), "{fragments:?}: {self:?}");
    }
}

/// The program for a line such as `NATS_RING_ZONE=a --node b`, without settings from the test's environment.
fn program(line: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    command.env_remove("RUST_LOG").env_remove("CLICOLOR_FORCE");

    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("NATS_RING_")) {
        command.env_remove(name);
    }

    for word in line.split_whitespace() {
        match word.split_once('=') {
            Some((name, value)) if name.starts_with("NATS_RING_") => command.env(name, value),
            _ => command.arg(word),
        };
    }

    command
}

fn finish(command: &mut Command) -> Run {
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Run { code: output.status.code(), out: text(output.stdout), err: text(output.stderr) }
}

fn run(line: &str) -> Run {
    finish(&mut program(line))
}

fn run_with_file(line: &str, toml: &str) -> Run {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("ring.toml");
    std::fs::write(&file, toml).unwrap();

    finish(program(line).env("NATS_RING_CONFIG", file))
}

/// A ring with one node.
async fn start_cluster(line: &str) -> Cluster {
    let server = NatsServer::start();
    let node = NodeProcess::spawn_command("node", program(&format!("-nats {} -http :0 {line}", server.url())));
    node.wait_ready(LIMIT).await;

    Cluster::new(server, [node])
}

fn run_cli(cluster: &Cluster, line: &str) -> Run {
    finish(program(line).env("NATS_RING_NATS", cluster.server.url()))
}

fn cli_json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&run_cli(cluster, &format!("{line} --json")).success()).unwrap()
}

#[test]
fn short_help_fits_in_60_lines_of_100_columns_and_names_every_command() {
    let short = run("-h").success();
    let long = run("--help").success();
    assert!(short.lines().count() <= 60, "{short}");
    assert!(short.lines().chain(long.lines()).all(|line| line.chars().count() <= 100), "{short}\n{long}");

    let sections = long.split("\n\n").filter(|section| section.lines().next().unwrap().ends_with(" commands:"));
    let rows = sections.flat_map(|section| section.lines().skip(1)).filter(|row| !row.starts_with("   "));
    let commands: Vec<&str> = rows.map(|row| row.trim_start().split([' ', ',']).next().unwrap()).collect();
    assert!(commands.len() > 50, "{commands:?}");

    for command in commands {
        assert!(short.split([' ', ',', '\n']).any(|word| word == command), "{command}:\n{short}");
    }
}

#[test]
fn long_help_groups_commands_and_flags() {
    let help = run("--help").success();
    for (heading, member) in [
        ("Data commands:", "\n  decr "),
        ("Cluster commands:", "\n  status "),
        ("Operations commands:", "\n  drain "),
        ("Development commands:", "\n  dev "),
        ("NATS options:", "[env: NATS_RING_NATS_CREDS]"),
        ("HTTP options:", "[default: :8080]"),
        ("Ring options:", "\n  --supervise "),
        ("Memory options:", "\n  --near-cache "),
        ("Persistence options:", "\n  --data-dir "),
        ("Observability options:", "\n  --otlp "),
        ("Signals:", "TERM"),
        ("Exit codes:", "\n  130 "),
    ] {
        let section = help.split("\n\n").find(|section| section.starts_with(heading));
        assert!(section.is_some_and(|section| section.contains(member)), "{heading} {member}:\n{help}");
    }
}

#[test]
fn a_command_lists_its_nats_flags_under_their_own_heading() {
    let help = run("NATS_RING_NATS_TOKEN=secret get --help").success();
    let section = help.split("\n\n").find(|section| section.starts_with("NATS options:")).unwrap();
    assert!(section.contains("[env: NATS_RING_NATS_TOKEN]") && !section.contains("--json"), "{help}");
    assert!(!help.contains("secret"), "{help}");
}

/// Every value is invalid, so the error shows which one was used.
#[test]
fn a_flag_overrides_a_variable_and_a_variable_the_file() {
    for (name, variable) in [("snapshot-interval", "NATS_RING_SNAPSHOT_INTERVAL"), ("supervise", "NATS_RING_SUPERVISE")]
    {
        let file = format!("{name} = 'file'");

        for (line, used) in [
            (format!("{variable}=variable --{name} flag"), "flag"),
            (format!("{variable}=variable serve"), "variable"),
            (format!("{variable}="), "file"),
        ] {
            run_with_file(&line, &file).assert_failure(2, &[&format!("invalid {name} '{used}'")]);
        }
    }
}

#[test]
fn a_known_variable_is_accepted_and_a_misspelling_is_reported() {
    for name in ["DATA_DIR", "SNAPSHOT_INTERVAL", "SUPERVISE"] {
        run(&format!("NATS_RING_{name}=x completion bash")).success();
    }

    let misspelled = run("NATS_RING_DATADIR=x completion bash");
    assert!(misspelled.err.contains("did you mean NATS_RING_DATA_DIR?"), "{}", misspelled.err);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_supervised_node_uses_flags_in_preference_to_variables() {
    let folder = tempfile::tempdir().unwrap();
    let used = folder.path().join("used");
    let unused = folder.path().join("unused");
    let variables = format!("NATS_RING_SUPERVISE=false NATS_RING_DATA_DIR={}", unused.display());
    let flags = format!("--data-dir {} --snapshot-interval 1m --supervise", used.display());
    let cluster = start_cluster(&format!("{variables} {flags}")).await;

    if cfg!(target_os = "linux") {
        let children = format!("/proc/{0}/task/{0}/children", cluster.nodes[0].pid());
        // Not every kernel provides this file.
        assert!(std::fs::read_to_string(children).ok().is_none_or(|pids| !pids.is_empty()), "no child process");
    }

    run_cli(&cluster, "set k v").success();
    cluster.nodes[0].sigterm();
    assert_eq!(cluster.nodes[0].wait_exit(LIMIT).await, Some(0), "{}", cluster.nodes[0].log());
    assert!(std::fs::read_dir(used).unwrap().count() > 0 && !unused.exists());
}

#[test]
fn help_and_version_work_with_one_dash() {
    for line in ["-help", "-version", "get -help", "dev kill -help"] {
        assert_eq!(run(line).success(), run(&line.replace('-', "--")).success(), "{line}");
    }

    assert_eq!(run("-V").success(), run("--version").success());
    assert_eq!(run("-hV").success(), run("-h").success());
}

#[test]
fn an_unknown_one_dash_flag_is_reported_as_typed() {
    run("-htp :8081").assert_failure(2, &["'-htp'", "--help"]);
    run("set k -node").assert_failure(2, &["'-node'"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_dash_flags_work_for_nodes_and_commands_and_values_keep_their_dash() {
    let cluster = start_cluster("-node first -partitions=8 -platform cache-platform").await;
    assert!(run_cli(&cluster, "set k -5 -ttl 1m").success().starts_with("stored 'k' at first"));
    assert_eq!(run_cli(&cluster, "-timeout 9s incr k -5").success(), "-10");
    assert!(run_cli(&cluster, "-json get k -consistency=eventual").success().contains(r#""value":-10"#));

    run_cli(&cluster, "set k -tag=-tagged -- -json").success();
    assert_eq!(run_cli(&cluster, "get k").success(), "-json");
    assert_eq!(run_cli(&cluster, "keys --tag=-tagged").success(), "k");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expire_sets_the_ttl_that_ttl_prints_and_del_deletes() {
    let cluster = start_cluster("").await;
    run_cli(&cluster, "set k v").success();
    assert_eq!(run_cli(&cluster, "ttl k").success(), "none");
    assert_eq!(cli_json(&cluster, "ttl k").get("ttl"), Some(&Value::Null));

    for (line, seconds) in [("expire k 600", 600), ("expire k 2h", 7200), ("expire k --ttl 5m", 300)] {
        run_cli(&cluster, line).success();
        let remaining: u32 = run_cli(&cluster, "ttl k").success().parse().unwrap();
        assert!((seconds - 60..=seconds).contains(&remaining), "{line}: {remaining}");
    }

    for line in ["expire k", "expire k 0", "expire k -1", "expire k soon", "expire k 5 --ttl 5"] {
        run_cli(&cluster, line).assert_failure(2, &["TTL"]);
    }

    assert!((200.0..=300.0).contains(&cli_json(&cluster, "ttl k")["ttl"].as_f64().unwrap()));
    assert_eq!(run_cli(&cluster, "del k").success(), "deleted 'k' in ring 'cache-platform'");

    for line in ["ttl k", "ttl k --json", "expire k 60", "get k"] {
        run_cli(&cluster, line).assert_failure(10, &["key 'k' not found"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decr_subtracts_exactly_up_to_the_limits_of_64_bits() {
    let cluster = start_cluster("").await;
    for (line, value) in [
        ("decr n", "-1"),
        ("decr n 4", "-5"),
        ("decr n -5.3", "0.3"),
        ("decr n 0.1", "0.2"),
        ("decr low 9223372036854775807", "-9223372036854775807"),
        ("decr low", "-9223372036854775808"),
        ("decr lowest 9223372036854775808", "-9223372036854775808"),
        ("decr high -9223372036854775807", "9223372036854775807"),
    ] {
        assert_eq!(run_cli(&cluster, line).success(), value, "{line}");
    }

    run_cli(&cluster, "set text abc").success();
    run_cli(&cluster, "decr text").assert_failure(2, &["decrementing needs"]);
    run_cli(&cluster, "decr low").assert_failure(2, &["bad_request"]);
    run_cli(&cluster, "decr n -9223372036854775808").assert_failure(2, &["must be from -9223372036854775807"]);
    assert_eq!(run_cli(&cluster, "mget low n").success(), "low\t-9223372036854775808\nn\t0.2");
    assert_eq!(cli_json(&cluster, "decr quota 2 --new-ttl 1h")["value"], -2);
    assert_ne!(run_cli(&cluster, "ttl quota").success(), "none");
}

#[test]
fn setting_errors_name_the_actual_problem() {
    let alone = run("--snapshot-interval 10s");
    alone.assert_failure(2, &["nats-ring: snapshot-interval requires --data-dir"]);
    run("--snapshot-interval 60").assert_failure(2, &["'60': the unit is missing"]);
    run_with_file("", "nope = 1").assert_failure(2, &["unknown key `nope`"]);
    run_with_file("", "colour = 1").assert_failure(2, &["unknown key `colour`", "nats-ring config --help"]);
    run_with_file("", "[store]\nzone = 'a'").assert_failure(2, &["`zone`", "put it before the stores"]);
}

#[test]
fn a_misspelt_command_flag_or_key_gets_the_nearest_name() {
    for (line, name) in [
        ("stauts", "status"),
        ("--json stauts", "status"),
        ("dev kil a", "kill"),
        ("--nodes 3", "--node"),
        ("set k v --tll 5s", "--ttl"),
    ] {
        run(line).assert_failure(2, &[&format!("did you mean '{name}'?")]);
    }

    run_with_file("", "data_dir = 'a'").assert_failure(2, &["did you mean `data-dir`?"]);
    run_with_file("status", "[store]\ntabel = 'a'").assert_failure(2, &["did you mean `table`?"]);
}

#[test]
fn boolean_settings_accept_the_same_values_and_false_overrides_the_file() {
    // `drain-delay` is checked after both booleans, and keeps the node from starting.
    let file = "nats-tls-first = 'file'\nsupervise = 'file'\ndrain-delay = 'never'";
    for value in ["1", "0", "no", "FALSE", "false", "on"] {
        for line in [
            format!("NATS_RING_NATS_TLS_FIRST={value} NATS_RING_SUPERVISE={value}"),
            format!("--nats-tls-first={value} --supervise={value}"),
        ] {
            run_with_file(&line, file).assert_failure(2, &["invalid drain-delay"]);
        }
    }

    run("--supervise 1 --weight 0").assert_failure(2, &["invalid weight"]);
    run("get --nats-tls-first k --nats-user a").assert_failure(2, &["nats-password"]);
}

#[test]
fn usage_errors_name_the_value_and_the_help_of_the_command() {
    run("expire k").assert_failure(2, &["provided: <TTL>: see nats-ring expire --help"]);
    run("expire k -5s").assert_failure(2, &["'-5s'", "cannot be negative"]);
    run("set k -5 --ttl -5s").assert_failure(2, &["'-5s'", "cannot be negative"]);
    run("expire k 36500d").assert_failure(2, &["at most 10 years"]);
    run("-json get").assert_failure(2, &["see nats-ring get --help"]);
    run("store warm --nope").assert_failure(2, &["see nats-ring store warm --help"]);

    let help = run("expire --help").success();
    assert!(help.contains("<KEY> <TTL>") && !help.contains("[TTL]"), "{help}");
}

#[test]
fn bash_completes_the_flags_of_commands() {
    let script = r#"eval "$("$0" completion bash)"
        COMP_WORDS=(nats-ring "$@" --pl); COMP_CWORD=$(($# + 1))
        _nats__ring nats-ring --pl "${COMP_WORDS[$#]}"; echo "${COMPREPLY[@]}""#;

    for command in ["", "ttl", "ring", "del", "safe-to-stop", "get-or-set", "store warm"] {
        let mut bash = Command::new("bash");
        bash.args(["-c", script, PROGRAM]).args(command.split_whitespace());
        assert_eq!(finish(&mut bash).out.trim(), "--platform", "{command}");
    }
}
