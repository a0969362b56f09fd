//! Checks that the tests' wrappers of the cache forward all of it. A method that a wrapper omits silently gets the
//! trait's default, and the code behind it is never tested.

use std::collections::BTreeSet;
use std::fs;

use super::root;

const CACHE: &str = "src/cache/service/ring_service.rs";
const WRAPPERS: [&str; 2] = ["tests/sim/service.rs", "tests/campaign/faulty_node.rs"];

/// The methods in the file's implementation of `Service`.
fn service_methods(file: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(root().join(file)).unwrap();
    let block = text.lines().skip_while(|line| !line.starts_with("impl Service for")).take_while(|line| *line != "}");

    let signatures =
        block.filter_map(|line| line.strip_prefix("    fn ").or_else(|| line.strip_prefix("    async fn ")));
    signatures.map(|signature| signature.split('(').next().unwrap().to_owned()).collect()
}

#[test]
fn each_wrapper_of_the_cache_implements_every_method_that_the_cache_does() {
    let of_cache = service_methods(CACHE);
    assert!(of_cache.contains("handle") && of_cache.contains("builtin_hooks"), "{of_cache:?}");

    for wrapper in WRAPPERS {
        let of_wrapper = service_methods(wrapper);
        let omitted = Vec::from_iter(of_cache.difference(&of_wrapper));

        assert!(omitted.is_empty(), "{wrapper} omits {omitted:?}");
    }
}
