//! The tables in `docs/reference/metrics.md` generate the Prometheus rules and the Grafana dashboard, and must list
//! exactly the metrics that a node exports.
//!
//! `make monitoring` regenerates the two files.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nats_ring::health::AlertKind;
use serde_json::{Value, json};

use crate::cli;
#[cfg(target_os = "linux")]
use crate::common::cli::PROGRAM;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(90);
const RULES: &str = "deploy/prometheus-rules.yaml";

/// The rows of the tables whose first column has this title, each with the heading above it.
fn rows<const N: usize>(title: &str) -> Vec<(String, [String; N])> {
    let page = std::fs::read_to_string(cli::root().join("docs/reference/metrics.md")).unwrap();
    let mut heading = "";
    let mut rows = Vec::new();

    for block in page.split("\n\n") {
        heading = block.strip_prefix("## ").unwrap_or(heading);

        if !block.starts_with(&format!("| {title} |")) {
            continue;
        }

        for row in block.lines().skip(2) {
            let cells = row.trim_matches('|').split(" | ").map(|cell| cell.trim().replace('`', "").replace("\\|", "|"));
            rows.push((heading.to_owned(), cells.collect::<Vec<_>>().try_into().unwrap()));
        }
    }

    rows
}

struct Metric {
    section: String,
    name: String,
    labels: Vec<String>,
    kind: String,
    says: String,
}

fn metrics() -> Vec<Metric> {
    let metric = |(section, [named, kind, says]): (String, [String; 3])| {
        let mut words = named.split(['{', ',', '}']).filter(|word| !word.is_empty()).map(str::to_owned);
        let name = words.next().unwrap();
        let name = if name.starts_with("process_") { name } else { format!("nats_ring_{name}") };

        Metric { section, name, labels: words.collect(), kind, says }
    };

    rows("metric").into_iter().map(metric).collect()
}

impl Metric {
    /// Title, query and unit.
    fn plotted(&self, by: &str) -> (String, String, &'static str) {
        let name = &self.name;
        let selector = r#"{job=~"$job",instance=~"$instance"}"#;
        let title = name.trim_start_matches("nats_ring_").trim_end_matches("_total").replace('_', " ");
        let units = [("_bytes_total", "Bps"), ("_bytes", "bytes"), ("_seconds", "s"), ("_ratio", "percentunit")];
        let unit = units.iter().find(|(end, _)| name.ends_with(end)).map_or("short", |(_, unit)| unit);
        let rate = |samples: &str| format!("rate({name}{samples}{selector}[$__rate_interval])");

        // Hide the many label combinations that stay at zero.
        let seen = if self.labels.is_empty() { "" } else { " > 0" };
        match &*self.kind {
            _ if name == "process_start_time_seconds" => {
                ("uptime".to_owned(), format!("time() - {name}{selector}"), unit)
            }
            "counter" => (format!("{title} per second"), format!("sum by ({by}) ({}){seen}", rate("")), unit),
            "histogram" => (
                format!("{title}, p99"),
                format!("histogram_quantile(0.99, sum by (le, {by}) ({})) > 0", rate("_bucket")),
                unit,
            ),
            _ => (title, format!("max by ({by}) ({name}{selector}){seen}"), unit),
        }
    }

    fn panel(&self, (x, y): (usize, usize)) -> Value {
        let by: Vec<&str> = ["instance"].into_iter().chain(self.labels.iter().map(String::as_str)).collect();
        let (title, expr, unit) = self.plotted(&by.join(", "));
        let legend: Vec<String> = by.iter().map(|label| format!("{{{{{label}}}}}")).collect();

        json!({
            "type": "timeseries", "title": title, "description": self.says, "datasource": datasource(),
            "gridPos": { "x": x, "y": y, "w": 8, "h": 7 },
            "fieldConfig": { "defaults": { "unit": unit, "min": 0, "noValue": "none" }, "overrides": [] },
            "targets": [{ "refId": "A", "expr": expr, "legendFormat": legend.join(" ") }],
        })
    }
}

