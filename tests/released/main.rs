//! Compatibility with releases: the programs that the last one documented still compile, and the stored data and
//! messages of each one still parse.
//!
//! Each release has a folder, named by its commit. Never edit those files: a failure here means that the current code
//! breaks a user's program or ring.

mod formats;

/// The examples and documented programs of release 0.8.
#[rustfmt::skip]
#[allow(warnings)]
#[path = "5defc7d"]
mod r5defc7d {
    mod doc_examples;

    mod examples {
        mod cache_http;
        mod client;
        mod counter;
        mod external_store;
        mod fenced_writer;
        mod leader;
        mod rate_limiter;
        mod session_store;
        mod sharded_worker;
        mod three_nodes_embedded;
        mod write_behind;

        mod workers {
            mod consumer;
            mod stateful;
        }
    }
}
