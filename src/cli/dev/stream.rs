//! Creates the stream that the nodes consume, on the NATS server that `dev` has just started.

use serde_json::json;

use super::workspace::print;
use crate::cli::common::exit::{CliError, Code};
use crate::connect::{Connection, StreamClient};

/// A day, so that a message is not stored twice however long the nodes stay killed or frozen.
const DUPLICATE_WINDOW_NANOS: u64 = 24 * 3600 * 1_000_000_000;

/// The stream that the nodes' flags ask for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ConsumedStream {
    name: String,
    subjects: Vec<String>,
}

impl ConsumedStream {
    /// It stores the subjects of `--filter`, or else those that start with its name in lower case.
    pub(super) fn of(flags: &[String]) -> Option<Self> {
        let name = flag_values(flags, "--consume").pop()?.to_owned();
        let filters = flag_values(flags, "--filter");
        let mut subjects =
            Vec::from_iter(filters.iter().flat_map(|list| list.split(',')).map(|text| text.trim().to_owned()));

        if subjects.is_empty() {
            subjects.push(format!("{}.>", name.to_lowercase()));
        }

        Some(Self { name, subjects })
    }

    pub(super) async fn create(&self, connection: &Connection) -> Result<(), CliError> {
        let Self { name, subjects } = self;
        let config = json!({ "name": name, "subjects": subjects, "duplicate_window": DUPLICATE_WINDOW_NANOS });

        StreamClient::new(connection).call(&format!("STREAM.CREATE.{name}"), config).await.map_err(|error| {
            let message = format!("cannot create stream '{name}': {error}; check --consume and --filter");
            CliError::new(Code::Usage, message)
        })?;

        print(&format!("created stream {name} for {}", subjects.join(", ")));
        Ok(())
    }
}

/// The values of `--name VALUE` and `--name=VALUE`.
pub(super) fn flag_values<'a>(flags: &'a [String], name: &str) -> Vec<&'a str> {
    let value_at = |(index, word): (usize, &'a String)| match word.strip_prefix(name)? {
        "" => flags.get(index + 1).map(String::as_str),
        rest => rest.strip_prefix('='),
    };

    flags.iter().enumerate().filter_map(value_at).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subjects_are_the_filters_or_follow_from_the_name() {
        let subjects = |line: &str| {
            let flags = Vec::from_iter(line.split(' ').map(str::to_owned));
            ConsumedStream::of(&flags).map(|stream| stream.subjects.join(" "))
        };

        assert_eq!(subjects("--lease 1s --consumer X"), None);
        assert_eq!(subjects("--consume ORDERS").as_deref(), Some("orders.>"));
        assert_eq!(subjects("--filter a.*,b --consume=ORDERS").as_deref(), Some("a.* b"));
    }
}
