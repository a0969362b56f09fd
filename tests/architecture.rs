//! Enforces the crate's layering: which modules may depend on which, what the pure core may not use, where NATS may be
//! used, and the conventions that every file follows.
//!
//! A "layer" is a top-level module: a directory or file directly below `src`. `MAY_USE` lists every allowed dependency.
//! A "sub-layer" is a folder of a large layer, and `SUB_LAYERS` gives their order.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

#[path = "architecture/imports.rs"]
mod imports;
#[path = "architecture/source.rs"]
mod source;
#[path = "architecture/wording.rs"]
mod wording;
#[path = "architecture/wrappers.rs"]
mod wrappers;

use std::fs;
use std::path::{Path, PathBuf};

use imports::{ImportGraph, module_path};
use nats_ring::internals::types::guard::Guard;
use source::{Source, SourcePath, blank_comments_and_literals};

/// The allowed dependencies of each top-level module: other top-level modules, or paths within them.
const MAY_USE: &[(&str, &[&str])] = &[
    ("types", &[]),
    ("host", &[]),
    ("health", &["types", "host"]),
    ("metrics", &["types", "host"]),
    ("config", &["types", "host"]),
    ("replica", &["types"]),
    ("connect", &["types", "host"]),
    ("coord", &["types", "connect"]),
    ("service", &["types", "replica", "health::Vitals"]),
    ("journal", &["types", "connect", "coord", "service::ServiceError"]),
    ("ring", &["types", "coord", "service::Release", "health::AlertKind"]),
    ("rpc", &["types", "metrics", "connect", "coord::Revision", "service", "health"]),
    ("client", &["types", "connect", "coord", "rpc"]),
    (
        "node",
        &["types", "metrics", "config", "connect", "coord", "service", "ring", "rpc", "replica", "health", "journal"],
    ),
    ("cache", &["types", "service", "rpc", "replica", "health::Vitals"]),
    ("cache_node", &["types", "rpc", "node", "cache"]),
    ("testing", &["types", "coord", "service", "ring", "rpc", "node"]),
    ("consumer", &["types", "connect", "coord", "service", "rpc", "node", "health", "testing"]),
    ("state", &["types", "connect", "service", "rpc", "node", "health", "consumer", "testing"]),
    ("sql", &["types", "host", "service", "cache"]),
    ("admin", &["types", "connect", "coord", "ring::plan", "rpc"]),
    ("http", &["types", "host", "metrics", "service", "rpc", "node", "cache", "health", "journal", "state"]),
    (
        "sidecar",
        &[
            "types", "host", "metrics", "service", "rpc", "node", "cache", "health", "journal", "consumer", "state",
            "http",
        ],
    ),
    (
        "cli",
        &[
            "types", "host", "metrics", "config", "connect", "coord", "service", "ring", "rpc", "client", "node",
            "cache", "admin", "http", "sql", "health", "journal", "consumer", "sidecar", "state",
        ],
    ),
];

/// The sub-layers of the large layers, lowest first. Each may use only earlier ones. `.` stands for the other files
/// directly in the layer's folder.
const SUB_LAYERS: &[(&str, &[&str])] = &[
    ("connect", &["options", "raw", "link", "request", "connection", "listener", "pair", "."]),
    ("rpc", &["wire", "trace", "transport", "routes", "server", "router", "connectivity", "."]),
    (
        "node",
        &["events", "base", "handoff", "persistence", "replication", "membership", "ingress", "driver", "handle", "."],
    ),
    ("cache", &["model", "protocol", "storage", "engine", "client", "backing", "service", "."]),
    ("cli", &["common", "serve", "sidecar", "data", "backup", "bench", "admin", "dev", "."]),
];

const MAX_FILES_PER_CYCLE: usize = 4;
const MAX_FILES_PER_TYPE: usize = 3;

/// Forbidden paths within an allowed module. The pure core may use records and revisions, but never a store.
const EXCEPT: &[(&str, &[&str])] = &[("ring", &["coord::nats", "coord::mem", "coord::Store", "coord::*"])];

/// The pure core, which the simulations run unmodified.
const PURE: &[&str] = &["ring", "replica"];

