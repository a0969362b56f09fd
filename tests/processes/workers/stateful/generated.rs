//! Spring Boot and Go workers that OpenAPI Generator makes with the commands in `docs/guides/generated-types.md`.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing, signal_worker};
use super::streams::{CONSUME, ring_with_orders};
use crate::common::cli::root;
use crate::common::http::Http;
use crate::common::skip::skip;
use crate::workers::fixture::LIMIT;

/// `scripts/openapi_generator.sh` installs both versions.
const CURRENT_VERSION: Version = Version { number: "7.27.0", has_spring_boot_4: true };
/// Its Spring models reject null in a required field that they inherit, even if the field's type allows null.
const STRICT_VERSION: Version = Version { number: "7.25.0", has_spring_boot_4: false };

const APPS: &str = "tests/processes/workers/apps";
/// Halves the processor time of a short-lived JVM.
const QUICK_JVM: &str = "-XX:TieredStopAtLevel=1";

const SHORT_WAIT: &str = "--wait 10s";
const LONG_WAIT: &str = "--wait 85s";
/// Longer than `SHORT_WAIT`, however fast the machine is.
const SLOW_START: &str = "--start-delay-seconds=11";

struct Version {
    number: &'static str,
    /// Whether it generates a valid project for Spring Boot 4.
    has_spring_boot_4: bool,
}

/// One version of OpenAPI Generator, with the libraries that its output needs.
struct Generator {
    version: Version,
    installation: PathBuf,
}

impl Generator {
    /// Skips the test if the version is not installed.
    fn find(version: Version) -> Self {
        let installation = root().join("target/tools/openapi-generator").join(version.number);
        if !installation.is_dir() {
            skip("OpenAPI Generator");
        }

        Self { version, installation }
    }

    /// Runs the guide's command for this kind of server in `folder`, and returns the project's path.
    fn generate(&self, kind: &str, folder: &Path) -> PathBuf {
        let guide = std::fs::read_to_string(root().join("docs/guides/generated-types.md")).unwrap();
        let mut commands = guide.split('`').filter_map(|code| code.strip_prefix("openapi-generator-cli "));
        let arguments = commands.find(|command| command.contains(&format!("-g {kind} "))).unwrap();

        let spring_option = format!("useSpringBoot4={}", self.version.has_spring_boot_4);
        let arguments = arguments.replace("useSpringBoot4=true", &spring_option);

        let document = root().join("docs/reference/stateful-worker.yaml");
        std::fs::copy(document, folder.join("stateful-worker.yaml")).unwrap();

        let mut java = Command::new("java");
        java.args([QUICK_JVM, "-jar"]).arg(self.installation.join("openapi-generator-cli.jar"));
        run(java.args(arguments.split_whitespace()).current_dir(folder));

        folder.join("worker")
    }

    /// Returns the worker's command. Calls the compiler directly, because Maven cannot limit warnings to our own code.
    fn build_spring_worker(&self, folder: &Path) -> String {
        let project = self.generate("spring", folder);
        let libraries = self.installation.join("spring/lib/*");
        let class_path = format!("{0}/classes:{0}/src/main/resources:{1}", project.display(), libraries.display());

        // Spring Boot 3.3 cannot read classes that are compiled for Java 25.
        let java_release = if self.version.has_spring_boot_4 { "25" } else { "17" };

        let javac = || {
            let mut javac = Command::new("javac");
            javac.arg(format!("-J{QUICK_JVM}")).current_dir(&project);
            javac.args(["--release", java_release, "-parameters", "-proc:none", "-d", "classes", "-cp", &class_path]);
            javac
        };

        let generated = std::fs::read_to_string(project.join(".openapi-generator/FILES")).unwrap();
        run(javac().args(generated.lines().filter(|file| file.starts_with("src/main/java/"))));

        run(javac().args(["-Xlint:all", "-Werror"]).arg(root().join(APPS).join("GeneratedApp.java")));

        let application = "org.openapitools.OpenApiGeneratorApplication";
        format!(
            "java {QUICK_JVM} -cp '{class_path}' {application} --server.address=127.0.0.1 --server.port='${{PORT}}'"
        )
    }

    /// Returns the worker's command. Also vets the handlers, because `make lint` lacks the generated package.
    fn build_go_worker(&self, folder: &Path) -> String {
        let project = self.generate("go-server", folder);
        std::fs::copy(self.installation.join("go-server/go.sum"), project.join("go.sum")).unwrap();
        std::fs::copy(root().join(APPS).join("generated_app.go"), project.join("main.go")).unwrap();

        let go = || {
            let mut go = Command::new("go");
            go.env("GOPROXY", "off").env("GOTOOLCHAIN", "local").current_dir(&project);
            go
        };

        run(go().args(["vet", "."]));
        run(go().args(["build", "-o", "worker", "."]));

        project.join("worker").display().to_string()
    }
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|_| skip(&command.get_program().to_string_lossy()));
    let printed = [output.stdout, output.stderr].concat();

    assert!(output.status.success(), "{command:?}\n{}", String::from_utf8_lossy(&printed));
}

/// Calls an operation on `w1`, and returns the reply.
async fn call(ring: &StatefulRing, operation: &str, key: &str, body: &Value) -> Value {
    let answer = ring.call("w1", &format!("{operation}?key={key}"), body).await;
    assert_eq!(answer.status, 200, "{}", answer.text());

    answer.json()
}

