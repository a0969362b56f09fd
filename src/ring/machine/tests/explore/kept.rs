//! Copy-on-write sharing for the parts of a model state that most moves leave unchanged, so that each part is hashed
//! only once.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use super::canon::{Tell, Told};

/// A shared part and its cached digest, which mutation invalidates.
#[derive(Debug, Clone)]
pub(super) struct Kept<T> {
    part: Arc<T>,
    told: OnceLock<Arc<Told>>,
}

impl<T> Kept<T> {
    pub(super) fn new(part: T) -> Self {
        Self { part: Arc::new(part), told: OnceLock::new() }
    }
}

impl<T: Clone> Kept<T> {
    /// Returns a mutable reference, cloning the part first if other states share it.
    pub(super) fn change(&mut self) -> &mut T {
        self.told = OnceLock::new();
        Arc::make_mut(&mut self.part)
    }
}

impl<T: Tell> Kept<T> {
    pub(super) fn told(&self) -> &Told {
        self.told.get_or_init(|| Arc::new(self.part.tell()))
    }
}

impl<T> Deref for Kept<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.part
    }
}