/// Identifiers forbidden in the pure core: it has no runtime, clock, randomness or I/O.
const NOT_IN_PURE: &[&str] = &[
    "tokio",
    "async",
    "await",
    "Instant",
    "SystemTime",
    "BootClock",
    "rand",
    "async_nats",
    "thread",
    "net",
    "env",
    "fs",
];

/// The only paths that may use `async_nats`: the two adapters and the connection setup.
const NAMES_NATS: &[&str] = &["src/coord/nats", "src/rpc/transport/nats", "src/connect"];

const DOCUMENTS: &[&str] = &[
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "LICENSE",
    "LICENSE-MIT",
    "LICENSE-APACHE",
    "docs/reference/commands.md",
    "docs/reference/http.md",
    "docs/reference/cli.md",
    "docs/reference/settings.md",
    "docs/guides/databases.md",
    "docs/guides/own-service.md",
    "docs/guides/deploying.md",
    "docs/reference/guarantees.md",
    "docs/internals/architecture.md",
    "docs/internals/protocol.md",
    "docs/internals/replication.md",
    "tests/failures.md",
    "docs/internals/formats.md",
    "tests/sim/guards.md",
    "docs/guides/clients.md",
    "docs/guides/security.md",
    "docs/guides/operating.md",
    "docs/guides/containers.md",
    "docs/guides/monitoring.md",
    "docs/reference/metrics.md",
    "docs/reference/performance.md",
    "docs/internals/testing.md",
    "docs/internals/decisions.md",
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// All Rust files below `folder`, relative to the project root.
fn rust_files(folder: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open = vec![root().join(folder)];
    while let Some(folder) = open.pop() {
        for entry in fs::read_dir(&folder).into_iter().flatten() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                open.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                found.push(path.strip_prefix(root()).unwrap().to_owned());
            }
        }
    }

    found.sort();
    found
}

fn listed(table: &[(&str, &'static [&'static str])], layer: &str) -> Option<&'static [&'static str]> {
    table.iter().find(|(name, _)| *name == layer).map(|(_, entries)| *entries)
}

fn covers(entries: &[&str], segments: &[String]) -> bool {
    entries.iter().any(|entry| {
        let entry: Vec<&str> = entry.split("::").collect();
        segments.len() >= entry.len() && entry.iter().zip(segments).all(|(a, b)| a == b)
    })
}

/// Returns one message for each forbidden dependency in the file.
fn layer_violations(file: &Path, text: &str) -> Vec<String> {
    let modules = module_path(file);
    let Some(layer) = modules.first() else { return Vec::new() };
    let Some(allowed) = listed(MAY_USE, layer) else {
        return vec![format!("{}: layer '{layer}' is not in the table of tests/architecture.rs", file.display())];
    };

    let refused = listed(EXCEPT, layer).unwrap_or(&[]);
    let paths = Source::read(text).crate_paths(modules.len());
    let wrong = paths.iter().filter(|path| {
        let own = path.segments.first() == Some(layer);
        !own && (!covers(allowed, &path.segments) || covers(refused, &path.segments))
    });

    wrong
        .map(|path| {
            format!("{}:{}: '{layer}' may not use crate::{}", file.display(), path.line, path.segments.join("::"))
        })
        .collect()
}

fn word_violations(file: &Path, text: &str) -> Vec<String> {
    let source = Source::read(text);
    let name = file.to_string_lossy().replace('\\', "/");
    let mut wrong = Vec::new();

    if module_path(file).first().is_some_and(|layer| PURE.contains(&layer.as_str())) {
        for word in NOT_IN_PURE {
            if let Some(line) = source.line_of(word) {
                wrong.push(format!("{name}:{line}: the pure core says '{word}'"));
            }
        }
    }

    let may_name_nats = NAMES_NATS.iter().any(|start| name.starts_with(start));
    if !may_name_nats && let Some(line) = source.line_of("async_nats") {
        wrong.push(format!("{name}:{line}: async_nats is named outside {NAMES_NATS:?}"));
    }

    wrong
}

