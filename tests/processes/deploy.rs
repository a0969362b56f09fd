//! The files in `deploy/` are valid, and their NATS servers and nodes work when started as local processes with the
//! files' own arguments and environment. Addresses and paths are replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use hyper::Method;
use serde_json::{Value, json};

use crate::cli;
use crate::common::cli::PROGRAM;
use crate::common::eventually::eventually;
use crate::common::http::{Answer, Http};
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;
use crate::common::skip::skip;

const LIMIT: Duration = Duration::from_secs(90);
const TOKEN: &str = "token-of-the-test";
const MIB: u64 = 1024 * 1024;

type Environment = BTreeMap<String, String>;

fn deploy(file: &str) -> PathBuf {
    cli::root().join("deploy").join(file)
}

fn installed(path: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name(path)
}

#[track_caller]
fn stdout(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Python with `kubernetes-validate` and the YAML parser that it depends on.
fn python() -> Command {
    let packages = installed("clients/kubernetes");
    if !packages.join(".client").is_file() {
        skip("kubernetes-validate");
    }

    let mut command = Command::new("python3");
    command.env("PYTHONPATH", packages).env("PYTHONDONTWRITEBYTECODE", "1");
    command
}

fn documents(file: &str) -> Vec<Value> {
    let script = "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(open(sys.argv[1])))))";
    serde_json::from_str(&stdout(python().args(["-c", script]).arg(deploy(file)))).unwrap()
}

/// `docker compose config` for `compose.yaml`, with all its services.
fn compose_config() -> Command {
    let standalone = installed("tools/bin/docker-compose");
    let (program, plugin) =
        if standalone.is_file() { (&*standalone, None) } else { (Path::new("docker"), Some("compose")) };
    if !Command::new(program).args(plugin).arg("version").output().is_ok_and(|run| run.status.success()) {
        skip("Docker Compose");
    }

    let mut command = Command::new(program);
    command.args(plugin).arg("-f").arg(deploy("compose.yaml"));
    command.args(["--profile", "monitoring", "config", "--format", "json"]).env("NATS_RING_HTTP_TOKEN", TOKEN);

    command
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn words(value: &Value) -> Vec<&str> {
    items(value).map(|word| word.as_str().unwrap()).collect()
}

fn find<'a>(list: impl IntoIterator<Item = &'a Value>, field: &str, value: &str) -> &'a Value {
    list.into_iter().find(|item| item[field] == value).unwrap_or_else(|| panic!("no {field} is {value}"))
}

fn mebibytes(size: &str) -> u64 {
    size.trim_end_matches('B').strip_suffix("Mi").unwrap().parse().unwrap()
}

/// Checks the manual's rules for a node's memory limit and grace period, and that its files are on the volume.
fn assert_node_settings(environment: &Environment, limit_mib: u64, grace_period: Duration) {
    let memory_mib = mebibytes(&environment["NATS_RING_MEMORY"]);
    let needed_mib = memory_mib + memory_mib.div_ceil(5).max(64);
    assert!((needed_mib..needed_mib * 5 / 4).contains(&limit_mib), "{memory_mib} MiB in {limit_mib} MiB");

    let delay = environment.get("NATS_RING_DRAIN_DELAY").map(|delay| humantime::parse_duration(delay).unwrap());
    assert!(grace_period >= Duration::from_secs(95) + delay.unwrap_or_default());
    assert!(["NATS_RING_DATA_DIR", "NATS_RING_LIFE_FILE"].iter().all(|name| environment[*name].starts_with("/data/")));
    assert_eq!(environment["NATS_RING_ON_LOSS"], "wait");
    assert_eq!(environment["TMPDIR"], "/data", "the root file system is read-only");
}

