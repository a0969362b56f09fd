//! Compatibility with earlier releases: their programs still compile, and their stored data and messages still parse.
//!
//! Each supported release has a folder, named by its commit. Never edit those files: a failure here means that the
//! current code breaks a user's program or ring.

/// The examples as they were, and a program that uses the rest of the public API.
#[path = "7d474df"]
mod r7d474df {
    #[rustfmt::skip]
    #[allow(warnings)]
    #[path = "examples/cache_http.rs"]
    mod cache_http;
    #[rustfmt::skip]
    #[allow(warnings)]
    #[path = "examples/client.rs"]
    mod client;
    #[rustfmt::skip]
    #[allow(warnings)]
    #[path = "examples/counter.rs"]
    mod counter;
    #[rustfmt::skip]
    #[allow(warnings)]
    #[path = "examples/external_store.rs"]
    mod external_store;
    #[rustfmt::skip]
    #[allow(warnings)]
    #[path = "examples/fenced_writer.rs"]
    mod fenced_writer;
    #[rustfmt::skip]
    #[allow(warnings)]
    #[path = "examples/sharded_worker.rs"]
    mod sharded_worker;
    #[rustfmt::skip]
    #[allow(warnings)]
    #[path = "examples/three_nodes_embedded.rs"]
    mod three_nodes_embedded;

    #[rustfmt::skip]
    #[allow(warnings)]
    #[path = "program.rs"]
    mod program;
}

#[rustfmt::skip]
#[allow(warnings)]
#[path = "bffc309/paths.rs"]
mod paths_of_bffc309;

/// Release 0.3. Its golden records and messages are those of 0.1.
#[rustfmt::skip]
#[allow(warnings)]
#[path = "cc91e76"]
mod rcc91e76 {
    mod doc_examples;
    mod paths;

    mod examples {
        mod cache_http;
        mod client;
        mod consumer;
        mod counter;
        mod external_store;
        mod fenced_writer;
        mod rate_limiter;
        mod session_store;
        mod sharded_worker;
        mod three_nodes_embedded;
        mod write_behind;
    }
}

/// Release 0.4, without the examples and golden lines whose code or bytes are those of an earlier release.
#[rustfmt::skip]
#[allow(warnings)]
#[path = "b0e0416"]
mod rb0e0416 {
    mod doc_examples;
    mod paths;

    mod examples {
        mod stateful;
    }
}

/// Release 0.5, without the examples of earlier releases. Its golden lines and exports are those of 0.4.
#[rustfmt::skip]
#[allow(warnings)]
#[path = "6eb1994"]
mod r6eb1994 {
    mod doc_examples;
    mod paths;

    mod examples {
        mod leader;
    }
}

/// Release 0.6. Its example programs are those of earlier releases, and so are its golden lines, except those of state.
#[rustfmt::skip]
#[allow(warnings)]
#[path = "ce2247e"]
mod rce2247e {
    mod doc_examples;
    mod paths;
}

/// Release 0.7. Its example programs are those of earlier releases, and so are its golden lines, except those of jobs.
#[rustfmt::skip]
#[allow(warnings)]
#[path = "05c5d68"]
mod r05c5d68 {
    mod doc_examples;
    mod paths;
}

mod formats;