/// The layer of a file, and its sub-layer's index in `SUB_LAYERS` (0 in a layer that has none).
fn sub_layer_of(file: &Path) -> (String, usize) {
    let mut modules = module_path(file).into_iter();
    let layer = modules.next().unwrap_or_default();
    let Some(order) = listed(SUB_LAYERS, &layer) else { return (layer, 0) };

    let index_of = |name: &str| order.iter().position(|listed| *listed == name);
    let is_in_root = file.iter().count() == 3;
    let root_index = if is_in_root { index_of(".") } else { None };
    let index = modules.next().and_then(|name| index_of(&name)).or(root_index);

    (layer, index.unwrap_or_else(|| panic!("{}: its folder is not in SUB_LAYERS", file.display())))
}

/// Returns one message for each import from a later sub-layer.
fn sub_layer_violations(graph: &ImportGraph) -> Vec<String> {
    let upward = graph.imports().into_iter().filter(|import| {
        let (from_layer, from) = sub_layer_of(import.from);
        let (to_layer, to) = sub_layer_of(import.to);
        from_layer == to_layer && from < to
    });

    upward
        .map(|import| {
            let from = import.from.display();
            let to = import.to.display();
            let path = import.path;

            format!("{from}:{}: {} is defined in a later sub-layer, in {to}", path.line, path.segments.join("::"))
        })
        .collect()
}

/// Returns one message for each type whose methods are in too many files, or outside the type's sub-layer.
fn scattered_types(graph: &ImportGraph) -> Vec<String> {
    let scattered = graph.method_files().into_iter().filter(|((home, _), files)| {
        files.len() > MAX_FILES_PER_TYPE || files.iter().any(|file| sub_layer_of(file) != sub_layer_of(home))
    });

    scattered.map(|((home, name), files)| format!("{name} of {} has methods in {files:?}", home.display())).collect()
}

/// The source files of the library and binary. `#[cfg(test)]` modules and `internals` are excluded, because tests may
/// cross layers.
fn product_files() -> Vec<(PathBuf, String)> {
    let files: Vec<_> =
        rust_files("src").into_iter().map(|f| (f.clone(), fs::read_to_string(root().join(f)).unwrap())).collect();
    let mut tests: Vec<Vec<String>> = Vec::new();
    for (file, text) in &files {
        for name in Source::read(text).test_modules {
            let mut module = module_path(file);
            module.push(name);
            tests.push(module);
        }
    }

    tests.push(vec!["internals".to_owned()]);

    files.into_iter().filter(|(file, _)| !tests.iter().any(|test| module_path(file).starts_with(test))).collect()
}