/// Checks that a server configuration has every setting that the manual requires.
fn assert_nats_settings(configuration: &str) {
    let manual = include_str!("../../docs/guides/deploying.md").split_once("## Configure NATS").unwrap().1;
    let required = manual.split("```").nth(1).unwrap().lines().map(str::trim).filter(|line| line.contains(':'));
    let required: Vec<_> = required.collect();

    // The value of this setting depends on the disk.
    let is_storage_limit = |line: &str| line.starts_with("max_file_store:");
    let satisfies =
        |line: &str, setting: &str| line == setting || (is_storage_limit(line) && is_storage_limit(setting));

    let is_set = |setting: &&str| configuration.lines().any(|line| satisfies(line.trim(), setting));
    assert!(required.len() >= 4 && required.iter().all(is_set), "{required:?}");
}

/// Stands in for a container: a folder for its volume, and a loopback port for each of its ports.
struct Container {
    name: String,
    folder: tempfile::TempDir,
    ports: BTreeMap<u64, u16>,
}

impl Container {
    fn new(name: &str) -> Self {
        let ports = [4222, 6222, 8222, 8080, 9001].into_iter().zip(free_ports(5)).collect();
        Self { name: name.to_owned(), folder: tempfile::tempdir().unwrap(), ports }
    }

    /// Replaces this container's addresses and volume, and the host names of the NATS `servers`.
    fn localise(&self, text: &str, servers: &[Container]) -> String {
        let own = ["0.0.0.0", "127.0.0.1"].map(|host| (host.to_owned(), self));
        let hosts = servers.iter().flat_map(|server| {
            [format!("{}.nats-headless", server.name), server.name.clone()].map(|host| (host, server))
        });

        let mut text = text.replace("/data", self.folder.path().to_str().unwrap());
        for (host, container) in own.into_iter().chain(hosts) {
            for (port, local) in &container.ports {
                // The marker keeps a replaced address from matching again.
                text = text.replace(&format!("{host}:{port}"), &format!("<loopback>:{local}"));
            }
        }

        assert!(!text.contains("0.0.0.0") && !text.contains("//nats"), "not on loopback: {text}");
        text.replace("<loopback>", "127.0.0.1")
    }

    fn start_nats(&self, args: &Value, environment: &Environment, conf: &str, servers: &[Container]) -> NodeProcess {
        assert_nats_settings(conf);
        std::fs::write(self.folder.path().join("ring.conf"), self.localise(conf, servers)).unwrap();

        let mut command = Command::new(cli::nats_server());
        command.args(words(args).iter().map(|arg| arg.replace("/etc/nats", self.folder.path().to_str().unwrap())));
        command.envs(environment);

        NodeProcess::spawn_command(&self.name, command)
    }

    /// The image's program, with the image's environment overridden by the container's.
    fn program(&self, environment: &Environment, servers: &[Container]) -> Command {
        let of_image = include_str!("../../deploy/Dockerfile").lines();
        let of_image = of_image.filter_map(|line| line.strip_prefix("ENV ")?.split_once('='));
        let variables = of_image.chain(environment.iter().map(|(name, value)| (&**name, &**value)));
        let mut command = Command::new(PROGRAM);

        command.env_clear().envs(variables.map(|(name, value)| (name, self.localise(value, servers))));
        command
    }

    /// Repeats a request to the node, at `quorum`, until it succeeds.
    async fn until_ok(&self, method: Method, path: &str, body: Option<&'static str>) -> Answer {
        let url = format!("http://127.0.0.1:{}{path}", self.ports[&8080]);
        let authorization = format!("Bearer {TOKEN}");
        let headers = [("authorization", &*authorization), ("consistency", "quorum")];

        eventually(LIMIT, &format!("{} {path}", self.name), || async {
            let answer = Http::new().request_with(method.clone(), &url, &headers, body.map(Into::into)).await?;
            if answer.status < 300 { Ok(answer) } else { Err(answer.text()) }
        })
        .await
    }

