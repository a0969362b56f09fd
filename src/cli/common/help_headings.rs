//! The headings under which `--help` groups flags.

pub(in crate::cli) const NATS: &str = "NATS options";
pub(in crate::cli) const HTTP: &str = "HTTP options";
pub(in crate::cli) const RING: &str = "Ring options";
pub(in crate::cli) const MEMORY: &str = "Memory options";
pub(in crate::cli) const PERSISTENCE: &str = "Persistence options";
pub(in crate::cli) const OBSERVABILITY: &str = "Observability options";
pub(in crate::cli) const STATE: &str = "Options with --state";
pub(in crate::cli) const STREAM: &str = "Stream options";