fn assert_none(wrong: &[String]) {
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

#[test]
fn each_module_uses_only_its_allowed_dependencies() {
    let wrong: Vec<String> = product_files().iter().flat_map(|(file, text)| layer_violations(file, text)).collect();
    assert_none(&wrong);
}

#[test]
fn each_sub_layer_uses_only_earlier_ones() {
    assert_none(&sub_layer_violations(&ImportGraph::new(&product_files())));
}

/// The tests of layers and sub-layers already confine each cycle to one sub-layer.
#[test]
fn no_import_cycle_has_more_than_four_files() {
    let graph = ImportGraph::new(&product_files());
    let large = graph.cycles().into_iter().filter(|cycle| cycle.len() > MAX_FILES_PER_CYCLE);
    assert_none(&large.map(|cycle| format!("{cycle:?}")).collect::<Vec<_>>());
}

#[test]
fn the_methods_of_a_type_are_in_at_most_three_files_of_its_sub_layer() {
    assert_none(&scattered_types(&ImportGraph::new(&product_files())));
}

/// A release removes or renames an item outright, and the changelog has the upgrade step.
#[test]
fn no_item_is_deprecated() {
    let deprecating =
        product_files().into_iter().filter(|(_, text)| blank_comments_and_literals(text).contains("#[deprecated"));

    assert_none(&deprecating.map(|(file, _)| file.display().to_string()).collect::<Vec<_>>());
}

#[test]
fn only_the_module_for_tests_is_hidden_from_the_documentation() {
    let count = |text: &str| blank_comments_and_literals(text).matches("doc(hidden)").count();
    let hiding =
        Vec::from_iter(product_files().into_iter().map(|(file, text)| (file, count(&text))).filter(|(_, n)| *n > 0));

    assert_eq!(hiding, [(PathBuf::from("src/lib.rs"), 1)]);
}

/// The import graph does not follow `*`, so a glob import would hide dependencies from the tests above.
#[test]
fn no_source_file_imports_a_module_of_the_crate_with_a_glob() {
    let is_own = |path: &SourcePath| matches!(path.segments[0].as_str(), "crate" | "super" | "self");
    let has_glob = |text: &str| Source::read(text).paths().iter().any(|path| path.name == "*" && is_own(path));
    let files = product_files().into_iter().filter(|(_, text)| has_glob(text));
    assert_none(&files.map(|(file, _)| file.display().to_string()).collect::<Vec<_>>());
}

#[test]
fn the_core_is_pure_and_only_adapters_use_nats() {
    let wrong: Vec<String> = product_files().iter().flat_map(|(file, text)| word_violations(file, text)).collect();
    assert_none(&wrong);
}

#[test]
fn modules_depend_only_on_earlier_rows_of_the_table() {
    for (at, (layer, uses)) in MAY_USE.iter().enumerate() {
        for used in *uses {
            let used = used.split("::").next().unwrap();
            let above = MAY_USE[..at].iter().any(|(name, _)| *name == used);
            assert!(above, "'{layer}' uses '{used}', which does not stand above it");
        }
    }
}

#[test]
fn only_a_step_changes_the_machine_of_the_ring() {
    let mut mutating = Vec::new();

    for (_, text) in product_files() {
        for block in text.split("\nimpl").filter(|block| block.lines().next().unwrap().ends_with(" Machine {")) {
            let methods = block.split("\n}").next().unwrap().split(" fn ").skip(1);
            let signatures = methods.map(|method| method.split('{').next().unwrap());
            let found = signatures.filter(|signature| signature.contains("mut ") || signature.contains("(self"));

            mutating.extend(found.map(|signature| signature.split('(').next().unwrap().to_owned()));
        }
    }

    assert_eq!(mutating, ["handle"], "add an input or an action instead");
}

#[test]
fn every_file_has_a_module_comment() {
    let mut wrong = Vec::new();
    for file in ["src", "tests", "benches", "examples"].into_iter().flat_map(rust_files) {
        let text = fs::read_to_string(root().join(&file)).unwrap();
        if !text.starts_with("//! ") {
            wrong.push(format!("{}: does not open with //!", file.display()));
        }
    }

    assert_none(&wrong);
}

/// A test too slow to run on every change must be a separate program (`make faults`) or have a configurable depth
/// (`make explore`).
#[test]
fn no_test_is_ignored() {
    let files = ["src", "tests", "benches", "examples"].into_iter().flat_map(rust_files);
    let ignores = |file: &PathBuf| {
        let text = fs::read_to_string(root().join(file)).unwrap();
        blank_comments_and_literals(&text).contains("#[ignore")
    };

    assert_none(&files.filter(ignores).map(|file| file.display().to_string()).collect::<Vec<_>>());
}

/// `cargo test` succeeds when its filter matches nothing, so a renamed test would silently disable its target.
#[test]
fn every_test_filter_in_the_makefile_matches_a_name() {
    let mut names = Vec::new();
    for file in ["src", "tests"].into_iter().flat_map(rust_files) {
        let code = blank_comments_and_literals(&fs::read_to_string(root().join(file)).unwrap());
        let words: Vec<&str> = code.split_whitespace().collect();
        names.extend(words.windows(2).filter(|pair| matches!(pair[0], "fn" | "mod")).map(|pair| pair[1].to_owned()));
    }

    let makefile = fs::read_to_string(root().join("Makefile")).unwrap();
    let commands = makefile.lines().filter_map(|line| line.split_once("CARGO) test "));
    let mut filters = Vec::new();

    for (_, arguments) in commands.filter(|(_, arguments)| !arguments.contains("--no-run")) {
        let words: Vec<&str> = arguments.split_whitespace().collect();
        let free = words.windows(2).filter(|pair| pair[0] != "--test" && !pair[1].starts_with(['-', '$']));
        filters.extend(free.flat_map(|pair| pair[1].split("::")));
    }

    assert!(filters.len() > 10, "{filters:?}");
    filters.retain(|filter| !names.iter().any(|name| name.contains(filter)));
    assert!(filters.is_empty(), "no test or module matches {filters:?}");
}

#[test]
fn files_named_in_the_architecture_page_exist() {
    let page = fs::read_to_string(root().join("docs/internals/architecture.md")).unwrap();
    let named = page.split('`').filter(|text| text.starts_with("src/"));
    let missing: Vec<_> = named.clone().filter(|file| !root().join(file).exists()).collect();
    assert!(missing.is_empty() && named.count() > 30, "{missing:?}");
}

#[test]
fn the_architecture_page_shows_every_layer_and_the_order_of_sub_layers() {
    let page = fs::read_to_string(root().join("docs/internals/architecture.md")).unwrap();
    let diagram = page.split("```").nth(1).unwrap();
    for (layer, _) in MAY_USE {
        let shown = match listed(SUB_LAYERS, layer) {
            Some(order) => format!(" {layer}: {}", order[..order.len() - 1].join(" < ")),
            None => format!("  {layer}"),
        };

        assert!(diagram.replace('|', " ").contains(&shown), "the diagram lacks '{shown}'");
    }
}

/// `make guards-table` writes the first three columns; seeds and tests are checked by `tests/sim`.
#[test]
fn the_table_of_guards_is_written_from_their_comments() {
    let file = root().join("tests/sim/guards.md");
    let page = fs::read_to_string(&file).unwrap();
    let rows = page.lines().skip_while(|line| !line.starts_with("| guard |")).skip(2);
    let rows: Vec<&str> = rows.take_while(|line| line.starts_with('|')).collect();

    let row = |guard: &Guard| {
        let name = format!("| `{}`", guard.name());
        let (rule, without) = guard.comment().split_once(" Without it: ").unwrap();
        let shown = rows.iter().find(|row| row.starts_with(&name)).and_then(|row| row.splitn(4, " | ").nth(3));

        format!("{name} |{rule} | {}{} | {}", without[..1].to_uppercase(), &without[1..], shown.unwrap_or("— | — |"))
    };

    let written = page.replace(&rows.join("\n"), &Guard::ALL.iter().map(row).collect::<Vec<_>>().join("\n"));

    if std::env::var_os("NATS_RING_WRITE_GUARDS").is_some() {
        return fs::write(file, written).unwrap();
    }

    assert!(written == page, "tests/sim/guards.md is out of date: make guards-table");
}

#[test]
fn required_documents_exist_and_are_not_empty() {
    for name in DOCUMENTS {
        let text = fs::read_to_string(root().join(name)).unwrap_or_else(|e| panic!("{name}: {e}"));
        assert!(text.trim().len() > 100, "{name} is empty");
    }
}

#[test]
fn a_forbidden_dependency_is_detected_in_every_syntax() {
    let file = Path::new("src/coord/records.rs");
    for planted in [
        "use crate::rpc::Bus;",
        "use crate::{types::Epoch, rpc::{Bus, Caller}};",
        "fn f() { let x = crate::rpc::mem::new(); }",
        "use super::super::rpc::Bus;",
        "/* \" */ use\n    crate::\n    rpc as r;",
    ] {
        let wrong = layer_violations(file, planted);
        assert!(
            !wrong.is_empty() && wrong.iter().all(|w| w.contains("'coord' may not use crate::rpc")),
            "{planted}: {wrong:?}"
        );
    }

    let part = layer_violations(Path::new("src/rpc/router.rs"), "use crate::coord::{Claim, Revision};");
    assert_eq!(part, ["src/rpc/router.rs:1: 'rpc' may not use crate::coord::Claim"]);

    let store = layer_violations(Path::new("src/ring/machine.rs"), "use crate::coord::{Revision, Store};");
    assert_eq!(store, ["src/ring/machine.rs:1: 'ring' may not use crate::coord::Store"]);

    let unknown = layer_violations(Path::new("src/shortcut.rs"), "");
    assert!(unknown[0].contains("layer 'shortcut' is not in the table"), "{unknown:?}");
}

/// A small cache layer in which `model/key.rs` contains `planted`.
fn graph_with(planted: &str) -> ImportGraph {
    let files = [
        ("src/lib.rs", "pub mod cache;"),
        ("src/cache/mod.rs", "mod engine; mod model; pub use engine::{Store, run, Store as Old}; pub use model::Key;"),
        ("src/cache/model/mod.rs", "mod key; pub use key::Key;"),
        ("src/cache/model/key.rs", planted),
        ("src/cache/engine/mod.rs", "mod run; mod store; pub use self::{run::run, store::Store};"),
        ("src/cache/engine/run.rs", "pub fn run(store: super::Store) {}"),
        ("src/cache/engine/store.rs", "use crate::cache::Key; pub struct Store(Key); impl Store {}"),
    ];

    ImportGraph::new(&files.map(|(file, text)| (PathBuf::from(file), text.to_owned())))
}

#[test]
fn an_import_from_a_later_sub_layer_is_detected_through_re_exports() {
    let clean = graph_with("use std::fmt; pub struct Key; impl fmt::Debug for Key {}");
    assert!(sub_layer_violations(&clean).is_empty() && clean.cycles().is_empty());

    for (planted, cycle_length) in [
        ("use crate::cache::engine::Store;", 2),
        ("use crate::cache::{model, Old as Renamed};", 2),
        ("use super::super::Store;", 2),
        ("use crate::cache::engine::{self}; fn f(store: engine::Store) {}", 2),
        ("pub(crate) use crate::cache::Store; struct Key(Store);", 2),
        ("fn f() { crate::cache::run(todo()) }", 3),
    ] {
        let graph = graph_with(planted);
        assert_eq!(sub_layer_violations(&graph).len(), 1, "{planted}");
        assert_eq!(graph.cycles().iter().map(|cycle| cycle.len()).collect::<Vec<_>>(), [cycle_length], "{planted}");
    }
}

#[test]
fn methods_outside_the_sub_layer_of_their_type_are_detected() {
    assert_eq!(scattered_types(&graph_with("use crate::cache::Store; impl<T: Into<u8>> Store<T> {}")).len(), 1);
    assert_eq!(scattered_types(&graph_with("use crate::cache::Store; impl Clone for Store {}")).len(), 0);
}

#[test]
fn impure_identifiers_and_misplaced_nats_use_are_detected() {
    for pure in ["src/ring/machine.rs", "src/replica/leader.rs"].map(Path::new) {
        for planted in ["async fn f() {}", "let t = std::time::Instant::now();", "use rand::Rng;", "tokio::spawn(x)"] {
            assert_eq!(word_violations(pure, planted).len(), 1, "{planted}");
        }
    }

    assert_eq!(word_violations(Path::new("src/node/mod.rs"), "use async_nats::Client;").len(), 1);
    assert_eq!(word_violations(Path::new("src/coord/nats/watch.rs"), "use async_nats::Client;").len(), 0);
}

#[test]
fn comments_literals_and_test_modules_are_ignored() {
    let ring = Path::new("src/ring/machine.rs");
    let innocent = r###"
        //! tokio, crate::rpc::Bus
        /* async /* nested rand */ Instant */
        use crate::{types::{Epoch, PartitionId as P}, coord::Revision};
        const A: &str = "crate::rpc \" tokio";
        const B: &str = r#"async "quoted" await"#;
        const C: [char; 3] = ['"', '\'', 'x'];
        fn f<'a>(x: &'a str) -> &'a str { x }
        fn operand_rand_like(async_ness: u8) {}
        #[cfg(test)]
        #[allow(clippy::unwrap_used)]
        mod tests { use crate::rpc::mem; fn f() { { tokio::spawn(()); } } }
        #[cfg(test)]
        mod elsewhere;
    "###;

    assert_eq!(layer_violations(ring, innocent), Vec::<String>::new());
    assert_eq!(word_violations(ring, innocent), Vec::<String>::new());
    assert_eq!(Source::read(innocent).test_modules, ["elsewhere"]);
    assert_eq!(blank_comments_and_literals("a \"b\n\" c").lines().count(), 2);
}

/// Only the crate's own tests may disable protocol guards: no other feature and no normal dependency enables
/// `guard-switches`.
#[test]
fn production_builds_cannot_disable_guards() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let mut section = "";
    let mut named = Vec::new();

    for line in manifest.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
        if line.starts_with('[') {
            section = line;
        } else if line.contains("guard-switches") {
            named.push((section, line));
        }
    }

    let own = r#"nats-ring = { path = ".", default-features = false, features = ["testing", "guard-switches"] }"#;
    assert_eq!(named, [("[features]", r#"guard-switches = ["internals"]"#), ("[dev-dependencies]", own)]);
}
