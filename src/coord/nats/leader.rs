//! Decides from a stream's cluster info whether the rest of its info is authoritative.
//!
//! While a stream has no leader, each server responds with its own state, and an isolated leader keeps responding until
//! it notices. Either may be thousands of acknowledged writes behind for ten seconds or more, which would look like a
//! rollback.

use std::time::Duration;

use async_nats::jetstream::stream::{ClusterInfo, PeerInfo};

/// A leader hears from each follower once a second, and a new election takes at least four seconds of silence.
const HEARD_MAX: Duration = Duration::from_secs(3);

/// Returns a reason if the info may be only one server's view.
pub(super) fn doubt(cluster: Option<&ClusterInfo>) -> Option<String> {
    let cluster = cluster?;
    let Some(leader) = cluster.leader.as_ref().filter(|leader| !leader.is_empty()) else {
        return Some("the bucket has no leader at the moment".to_owned());
    };
    let followers = &cluster.replicas;
    // `active` is zero both for a follower never seen and for one seen just now.
    let was_heard = |follower: &&PeerInfo| follower.current || !follower.active.is_zero();
    let heard = followers.iter().filter(was_heard).filter(|follower| follower.active <= HEARD_MAX).count();
    let servers = followers.len() + 1;
    let agreed = heard + 1 > servers / 2;
    (!agreed).then(|| {
        format!("the bucket's leader {leader} is in contact with only {heard} of {} followers", followers.len())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks cluster info whose followers were last seen the given milliseconds ago.
    fn told(leader: Option<&str>, heard_ms: &[u64]) -> Option<String> {
        let follower = |ms: &u64| serde_json::json!({"name": "s", "current": *ms > 0, "active": ms * 1_000_000});
        let replicas: Vec<_> = heard_ms.iter().map(follower).collect();
        let cluster = serde_json::json!({"name": "c", "leader": leader, "replicas": replicas});
        doubt(Some(&serde_json::from_value(cluster).unwrap()))
    }

    #[test]
    fn a_single_server_and_a_leader_that_hears_most_servers_are_believed() {
        assert_eq!(doubt(None), None);
        assert_eq!(told(Some("s1"), &[]), None);
        assert_eq!(told(Some("s1"), &[990, 7]), None);
        assert_eq!(told(Some("s1"), &[60_000, 990]), None, "one of three may be gone");
        assert_eq!(told(Some("s1"), &[60_000, 60_000, 7, 8]), None);
    }

    #[test]
    fn a_server_that_answers_for_itself_is_not_believed() {
        assert!(told(None, &[7, 8]).is_some(), "there is no leader");
        assert!(told(Some("s1"), &[5_000, 5_100]).is_some(), "cut off, and not aware of it yet");
        assert!(told(Some("s1"), &[0, 0]).is_some(), "nobody was heard yet");
        assert!(told(Some("s1"), &[60_000, 60_000, 60_000, 8]).is_some());
    }
}
