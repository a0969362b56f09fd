//! End-to-end CLI tests: the built binary against a real NATS server and three nodes in two zones. `--json` output is
//! compared with the ring's state, and text output is checked for key phrases.
#![allow(clippy::unwrap_used)]

use crate::common;
mod copies;
mod draining;
mod ground;
mod keys;
mod looking;
mod measuring;
mod refusals;
mod steering;
mod watching;
