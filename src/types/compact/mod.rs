//! Replacements for generic functions that are expensive to compile.
//!
//! The compiler generates a sort for each comparison and element type, and tokio's task machinery for each future type.
//! Each copy has dozens of functions. The replacements share one copy, at the price of an allocation or an indirect
//! call, so the paths of requests do not use them.

mod collect;
mod sort;
mod spawn;

pub(crate) use collect::CollectByInsertion;
pub(crate) use sort::SharedSort;
pub(crate) use spawn::spawn_boxed;
