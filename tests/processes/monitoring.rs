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
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(90);
const RULES: &str = "deploy/prometheus-rules.yaml";

/// The rows of the tables whose first column has this title, each with the heading above it.
fn rows<const N: usize>(title: &str) -> Vec<(String, [String; N])> {
    let page = std::fs::read_to_string(cli::root().join("docs/reference/metrics.md")).unwrap();
    let (mut heading, mut rows) = ("", Vec::new());
    for block in page.split("\n\n") {
        heading = block.strip_prefix("## ").unwrap_or(heading);
        for row in block.lines().skip(2).filter(|_| block.starts_with(&format!("| {title} |"))) {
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
        let (name, selector) = (&self.name, r#"{job=~"$job",instance=~"$instance"}"#);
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
    let (mut panels, mut top) = (Vec::new(), 0);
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

fn rules() -> String {
    let mut text =
        "# Generated from docs/reference/metrics.md by `make monitoring`.\ngroups:\n  - name: nats-ring\n    rules:\n"
            .to_owned();
    for (_, [name, expr, lasting, severity, because, advice]) in rows("rule") {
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
    let (rules, known) = (rules(), metrics());
    for name in rules.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| word.starts_with("nats_ring_")) {
        assert!(known.iter().any(|metric| metric.name == name), "a rule asks for {name}");
    }
    for alert in AlertKind::ALL {
        assert!(rules.contains(&format!("alert=\\\"{}\\\"", alert.name())), "{alert:?} has no rule");
    }
}

#[test]
fn promtool_loads_the_rules_and_the_queries_of_the_board() {
    let fetched = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools/bin/promtool");
    let runs = |program: &&Path| Command::new(program).arg("--version").output().is_ok();
    let promtool = [&fetched, Path::new("promtool")].into_iter().find(runs);
    let promtool = promtool.unwrap_or_else(|| crate::common::skip::skip("promtool"));
    let (board, file) = (board(), tempfile::NamedTempFile::new().unwrap());
    let as_rule = |panel: &Value| {
        let expr = panel["targets"][0]["expr"].as_str()?.replace("$__rate_interval", "1m");
        Some(json!({ "record": format!("panel_{}", panel["id"]), "expr": expr }))
    };
    let queries: Vec<Value> = board["panels"].as_array().unwrap().iter().filter_map(as_rule).collect();
    std::fs::write(&file, json!({ "groups": [{ "name": "board", "rules": queries }] }).to_string()).unwrap();
    for (file, count) in [(&*cli::root().join(RULES), rows::<6>("rule").len()), (file.path(), metrics().len())] {
        let checked = Command::new(promtool).args(["check", "rules"]).arg(file).output().unwrap();
        assert!(String::from_utf8_lossy(&checked.stdout).contains(&format!("SUCCESS: {count} rules")), "{checked:?}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_exports_exactly_the_documented_metrics() {
    let (server, folder) = (NatsServer::start(), tempfile::tempdir().unwrap());
    let flags = ["--near-cache", "8MiB", "--config", &crate::traces::notes_table(folder.path())];
    let node = NodeProcess::spawn("node-1", &server.url(), &flags);
    node.wait_ready(LIMIT).await;
    let text = Http::new().get(&node.url("/metrics").await).await.unwrap().text();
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

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overloaded_node_is_reported_as_degraded_everywhere() {
    let (server, http) = (NatsServer::start(), Http::new());
    let other = NodeProcess::spawn("node-1", &server.url(), &["--degraded-above", "never"]);
    // Pin the node to one core, so that 1% means the same load on any machine.
    let mut command = Command::new("bash");
    command.args([
        "-c",
        r#"exec taskset -c "$(ps -o psr= $$ | tr -d ' ')" "$@""#,
        "-",
        env!("CARGO_BIN_EXE_nats-ring"),
    ]);
    command.args(["--node", "node-2", "--http", ":0", "--nats", &server.url(), "--degraded-above", "1%"]);
    let busy = NodeProcess::spawn_command("node-2", command);
    let (metrics, alerts) = (busy.url("/metrics").await, other.url("/alerts").await);
    eventually(LIMIT, "node-2 is degraded", || async {
        let (scraped, heard) = (http.get(&metrics).await?.text(), http.get(&alerts).await?.json());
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
        let mut program = Command::new(env!("CARGO_BIN_EXE_nats-ring"));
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