async fn assert_follows_contract(worker: &str) {
    let mut ring = ring_with_orders().await;
    let flags = format!("--partitions 1 {PATIENT} {LONG_WAIT} --call-timeout 30s {CONSUME}");
    let command = ring.command("w1", &flags, worker);

    let url = command.get_args().skip_while(|argument| *argument != "--worker").nth(1).unwrap();
    let url = url.to_str().unwrap().to_owned();

    ring.cluster.spawn_command("w1", command);
    ring.settled().await;

    assert_keeps_any_json(&ring).await;
    assert_handles_timers_sends_and_jobs(&ring).await;
    assert_ignores_added_fields(&url).await;
    assert_handles_batches(&ring).await;
}

/// `swap` stores its body and replies with the previous state, which is null in a key's first call.
async fn assert_keeps_any_json(ring: &StatefulRing) {
    let mut previous = Value::Null;

    for value in [json!({ "a": [1, null] }), json!(0), json!(1.5), json!([]), json!(""), json!(false), json!("last")] {
        assert_eq!(call(ring, "swap", "values", &value).await, previous);
        previous = value;
    }
}

async fn assert_handles_timers_sends_and_jobs(ring: &StatefulRing) {
    call(ring, "arm", "timed", &Value::Null).await;
    ring.wait_for_state("w1", "timed", json!(["named", "unnamed"])).await;

    call(ring, "introduce", "sender", &json!("target")).await;
    ring.wait_for_state("w1", "target", json!("sender")).await;

    call(ring, "start", "working", &json!({ "a": 1 })).await;
    ring.wait_for_state("w1", "working", json!(["first", { "a": 1 }])).await;
}

/// Plays a later release's sidecar. The results must omit unset fields, because 0.6 rejects even a null `key`.
async fn assert_ignores_added_fields(worker_url: &str) {
    let turn = json!({
        "key": "a", "state": null, "id": "1", "attempt": 1, "timer": null, "body": 7, "name": "named",
        "subject": "orders.a", "sequence": 1, "timestamp": "2026-01-01T00:00:00.123456789Z", "headers": {},
        "added": { "in": "a later release" },
    });

    for (path, request, expected) in [
        ("/call/swap", turn.clone(), json!({ "state": 7 })),
        ("/timer", turn.clone(), json!({ "state": "named" })),
        ("/message", turn.clone(), json!({ "state": 7 })),
        ("/messages", json!([turn]), json!({ "state": 7, "key": "a" })),
    ] {
        let answer = Http::with_limit(LIMIT).post(&format!("{worker_url}{path}"), &request).await.unwrap();
        assert_eq!(answer.status, 200, "{path}: {}", answer.text());

        let response = answer.json();
        let result = response.get(0).unwrap_or(&response);
        assert_eq!((result.get("state"), result.get("key")), (expected.get("state"), expected.get("key")), "{path}");
    }
}

async fn assert_handles_batches(ring: &StatefulRing) {
    ring.billing.publish_numbers(3, 1..3).await;

    for key in ["k0", "k1", "k2"] {
        ring.wait_for_state("w1", key, json!(2)).await;
    }
}

#[tokio::test]
async fn a_spring_worker_follows_the_contract() {
    let folder = tempfile::tempdir().unwrap();
    let worker = Generator::find(CURRENT_VERSION).build_spring_worker(folder.path());

    assert_follows_contract(&worker).await;
}

#[tokio::test]
async fn a_spring_worker_that_rejects_null_in_required_fields_follows_the_contract() {
    let folder = tempfile::tempdir().unwrap();
    let worker = Generator::find(STRICT_VERSION).build_spring_worker(folder.path());

    assert_follows_contract(&worker).await;
}

#[tokio::test]
async fn a_go_worker_follows_the_contract() {
    let folder = tempfile::tempdir().unwrap();
    let worker = Generator::find(CURRENT_VERSION).build_go_worker(folder.path());

    assert_follows_contract(&worker).await;
}

#[tokio::test]
async fn a_slow_spring_worker_needs_a_longer_wait_and_the_error_names_the_flag() {
    let folder = tempfile::tempdir().unwrap();
    let worker = Generator::find(CURRENT_VERSION).build_spring_worker(folder.path());
    let worker = format!("{worker} {SLOW_START}");

    let mut ring = StatefulRing::new().await;
    ring.spawn("w1", &format!("--partitions 1 {PATIENT} {SHORT_WAIT}"), &worker);

    let impatient = ring.cluster.take("w1");
    let exit_code = impatient.wait_exit(LIMIT).await;
    assert!(exit_code.is_some_and(|code| code != 0), "{}", impatient.log());

    ring.spawn("w1", &format!("--partitions 1 {PATIENT} {LONG_WAIT} --call-timeout 30s"), &worker);
    ring.settled().await;

    call(&ring, "swap", "a", &json!(1)).await;
    assert_eq!(ring.state("w1", "a").await, 1);

    assert!(impatient.log().contains("--wait"), "{}", impatient.log());
}

#[tokio::test]
async fn the_log_names_the_wait_flag_when_a_restarted_spring_worker_is_too_slow() {
    let folder = tempfile::tempdir().unwrap();
    let spring = Generator::find(CURRENT_VERSION).build_spring_worker(folder.path());

    // The first worker is a script, because on a busy machine Spring could miss a short wait even without its delay.
    let launcher = folder.path().join("launch.sh");
    std::fs::write(&launcher, format!("exec {SCRIPTED}")).unwrap();

    let ring = StatefulRing::start(1, &format!("{PATIENT} {SHORT_WAIT}"), &format!("sh {}", launcher.display())).await;
    let node = ring.node("w1");
    assert!(!node.log().contains("--wait"), "{}", node.log());

    std::fs::write(&launcher, format!("exec {spring} {SLOW_START}")).unwrap();
    signal_worker(node, Signal::KILL);

    node.wait_log("--wait", LIMIT).await;
}
