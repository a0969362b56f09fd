//! NATS server version checks: the minimum supported version, and releases known to lose data.

use super::error::{ConnectError, SERVER_VERSION_MIN};

pub(crate) type ServerVersion = (u64, u64, u64);

/// Inclusive range of releases that, on restart, lose keys of a bucket with a history of one. A rewritten claim (the
/// record of a partition's owner) is then not found by its subject, and the owner can no longer update it.
const KEY_LOSING_VERSIONS: (ServerVersion, ServerVersion) = ((2, 12, 7), (2, 12, 9));

pub(crate) fn parse_version(version: &str) -> Option<ServerVersion> {
    let mut numbers = version.split(['.', '-']).map(|part| part.parse::<u64>().ok());
    let mut next = || numbers.next().flatten();
    Some((next()?, next()?, next()?))
}

/// Fails if the version is unparsable or older than the supported minimum.
pub(crate) fn check_version(found: &str) -> Result<(), ConnectError> {
    match parse_version(found) {
        Some(version) if version >= SERVER_VERSION_MIN => Ok(()),
        _ => Err(ConnectError::ServerTooOld { found: found.to_owned() }),
    }
}

/// Returns a warning with a remedy if this version loses keys on restart.
pub(crate) fn key_loss_warning(version: &str) -> Option<String> {
    let (first, last) = KEY_LOSING_VERSIONS;
    parse_version(version).filter(|found| (first..=last).contains(found)).map(|_| {
        format!(
            "NATS server {version} loses keys from the ring's bucket when it restarts, which leaves partitions \
             unwritable: upgrade it to 2.12.10 or later, and first see docs/guides/upgrading.md for the files to remove"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_before_2_11_0_are_rejected_with_their_version() {
        for old in ["2.10.25", "2.9.10", "1.99.99", "", "unknown"] {
            assert_eq!(check_version(old), Err(ConnectError::ServerTooOld { found: old.to_owned() }));
        }

        for new in ["2.11.0", "2.11.0-RC.1", "2.15.1", "3.0.0"] {
            assert_eq!(check_version(new), Ok(()));
        }

        let message = ConnectError::ServerTooOld { found: "2.10.25".to_owned() }.to_string();
        assert!(message.contains("2.10.25") && message.contains("2.11.0"), "{message}");
    }

    #[test]
    fn the_three_releases_that_lose_keys_are_known_and_no_others() {
        for bad in ["2.12.7", "2.12.8", "2.12.9"] {
            assert!(
                key_loss_warning(bad).is_some_and(|warning| warning.contains(bad) && warning.contains("2.12.10")),
                "{bad}"
            );
        }

        for good in ["2.12.6", "2.12.10", "2.11.11", "2.14.0", "unknown"] {
            assert_eq!(key_loss_warning(good), None, "{good}");
        }
    }
}
