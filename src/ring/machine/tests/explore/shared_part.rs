//! Copy-on-write sharing for the parts of a model state that most moves leave unchanged, so that each part is hashed
//! only once.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use super::fingerprint::{Digestible, PartDigest};

/// A shared part and its cached digest, which mutation invalidates.
#[derive(Debug, Clone)]
pub(super) struct SharedPart<T> {
    part: Arc<T>,
    cached_digest: OnceLock<Arc<PartDigest>>,
}

impl<T> SharedPart<T> {
    pub(super) fn new(part: T) -> Self {
        Self { part: Arc::new(part), cached_digest: OnceLock::new() }
    }
}

impl<T: Clone> SharedPart<T> {
    /// Returns a mutable reference, cloning the part first if other states share it.
    pub(super) fn make_mut(&mut self) -> &mut T {
        self.cached_digest = OnceLock::new();
        Arc::make_mut(&mut self.part)
    }
}

impl<T: Digestible> SharedPart<T> {
    pub(super) fn cached_digest(&self) -> &PartDigest {
        self.cached_digest.get_or_init(|| Arc::new(self.part.digest()))
    }
}

impl<T> Deref for SharedPart<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.part
    }
}