    /// Runs one of the probes in a Kubernetes container `spec` until it returns `status`.
    async fn probe(&self, spec: &Value, probe: &str, status: u16) {
        let get = &spec[probe]["httpGet"];
        let port =
            find(items(&spec["ports"]), "name", get["port"].as_str().unwrap())["containerPort"].as_u64().unwrap();
        let url = format!("http://127.0.0.1:{}{}", self.ports[&port], get["path"].as_str().unwrap());

        eventually(LIMIT, &format!("{probe} of {}", self.name), || async {
            let answer = Http::new().get(&url).await?;
            (answer.status == status).then_some(()).ok_or(answer.text())
        })
        .await;
    }
}

/// The environment that Kubernetes gives the container `spec` in a pod with this name and zone label.
fn pod_environment(spec: &Value, pod: &str, zone: &str) -> Environment {
    let variable = |variable: &Value| {
        let source = &variable["valueFrom"];
        let value = match source["fieldRef"]["fieldPath"].as_str() {
            Some("metadata.name") => pod,
            Some("metadata.labels['topology.kubernetes.io/zone']") => zone,
            _ if source["secretKeyRef"].is_object() => TOKEN,
            _ => variable["value"].as_str().unwrap(),
        };

        (variable["name"].as_str().unwrap().to_owned(), value.to_owned())
    };

    items(&spec["env"]).map(variable).collect()
}

fn variables(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_uppercase() && c != '_');
    words.filter(|word| word.starts_with("NATS_RING_")).collect()
}

#[test]
fn every_variable_of_the_image_the_compose_file_and_the_statefulset_is_a_setting() {
    let help = stdout(Command::new(PROGRAM).arg("--help")) + &stdout(Command::new(PROGRAM).args(["sidecar", "--help"]));
    let known = variables(&help);
    let files = [
        include_str!("../../deploy/Dockerfile"),
        include_str!("../../deploy/worker.Dockerfile"),
        include_str!("../../deploy/compose.yaml"),
        include_str!("../../deploy/kubernetes.yaml"),
        include_str!("../../deploy/kubernetes-workers.yaml"),
        include_str!("../../docs/guides/containers.md"),
        include_str!("../../docs/guides/production.md"),
    ];

    for file in files {
        let named = variables(file);
        let unknown: Vec<_> = named.difference(&known).collect();
        assert!(!named.is_empty() && unknown.is_empty(), "{unknown:?}");
    }
}

#[test]
fn the_manifests_match_the_kubernetes_schemas() {
    let validate = |files: &[PathBuf]| python().args(["-m", "kubernetes_validate", "--strict"]).args(files).output();
    let files = ["kubernetes.yaml", "kubernetes-nats.yaml", "kubernetes-workers.yaml"];
    let Output { status, stdout, .. } = validate(&files.map(deploy)).unwrap();
    let report = String::from_utf8(stdout).unwrap();
    let count = files.map(documents).concat().len();
    // A resource of an unknown kind is only a warning, so count the resources that were validated.
    assert!(status.success() && report.matches("passed for resource").count() == count, "{report}");

    let misspelt = tempfile::Builder::new().suffix(".yaml").tempfile().unwrap();
    let text = std::fs::read_to_string(deploy("kubernetes.yaml")).unwrap();
    std::fs::write(&misspelt, text.replace("fsGroup:", "fsGrup:")).unwrap();
    assert!(!validate(&[misspelt.path().to_owned()]).unwrap().status.success(), "the checker finds a misspelt field");
}

