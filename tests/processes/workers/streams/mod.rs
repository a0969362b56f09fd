//! Stream consumers with failing messages, unusual stream settings and the commands of operators.

mod dead_letters;
mod intake;
mod keys;
mod leaf;
mod losses;
mod malformed;
mod mirrors;
mod permissions;
mod reading;
mod redrive;
mod restores;
mod skip;
mod stalls;
mod status;
