//! Decides from a stream's cluster info whether the rest of its info is authoritative.
//!
//! While a stream has no leader, each server responds with its own state, and an isolated leader keeps responding until
//! it notices. Either may be thousands of acknowledged writes behind for ten seconds or more, which would look like a
//! rollback.

use std::time::Duration;

use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::{ClusterInfo, PeerInfo};
use serde::Deserialize;

/// A follower that has been silent for longer is out of contact. A leader hears from each follower once a second, and
/// an election needs at least four seconds of silence, so a leader in contact with a majority cannot have been
/// replaced.
const FOLLOWER_SILENCE_MAX: Duration = Duration::from_secs(3);
/// Less than the time that a node takes to change server, so that none moves to a leader that has just been isolated.
const RECENT_CONTACT: Duration = Duration::from_millis(1200);

/// Returns a reason if the info may be only one server's view.
pub(super) fn unreliable_reason(cluster: Option<&ClusterInfo>) -> Option<String> {
    reason_within(cluster, FOLLOWER_SILENCE_MAX)
}

/// Whether a response to a request for stream info shows that JetStream works. A missing stream does.
pub(super) fn is_from_working_leader(response: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Info {
        cluster: Option<ClusterInfo>,
    }

    match serde_json::from_slice(response) {
        Ok(Response::Ok(Info { cluster })) => reason_within(cluster.as_ref(), RECENT_CONTACT).is_none(),
        Ok(Response::Err { error }) => error.code() < 500,
        Err(_) => false,
    }
}

fn reason_within(cluster: Option<&ClusterInfo>, silence_max: Duration) -> Option<String> {
    let cluster = cluster?;
    let Some(leader) = cluster.leader.as_ref().filter(|leader| !leader.is_empty()) else {
        return Some("the bucket has no leader at the moment".to_owned());
    };

    let followers = &cluster.replicas;

    // `active` is zero both for a follower never seen and for one seen just now.
    let was_seen = |follower: &&PeerInfo| follower.current || !follower.active.is_zero();
    let in_contact = followers.iter().filter(was_seen).filter(|follower| follower.active <= silence_max).count();
    let servers = followers.len() + 1;
    let has_quorum = in_contact + 1 > servers / 2;

    (!has_quorum).then(|| {
        format!("the bucket's leader {leader} is in contact with only {in_contact} of {} followers", followers.len())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks cluster info whose followers were last seen the given milliseconds ago.
    fn check(leader: Option<&str>, last_seen_ms: &[u64]) -> Option<String> {
        let follower = |ms: &u64| serde_json::json!({"name": "s", "current": *ms > 0, "active": ms * 1_000_000});
        let replicas: Vec<_> = last_seen_ms.iter().map(follower).collect();
        let cluster = serde_json::json!({"name": "c", "leader": leader, "replicas": replicas});

        unreliable_reason(Some(&serde_json::from_value(cluster).unwrap()))
    }

    #[test]
    fn a_single_server_or_a_leader_with_a_quorum_is_trusted() {
        assert_eq!(unreliable_reason(None), None);
        assert_eq!(check(Some("s1"), &[]), None);
        assert_eq!(check(Some("s1"), &[990, 7]), None);
        assert_eq!(check(Some("s1"), &[60_000, 990]), None, "one of three may be offline");
        assert_eq!(check(Some("s1"), &[60_000, 60_000, 7, 8]), None);
    }

    #[test]
    fn a_server_without_a_quorum_is_not_trusted() {
        assert!(check(None, &[7, 8]).is_some(), "there is no leader");
        assert!(check(Some("s1"), &[5_000, 5_100]).is_some(), "the leader is isolated but has not noticed");
        assert!(check(Some("s1"), &[0, 0]).is_some(), "no follower has been seen yet");
        assert!(check(Some("s1"), &[60_000, 60_000, 60_000, 8]).is_some());
    }
}