#[test]
fn the_statefulsets_are_spread_have_volumes_and_lose_one_pod_at_a_time() {
    for file in ["kubernetes.yaml", "kubernetes-nats.yaml", "kubernetes-workers.yaml"] {
        let documents = documents(file);
        let set = find(&documents, "kind", "StatefulSet");
        let budget = find(&documents, "kind", "PodDisruptionBudget");
        let selector = &set["spec"]["selector"];
        let pod = &set["spec"]["template"]["spec"];
        assert_eq!(budget["spec"], json!({ "maxUnavailable": 1, "selector": selector }), "{file}");

        let apart = &pod["affinity"]["podAntiAffinity"];
        let required = items(&apart["requiredDuringSchedulingIgnoredDuringExecution"]);
        let preferred = items(&apart["preferredDuringSchedulingIgnoredDuringExecution"]);
        let rules = required.chain(preferred.map(|rule| &rule["podAffinityTerm"]));
        assert_eq!(&find(rules, "topologyKey", "kubernetes.io/hostname")["labelSelector"], selector);

        let spread = items(&pod["topologySpreadConstraints"]);
        assert_eq!(&find(spread, "topologyKey", "topology.kubernetes.io/zone")["labelSelector"], selector);

        let volume = find(items(&pod["containers"][0]["volumeMounts"]), "mountPath", "/data");
        assert_eq!(volume["name"], set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"]);
        assert_eq!(pod["securityContext"]["fsGroup"], 65532);
    }
}

#[test]
fn the_workers_manifest_follows_the_guide_in_threads_and_keeps_temporary_files_off_the_data_volume() {
    let manifests = documents("kubernetes-workers.yaml");
    let pod = &find(&manifests, "kind", "StatefulSet")["spec"]["template"]["spec"];
    let container = &pod["containers"][0];
    let environment = pod_environment(container, "", "");

    let max_calls = format!("max-calls = {}\n", environment["NATS_RING_MAX_CALLS"]);
    assert!(include_str!("../../docs/guides/production.md").contains(&max_calls));

    let mount = find(items(&container["volumeMounts"]), "mountPath", "/tmp");
    assert!(find(items(&pod["volumes"]), "name", mount["name"].as_str().unwrap())["emptyDir"].is_object());
    assert!(!environment.contains_key("TMPDIR"));
}

#[test]
fn the_nats_configuration_of_the_production_guide_is_valid_and_has_the_required_settings() {
    let from_block = include_str!("../../docs/guides/production.md").split_once("```conf\n").unwrap().1;
    let configuration = from_block.split_once("```").unwrap().0;
    assert_nats_settings(configuration);

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, configuration).unwrap();

    let checked = Command::new(cli::nats_server()).args(["-t", "-c"]).arg(file.path()).output().unwrap();
    assert!(checked.status.success(), "{checked:?}");
}

