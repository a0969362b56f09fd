//! The private items that the crate's own tests and benchmarks use, by layer. They change without notice.
//!
//! Each layer lists its items in its module `for_tests`.

pub mod cache {
    pub use crate::cache::for_tests::*;
}

pub mod client {
    pub use crate::client::for_tests::*;
}

#[cfg(feature = "cli")]
pub mod config {
    pub use crate::config::for_tests::*;
}

#[cfg(all(feature = "cli", feature = "testing", feature = "guard-switches"))]
pub mod consumer {
    pub use crate::consumer::for_tests::*;
}

pub mod coord {
    pub use crate::coord::for_tests::*;
}

pub mod health {
    pub use crate::health::for_tests::*;
}

#[cfg(feature = "http")]
pub mod http {
    pub use crate::http::for_tests::*;
}

pub mod journal {
    pub use crate::journal::for_tests::*;
}

pub mod node {
    pub use crate::node::for_tests::*;
}

pub mod ring {
    pub use crate::ring::for_tests::*;
}

pub mod rpc {
    pub use crate::rpc::for_tests::*;
}

pub mod service {
    pub use crate::service::for_tests::*;
}

#[cfg(all(feature = "cli", feature = "guard-switches"))]
pub mod state {
    pub use crate::state::for_tests::*;
}

#[cfg(feature = "testing")]
pub mod testing {
    pub use crate::testing::for_tests::*;
}

pub mod types {
    pub use crate::types::for_tests::*;
}
