//! Named HTTP tokens (`--http-tokens`): their rights on every route, and the reloading of their file.

mod fixture;
mod keys;
mod reloading;
mod routes;
