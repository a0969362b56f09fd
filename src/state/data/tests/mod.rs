//! Tests of the stored format and of snapshots.

#![allow(clippy::unwrap_used)]

mod formats;
mod snapshots;

fn origin() -> crate::consumer::StreamOrigin {
    serde_json::from_str(r#"{"id":"00000000-0000-0000-0000-000000000007","ring":"a","start":2,"skipped":[[4,5]]}"#)
        .unwrap()
}

fn job() -> super::job::KeyJob {
    let timeout = std::time::Duration::from_millis(1500);

    super::job::KeyJob {
        key: "k".into(),
        name: "n".into(),
        id: crate::types::RequestId::from_u128(7),
        spec: super::job::JobSpec { operation: "o".into(), body: "1".into(), timeout, attempts: 10 },
        trace: Some("t".to_owned()),
    }
}

fn send() -> super::sends::KeySend {
    super::sends::KeySend {
        from: "j".into(),
        to: "k".into(),
        operation: "o".to_owned(),
        body: "1".into(),
        id: crate::types::RequestId::from_u128(7),
        trace: Some("t".to_owned()),
    }
}
