//! Replication tests: a seeded simulation of one partition's replicas, and unit tests of each rule.

mod confirmation;
mod fixtures;
mod follower;
mod guards;
mod leader;
mod sim;
mod validate;