/// A pod that waits for a machine of its own would block every rolling update.
#[test]
fn the_autoscaled_workers_can_outnumber_the_machines() {
    let manifests = documents("kubernetes-workers.yaml");
    let pod = &find(&manifests, "kind", "StatefulSet")["spec"]["template"]["spec"];

    assert!(pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"].is_null());
}

#[test]
fn the_stream_of_the_guide_leaves_room_for_the_rings_on_the_nats_volume() {
    let number_between = |text: &str, before: &str, after: &str| -> u64 {
        let rest = text.split_once(before).unwrap_or_else(|| panic!("{before} is missing")).1;
        rest.split_once(after).unwrap().0.parse().unwrap()
    };

    let manifest = include_str!("../../deploy/kubernetes-nats.yaml");
    let stream_mib = number_between(include_str!("../../docs/guides/production.md"), "--max-bytes ", "GiB") * 1024;
    let store_mib = number_between(manifest, "max_file_store: ", "MB");
    let volume_mib = number_between(manifest, "storage: ", "Gi") * 1024;

    // Each of the two rings has a bucket, and a journal of up to 64 MiB.
    assert!(stream_mib + 256 <= store_mib && store_mib < volume_mib, "{stream_mib}, {store_mib}, {volume_mib} MiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_kubernetes_pods_form_a_ring_and_are_not_restarted_while_unready() {
    let of_nats = documents("kubernetes-nats.yaml");
    let of_ring = documents("kubernetes.yaml");
    let [nats_pod, node_pod] =
        [&of_nats, &of_ring].map(|all| &find(all, "kind", "StatefulSet")["spec"]["template"]["spec"]);
    let nats = &nats_pod["containers"][0];
    let node = &node_pod["containers"][0];
    let servers = ["nats-0", "nats-1", "nats-2"].map(Container::new);
    let pods = ["nats-ring-0", "nats-ring-1"].map(Container::new);
    let limit_mib = mebibytes(node["resources"]["limits"]["memory"].as_str().unwrap());
    let grace_period = Duration::from_secs(node_pod["terminationGracePeriodSeconds"].as_u64().unwrap());
    assert_node_settings(&pod_environment(node, "", ""), limit_mib, grace_period);

    let mut processes = Vec::new();
    // The second pod has no zone label, as on Kubernetes before 1.35.
    for (pod, zone) in pods.iter().zip(["zone-a", ""]) {
        let mut command = pod.program(&pod_environment(node, &pod.name, zone), &servers);
        command.args(words(&node["args"]));
        processes.push(NodeProcess::spawn_command(&pod.name, command));

        for (probe, status) in [("startupProbe", 200), ("livenessProbe", 200), ("readinessProbe", 503)] {
            pod.probe(node, probe, status).await;
        }
    }
    let conf = find(&of_nats, "kind", "ConfigMap")["data"]["ring.conf"].as_str().unwrap();
    for server in &servers {
        processes.push(server.start_nats(&nats["args"], &pod_environment(nats, &server.name, ""), conf, &servers));

        // These must pass before the other servers have started.
        server.probe(nats, "startupProbe", 200).await;
        server.probe(nats, "livenessProbe", 200).await;
    }
    for server in &servers {
        server.probe(nats, "readinessProbe", 200).await;
    }
    for pod in &pods {
        pod.probe(node, "readinessProbe", 200).await;
    }
    pods[0].until_ok(Method::PUT, "/v1/keys/k", Some("stored")).await;
    assert_eq!(pods[1].until_ok(Method::GET, "/v1/keys/k", None).await.text(), "stored");
    assert!(pods[0].until_ok(Method::GET, "/ring", None).await.text().contains(r#""zone-a""#));

    let monitor = &documents("kubernetes-monitoring.yaml")[0]["spec"];
    let scrape = &monitor["podMetricsEndpoints"][0];
    let token = find(items(&node["env"]), "name", "NATS_RING_HTTP_TOKEN");
    assert_eq!(monitor["selector"], find(&of_ring, "kind", "StatefulSet")["spec"]["selector"]);
    assert_eq!(scrape["authorization"]["credentials"], token["valueFrom"]["secretKeyRef"]);
    assert_eq!(scrape["port"], node["ports"][0]["name"]);
    let metrics = pods[0].until_ok(Method::GET, scrape["path"].as_str().unwrap(), None).await.text();
    assert!(metrics.contains("\nnats_ring_ready "), "{metrics}");
}

/// The command of a worker's container: the entry point and variables of `worker.Dockerfile`, on a free port.
fn worker_command(pod: &Container, spec: &Value, servers: &[Container]) -> Command {
    let dockerfile = include_str!("../../deploy/worker.Dockerfile");
    let of_image = dockerfile.lines().filter_map(|line| line.strip_prefix("ENV ")?.split_once('='));

    let mut environment = Environment::from_iter(of_image.map(|(name, value)| (name.to_owned(), value.to_owned())));
    environment.extend(pod_environment(spec, &pod.name, ""));

    let entry_point = dockerfile.lines().find_map(|line| line.strip_prefix("ENTRYPOINT ")).unwrap();
    let worker = cli::root().join("examples/workers/stateful.py");
    let entry_point: Vec<String> = serde_json::from_str(entry_point).unwrap();
    let arguments = entry_point[1..].iter().map(|word| word.replace("/app/worker.py", worker.to_str().unwrap()));

    let mut command = pod.program(&environment, servers);
    command.args(arguments).env("PATH", std::env::var_os("PATH").unwrap());
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_worker_pods_consume_a_stream_and_export_the_lag_that_scales_them() {
    let manifests = documents("kubernetes-workers.yaml");
    let set = find(&manifests, "kind", "StatefulSet");
    let pod_spec = &set["spec"]["template"]["spec"];
    let spec = &pod_spec["containers"][0];

    let servers = [Container::new("nats")];
    let conf = std::fs::read_to_string(deploy("nats.conf")).unwrap();
    let nats = servers[0].start_nats(&json!(["--config", "/etc/nats/ring.conf"]), &Environment::new(), &conf, &servers);

    let url = format!("nats://127.0.0.1:{}", servers[0].ports[&4222]);
    let client = eventually(LIMIT, "NATS accepts", || async_nats::connect(&url)).await;
    let jetstream = async_nats::jetstream::new(client);
    let subjects = vec!["counts.*".to_owned()];
    let stream = async_nats::jetstream::stream::Config { name: "COUNTS".to_owned(), subjects, ..Default::default() };
    eventually(LIMIT, "the stream is created", || jetstream.create_stream(stream.clone())).await;

    // One server stands in for the three of kubernetes-nats.yaml.
    let mut spec = spec.clone();
    let variables = spec["env"].as_array_mut().unwrap();
    variables.iter_mut().find(|variable| variable["name"] == "NATS_RING_NATS").unwrap()["value"] = json!(url);

    let pods = ["counters-0", "counters-1", "counters-2"].map(Container::new);
    let start = |pod: &Container| NodeProcess::spawn_command(&pod.name, worker_command(pod, &spec, &servers));
    let processes = pods.each_ref().map(start);

    for pod in &pods {
        pod.probe(&spec, "livenessProbe", 200).await;
        pod.probe(&spec, "readinessProbe", 200).await;
    }

    jetstream.publish("counts.a", r#"{"by":2}"#.into()).await.unwrap().await.unwrap();
    assert_eq!(pods[0].until_ok(Method::GET, "/v1/state/a", None).await.json()["state"], 2);

    let overview = pods[1].until_ok(Method::GET, "/v1/overview", None).await.json();
    assert_eq!([&overview["consistency"], &overview["on_loss"]], ["quorum", "wait"]);

    // The worker rejects this message, so it stays in the lag.
    jetstream.publish("counts.b", "{}".into()).await.unwrap().await.unwrap();

    let scaling = documents("kubernetes-scaling.yaml");
    let monitor = &find(&scaling, "kind", "PodMonitor")["spec"];
    let scaler = &find(&scaling, "kind", "ScaledObject")["spec"];
    let query = scaler["triggers"][0]["metadata"]["query"].as_str().unwrap();

    assert_eq!(monitor["selector"], set["spec"]["selector"]);
    assert_eq!(scaler["scaleTargetRef"]["name"], set["metadata"]["name"]);
    assert_eq!(scaler["minReplicaCount"], set["spec"]["replicas"]);

    let scale_down = &scaler["advanced"]["horizontalPodAutoscalerConfig"]["behavior"]["scaleDown"]["policies"];
    let grace_period = &pod_spec["terminationGracePeriodSeconds"];
    assert_eq!(*scale_down, json!([{ "type": "Pods", "value": 1, "periodSeconds": grace_period }]));

    let job = set["spec"]["template"]["metadata"]["labels"][monitor["jobLabel"].as_str().unwrap()].as_str().unwrap();
    eventually(LIMIT, "the query returns the lag", || async {
        check_query(&scrape_pods(&pods, job).await, query, Some(1))
    })
    .await;

    // Any number would let the autoscaler remove pods, which cannot drain without NATS.
    nats.sigstop();
    eventually(LIMIT, "the query is empty", || async { check_query(&scrape_pods(&pods, job).await, query, None) })
        .await;

    nats.sigcont();
    eventually(LIMIT, "the lag is back", || async { check_query(&scrape_pods(&pods, job).await, query, Some(1)) })
        .await;

    processes[2].sigterm();
    assert_eq!(processes[2].wait_exit(LIMIT).await, Some(0), "{}", processes[2].log());
    assert_eq!(pods[0].until_ok(Method::GET, "/v1/state/a", None).await.json()["state"], 2);
}

#[test]
fn the_autoscaler_gets_a_lag_only_if_it_is_complete_and_the_ring_can_spare_a_pod() {
    let scaling = documents("kubernetes-scaling.yaml");
    let query = find(&scaling, "kind", "ScaledObject")["spec"]["triggers"][0]["metadata"]["query"].as_str().unwrap();

    // A high lag degrades the ring.
    let metrics = [
        r#"nats_ring_health{status="degraded"} 1"#,
        r#"nats_ring_health{status="unavailable"} 0"#,
        r#"nats_ring_consumer_lag_messages{partition="0"} 2"#,
        "nats_ring_consumer_relay_lag_messages 3",
        r#"nats_ring_members{state="active"} 3"#,
        "nats_ring_configured_replicas 3",
        "nats_ring_partitions 1",
        "nats_ring_suspended 0",
        "nats_ring_under_replicated_partitions 0",
    ];

    let metrics = metrics.join("\n");
    let labels = r#"namespace="default",job="counters""#;
    check_query(&input_series(&metrics, labels), query, Some(5)).unwrap();

    for (old, new) in [
        ("nats_ring_partitions 1", "nats_ring_partitions 2"),
        (r#""unavailable"} 0"#, r#""unavailable"} 1"#),
        (r#""active"} 3"#, r#""active"} 2"#),
        ("suspended 0", "suspended 1"),
        ("replicated_partitions 0", "replicated_partitions 1"),
    ] {
        let checked = check_query(&input_series(&metrics.replace(old, new), labels), query, None);
        assert!(checked.is_ok(), "{new}: {checked:?}");
    }
}

async fn scrape_pods(pods: &[Container], job: &str) -> Vec<Value> {
    let mut series = Vec::new();

    for pod in pods {
        let metrics = pod.until_ok(Method::GET, "/metrics", None).await.text();
        series.extend(input_series(&metrics, &format!(r#"namespace="default",job="{job}",pod="{}""#, pod.name)));
    }

    series
}

/// The samples in a scrape, with the labels that Prometheus adds, as input for `promtool test rules`.
fn input_series(metrics: &str, labels: &str) -> Vec<Value> {
    let series = |line: &str| {
        let (name, value) = line.rsplit_once(' ').unwrap();
        let name = match name.split_once('{') {
            Some((name, own_labels)) => format!("{name}{{{labels},{own_labels}"),
            None => format!("{name}{{{labels}}}"),
        };

        json!({ "series": name, "values": value })
    };

    metrics.lines().filter(|line| line.starts_with("nats_ring_")).map(series).collect()
}

/// `None` expects an empty result.
fn check_query(series: &[Value], query: &str, expected: Option<u64>) -> Result<(), Output> {
    let samples = Vec::from_iter(expected.map(|value| json!({ "labels": "{}", "value": value })));
    let check = json!({ "expr": query, "eval_time": "0s", "exp_samples": samples });
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, json!({ "tests": [{ "input_series": series, "promql_expr_test": [check] }] }).to_string())
        .unwrap();

    let output = crate::monitoring::promtool().args(["test", "rules"]).arg(file.path()).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(output) }
}

#[test]
fn compose_needs_a_token_and_its_prometheus_scrapes_every_node() {
    let without_token = compose_config().env_remove("NATS_RING_HTTP_TOKEN").output().unwrap();
    assert!(!without_token.status.success() && String::from_utf8_lossy(&without_token.stderr).contains("_HTTP_TOKEN"));

    let config: Value = serde_json::from_str(&stdout(&mut compose_config())).unwrap();
    let services = config["services"].as_object().unwrap();
    let job = &documents("prometheus.yaml")[0]["scrape_configs"][0];

    for mount in
        services.values().flat_map(|service| items(&service["volumes"])).filter(|mount| mount["type"] == "bind")
    {
        assert!(Path::new(mount["source"].as_str().unwrap()).is_file(), "{mount}");
    }

    let nodes = services.iter().filter(|(_, service)| service["image"] == "nats-ring");
    assert_eq!(
        job["static_configs"][0]["targets"],
        json!(Vec::from_iter(nodes.map(|(name, _)| format!("{name}:8080"))))
    );

    let secret = services["prometheus"]["secrets"][0]["source"].as_str().unwrap();
    assert_eq!(job["authorization"]["credentials_file"], format!("/run/secrets/{secret}"));

    stdout(crate::monitoring::promtool().args(["check", "config", "--syntax-only"]).arg(deploy("prometheus.yaml")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_compose_services_pass_their_health_checks_and_keep_entries_across_a_restart() {
    let config: Value = serde_json::from_str(&stdout(&mut compose_config())).unwrap();
    let services = &config["services"];
    let servers = [Container::new("nats")];
    let nodes = ["node-1", "node-2", "node-3"].map(Container::new);
    let environment = |node: &Container| -> Environment {
        serde_json::from_value(services[&node.name]["environment"].clone()).unwrap()
    };
    let start = |node: &Container| NodeProcess::spawn_command(&node.name, node.program(&environment(node), &servers));
    let health_check = async |node: &Container, code: i32| {
        let test = words(&services[&node.name]["healthcheck"]["test"]);
        assert_eq!(test[..2], ["CMD", "/nats-ring"], "the image has no shell");

        eventually(LIMIT, &format!("the health check of {} exits with {code}", node.name), || async {
            let run = node.program(&environment(node), &servers).args(&test[2..]).output().unwrap();
            (run.status.code() == Some(code)).then_some(()).ok_or(run)
        })
        .await;
    };
    for node in &nodes {
        let service = &services[&node.name];
        let limit_bytes: u64 = service["mem_limit"].as_str().unwrap().parse().unwrap();
        let grace_period = humantime::parse_duration(service["stop_grace_period"].as_str().unwrap()).unwrap();
        assert_node_settings(&environment(node), limit_bytes / MIB, grace_period);
        assert_eq!(find(items(&service["volumes"]), "target", "/data")["source"], node.name);
    }
    health_check(&nodes[0], 12).await;
    let waiting_for_nats = start(&nodes[0]);
    health_check(&nodes[0], 11).await;
    drop(waiting_for_nats);

    let conf = std::fs::read_to_string(deploy("nats.conf")).unwrap();
    let nats_health = servers[0].localise(words(&services["nats"]["healthcheck"]["test"]).last().unwrap(), &servers);
    let up = async || {
        let nats = servers[0].start_nats(&services["nats"]["command"], &Environment::new(), &conf, &servers);
        eventually(LIMIT, "NATS is healthy", || async {
            (Http::new().get(&nats_health).await?.status == 200).then_some(()).ok_or(String::new())
        })
        .await;

        let running = nodes.each_ref().map(start);

        for node in &nodes {
            health_check(node, 0).await;
        }

        (nats, running)
    };
    let (nats, running) = up().await;
    nodes[0].until_ok(Method::PUT, "/v1/keys/k", Some("stored")).await;
    // `docker compose down` stops the nodes together, and then NATS.
    running.iter().for_each(NodeProcess::sigterm);
    for node in &running {
        node.wait_exit(Duration::from_secs(110)).await;
    }
    nats.sigterm();
    nats.wait_exit(LIMIT).await;
    let _running = up().await;
    assert_eq!(nodes[1].until_ok(Method::GET, "/v1/keys/k", None).await.text(), "stored");
}
