//! Network failures that are only partial: a cut route, a link that loses large packets, a host that vanishes.

mod clients;
mod network;
mod nodes;
