//! No-op replacement for `span` in builds without the `opentelemetry` feature.

use std::fmt::Display;

use super::SpanRole;

pub(super) fn ambient_context() -> Option<String> {
    None
}

pub(crate) struct Span;

impl Span {
    #[cfg(feature = "http")]
    pub(crate) const NONE: Self = Self;

    pub(crate) fn is_recording() -> bool {
        false
    }

    pub(crate) fn for_request<'h>(_: impl FnOnce() -> String, _: impl Fn(&'static str) -> Vec<&'h str>) -> Self {
        Self
    }

    pub(crate) fn child_of(_: Option<&str>, _: SpanRole, _: impl FnOnce() -> String) -> Self {
        Self
    }

    pub(crate) fn context(&self) -> Option<String> {
        None
    }

    pub(crate) fn set_text(&self, _: &'static str, _: &dyn Display) {}

    pub(crate) fn set_number(&self, _: &'static str, _: i64) {}

    pub(crate) fn fail(&self, _: &str) {}
}