fn datasource() -> Value {
    json!({ "type": "prometheus", "uid": "${datasource}" })
}

fn board() -> Value {
    let mut panels = Vec::new();
    let mut top = 0;
    for section in metrics().chunk_by(|one, next| one.section == next.section) {
        let place = json!({ "x": 0, "y": top, "w": 24, "h": 1 });
        panels.push(json!({ "type": "row", "title": section[0].section, "collapsed": false, "gridPos": place }));
        panels.extend(section.iter().enumerate().map(|(n, metric)| metric.panel((n % 3 * 8, top + 1 + n / 3 * 7))));
        top += 1 + section.len().div_ceil(3) * 7;
    }

    panels.iter_mut().zip(1..).for_each(|(panel, id)| panel["id"] = json!(id));
    let choice = |name: &str, among: &str, several: bool| {
        let query = format!("label_values(nats_ring_partitions{among}, {name})");
        json!({ "name": name, "type": "query", "datasource": datasource(), "query": query, "refresh": 2, "multi": several, "includeAll": several })
    };

    let source = json!({ "name": "datasource", "type": "datasource", "query": "prometheus" });
    json!({
        "uid": "nats-ring", "title": "nats-ring", "schemaVersion": 39, "refresh": "30s", "time": { "from": "now-1h", "to": "now" },
        "templating": { "list": [source, choice("job", "", false), choice("instance", r#"{job=~"$job"}"#, true)] },
        "panels": panels,
    })
}

/// The name, expression, duration, severity, summary and action of each rule.
fn rule_rows() -> Vec<[String; 6]> {
    let of_alert = |(_, [alert, scope, lasting, severity, summary, action]): (String, [String; 6])| {
        let name = alert.split('-').map(|word| word[..1].to_uppercase() + &word[1..]).collect();
        let series = format!(r#"nats_ring_alert_active{{alert="{alert}"}}"#);
        let expr = if scope == "ring" { format!("max by (job) ({series}) == 1") } else { format!("{series} == 1") };

        [name, expr, lasting, severity, summary, action]
    };

    rows("alert").into_iter().map(of_alert).chain(rows("rule").into_iter().map(|(_, row)| row)).collect()
}

fn rules() -> String {
    let mut text =
        "# Generated from docs/reference/metrics.md by `make monitoring`.\ngroups:\n  - name: nats-ring\n    rules:\n"
            .to_owned();

    for [name, expr, lasting, severity, because, advice] in rule_rows() {
        let [expr, because, advice] = [expr, because, advice].map(Value::from);
        text += &format!("      - alert: NatsRing{name}\n        expr: {expr}\n        for: {lasting}\n");
        text += &format!("        labels:\n          severity: {severity}\n");
        text += &format!("        annotations:\n          summary: {because}\n          description: {advice}\n");
    }

    text
}

#[test]
fn rules_and_board_are_those_of_the_page() {
    for (file, made) in [(RULES, rules()), ("deploy/grafana.json", format!("{:#}\n", board()))] {
        let file = cli::root().join(file);

        if std::env::var_os("NATS_RING_WRITE_MONITORING").is_some() {
            std::fs::write(&file, &made).unwrap();
        }

        assert!(std::fs::read_to_string(&file).unwrap() == made, "{file:?} is outdated: make monitoring");
    }

    let rules = rules();
    let known = metrics();
    for name in rules.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| word.starts_with("nats_ring_")) {
        assert!(known.iter().any(|metric| metric.name == name), "a rule asks for {name}");
    }

    for alert in AlertKind::ALL {
        assert!(rules.contains(&format!("alert=\\\"{}\\\"", alert.name())), "{alert:?} has no rule");
    }
}

/// The `promtool` program. Skips the test if it is not installed.
pub fn promtool() -> Command {
    let fetched = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools/bin/promtool");
    let runs = |program: &&Path| Command::new(program).arg("--version").output().is_ok();
    let promtool = [&fetched, Path::new("promtool")].into_iter().find(runs);

    Command::new(promtool.unwrap_or_else(|| crate::common::skip::skip("promtool")))
}

#[test]
fn promtool_loads_the_rules_and_the_queries_of_the_board() {
    let board = board();
    let file = tempfile::NamedTempFile::new().unwrap();
    let as_rule = |panel: &Value| {
        let expr = panel["targets"][0]["expr"].as_str()?.replace("$__rate_interval", "1m");
        Some(json!({ "record": format!("panel_{}", panel["id"]), "expr": expr }))
    };

    let queries: Vec<Value> = board["panels"].as_array().unwrap().iter().filter_map(as_rule).collect();
    std::fs::write(&file, json!({ "groups": [{ "name": "board", "rules": queries }] }).to_string()).unwrap();

    for (file, count) in [(&*cli::root().join(RULES), rule_rows().len()), (file.path(), metrics().len())] {
        let checked = promtool().args(["check", "rules"]).arg(file).output().unwrap();
        assert!(String::from_utf8_lossy(&checked.stdout).contains(&format!("SUCCESS: {count} rules")), "{checked:?}");
    }
}

/// One case for `promtool test rules`: the series, sampled once a minute, and the alerts that fire after ten minutes.
fn rule_case(series: &[(&str, &str)], firing: &[(&str, &str)]) -> Value {
    let series: Vec<_> = series.iter().map(|(series, values)| json!({ "series": series, "values": values })).collect();
    let sample = |(alert, job): &(&str, &str)| {
        let job = if job.is_empty() { String::new() } else { format!(r#", job="{job}""#) };
        json!({ "labels": format!(r#"{{alertname="NatsRing{alert}"{job}}}"#), "value": 1 })
    };

    let expr = r#"group by (alertname, job) (ALERTS{alertstate="firing"})"#;
    let query = json!({ "expr": expr, "eval_time": "10m", "exp_samples": Vec::from_iter(firing.iter().map(sample)) });
    json!({ "interval": "1m", "input_series": series, "promql_expr_test": [query] })
}

#[test]
fn rules_fire_when_nodes_leave_the_scrape_targets() {
    let ring = |active, required| {
        [
            (r#"nats_ring_ready{job="a"}"#, "1x10"),
            (r#"nats_ring_members{job="a",state="active"}"#, active),
            (r#"nats_ring_configured_replicas{job="a"}"#, "3x10"),
            (r#"nats_ring_required_replicas{job="a"}"#, required),
        ]
    };

    let gone = (r#"nats_ring_ready{job="b"}"#, "1 1 stale");
    let cases = [
        rule_case(&ring("3x10", "2x10"), &[]),
        // A rolling restart.
        rule_case(&ring("3 3 3 3 3 3 3 2 2 2 2", "2x10"), &[]),
        rule_case(&ring("3 1x9", "1x10"), &[("TooFewNodes", "a")]),
        rule_case(&ring("3 1x9", "2x10"), &[("TooFewNodes", "a"), ("NoQuorum", "a")]),
        rule_case(&[gone], &[("NoNodes", "b")]),
        rule_case(&[&ring("3x10", "2x10")[..], &[gone]].concat(), &[("NoNodes", "b")]),
        rule_case(&[(r#"up{job="other"}"#, "1x10")], &[("NoNodes", "")]),
    ];

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, json!({ "rule_files": [cli::root().join(RULES)], "tests": cases }).to_string()).unwrap();

    let tested = promtool().args(["test", "rules"]).arg(file.path()).output().unwrap();
    assert!(tested.status.success(), "{tested:?}");
}

#[tokio::test]
async fn promtool_accepts_the_prometheus_text_format_with_the_same_series() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let http = Http::new();
    let flags = ["--near-cache", "8MiB", "--config", &crate::traces::notes_table(folder.path())];
    let node = NodeProcess::spawn("node-1", &server.url(), &[&flags[..], &["--consistency", "quorum"]].concat());

    node.wait_ready(LIMIT).await;
    let url = node.url("/metrics").await;
    let scrape = async |accept, content_type| {
        let response = http.request_with(hyper::Method::GET, &url, &[("accept", accept)], None).await.unwrap();
        assert!(response.headers["content-type"].to_str().unwrap().starts_with(content_type), "{response:?}");
        response.text()
    };

    let of_prometheus = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
    let open_metrics = scrape(of_prometheus, "application/openmetrics-text").await;
    let text = scrape("text/plain", "text/plain; version=0.0.4").await;

    let series = |text: &str| -> BTreeSet<String> {
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        samples.map(|line| line.rsplit_once(' ').unwrap().0.to_owned()).collect()
    };

    assert_eq!(series(&text), series(&open_metrics));

    for sample in ["\nnats_ring_configured_replicas 3", "\nnats_ring_required_replicas 2", "\nnats_ring_build_info{"] {
        assert!(text.contains(sample), "{sample}");
    }

    let file = folder.path().join("scrape");
    std::fs::write(&file, text).unwrap();

    let checked = promtool().args(["check", "metrics"]).stdin(std::fs::File::open(file).unwrap()).output().unwrap();
    assert!(checked.status.success(), "{checked:?}");
}

/// The metrics of a sidecar that consumes a stream.
#[cfg(target_os = "linux")]
async fn consumer_scrape(server: &NatsServer, folder: &Path) -> String {
    let config = json!({ "name": "S", "subjects": ["s.*"], "subject_transform": { "src": "s.*", "dest": "{{partition(1,1)}}.$1" } });
    let client = async_nats::connect(server.url()).await.unwrap();
    client.request("$JS.API.STREAM.CREATE.S", config.to_string().into()).await.unwrap();

    sidecar_scrape(server, folder, "--platform p --consume S", "examples/workers/consumer.py", "{partition=").await
}

/// Starts a sidecar with a Python worker, and returns its metrics once they contain `awaited`.
#[cfg(target_os = "linux")]
async fn sidecar_scrape(server: &NatsServer, folder: &Path, flags: &str, script: &str, awaited: &str) -> String {
    let worker = format!("http://127.0.0.1:{}", crate::common::ports::free_ports(1)[0]);
    let mut command = Command::new(PROGRAM);
    command.args("sidecar --http :0 --partitions 1".split(' ')).args(flags.split(' ')).current_dir(folder);
    command.env("CONTROL", folder);
    command.args(["--nats", &server.url(), "--worker", &worker, "--", "python3"]).arg(cli::root().join(script));

    let sidecar = NodeProcess::spawn_command("sidecar", command);
    eventually(LIMIT, "the sidecar owns its partition", || async {
        let text = Http::new().get(&sidecar.url("/metrics").await).await?.text();
        if text.contains(awaited) { Ok(text) } else { Err(text) }
    })
    .await
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_exports_exactly_the_documented_metrics() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--near-cache", "8MiB", "--config", &crate::traces::notes_table(folder.path())];
    let node = NodeProcess::spawn("node-1", &server.url(), &flags);

    node.wait_ready(LIMIT).await;
    let text = Http::new().get(&node.url("/metrics").await).await.unwrap().text();
    let text = text + &consumer_scrape(&server, folder.path()).await;

    let with_jobs = "tests/processes/workers/stateful/scripted.py";
    let text =
        text + &sidecar_scrape(&server, folder.path(), "--platform t --state", with_jobs, "_jobs_running{").await;

    // Summarise each metric family by its type and its first sample's name and labels.
    let family = |part: &str| {
        let kind = part.split_whitespace().nth(1).unwrap();
        let sample = part.lines().skip(1).find(|line| !line.starts_with('#')).unwrap().split(' ').next().unwrap();
        let words: Vec<&str> = sample.split(['{', ',']).map(|word| word.split('=').next().unwrap()).collect();

        format!("{kind} {} {:?}", words[0].trim_end_matches("_sum"), &words[1..])
    };

    let scraped: BTreeSet<String> = text.split("# TYPE ").skip(1).map(family).collect();
    let documented =
        metrics().iter().map(|Metric { kind, name, labels, .. }| format!("{kind} {name} {labels:?}")).collect();
    assert_eq!(scraped.symmetric_difference(&documented).collect::<Vec<_>>(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn while_nats_is_away_reads_are_counted_as_their_clients_saw_them() {
    let mut server = NatsServer::start();
    let http = Http::with_limit(LIMIT);

    // The node is evicted after ten leases without NATS.
    let node = NodeProcess::spawn("node-1", &server.url(), &["--lease", "6s", "--partitions", "4"]);
    node.wait_ready(LIMIT).await;

    let entry = node.url("/v1/keys/k").await;
    let metrics = node.url("/metrics").await;
    assert_eq!(http.post(&node.url("/set").await, &json!({ "key": "k", "value": 1 })).await.unwrap().status, 200);

    server.kill9();
    eventually(LIMIT, "the node is suspended", || async {
        http.get(&metrics).await?.text().contains("\nnats_ring_suspended 1").then_some(()).ok_or(String::new())
    })
    .await;

    for _ in 0..3 {
        assert_eq!(http.get(&entry).await.unwrap().status, 200);
    }

    let from_owner = http.request_with(hyper::Method::GET, &entry, &[("read-from", "owner")], None).await.unwrap();
    assert_eq!(from_owner.status, 503, "{}", from_owner.text());

    let text = http.get(&metrics).await.unwrap().text();
    let counts = text.lines().filter_map(|line| line.strip_prefix(r#"nats_ring_requests_total{operation="get","#));
    let counts: Vec<_> = counts.filter(|line| !line.ends_with(" 0")).collect();
    assert_eq!(counts, [r#"outcome="ok"} 3"#, r#"outcome="unavailable"} 1"#]);
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overloaded_node_is_reported_as_degraded_everywhere() {
    let server = NatsServer::start();
    let http = Http::new();
    let other = NodeProcess::spawn("node-1", &server.url(), &["--degraded-above", "never"]);

    // Pin the node to one core, so that 1% means the same load on any machine.
    let mut command = Command::new("bash");
    command.args(["-c", r#"exec taskset -c "$(ps -o psr= $$ | tr -d ' ')" "$@""#, "-", PROGRAM]);

    command.args(["--node", "node-2", "--http", ":0", "--nats", &server.url(), "--degraded-above", "1%"]);
    let busy = NodeProcess::spawn_command("node-2", command);
    let metrics = busy.url("/metrics").await;
    let alerts = other.url("/alerts").await;

    eventually(LIMIT, "node-2 is degraded", || async {
        let scraped = http.get(&metrics).await?.text();
        let heard = http.get(&alerts).await?.json();
        let is_told =
            scraped.contains("alert_active{alert=\"node-degraded\"} 1") && heard["load"][1]["degraded"].is_string();

        is_told.then_some(()).ok_or(heard.to_string())
    })
    .await;

    let load = &http.get(&other.url("/stats").await).await.unwrap().json()["load"][1];
    assert!(load["node"] == "node-2" && load["utilisation"].as_f64() > Some(0.0), "{load}");

    for (command, code, says) in
        [("alerts --check", 11, "node-degraded, node-2, active"), ("nodes", 0, "degraded"), ("status", 0, "of its CPU")]
    {
        let mut program = Command::new(PROGRAM);
        program.args(command.split(' ')).args(["--nats", &server.url()]);

        // Retry, because two of these commands wait only a second for the nodes' reports.
        eventually(LIMIT, command, || {
            let run = program.output().unwrap();
            let is_said = run.status.code() == Some(code) && String::from_utf8_lossy(&run.stdout).contains(says);
            std::future::ready(is_said.then_some(()).ok_or(run))
        })
        .await;
    }
}
