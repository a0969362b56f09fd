//! Tests of the stored format and of snapshots.

#![allow(clippy::unwrap_used)]

mod formats;
mod snapshots;

fn origin() -> crate::consumer::StreamOrigin {
    serde_json::from_str(r#"{"id":"00000000-0000-0000-0000-000000000007","ring":"a","start":2,"skipped":[[4,5]]}"#)
        .unwrap()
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
