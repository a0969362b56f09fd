//! Compatibility with releases: the stored data and messages of each one still parse.
//!
//! Each release has a folder, named by its commit. Never edit those files: a failure here means that the current code
//! breaks a user's ring.

mod formats;
