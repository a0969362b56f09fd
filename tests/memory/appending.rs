//! `append` across the content types that different clients use for text.

use bytes::Bytes;
use nats_ring::cache::{CacheClient, Condition, ContentType, Limits, NewEntry};

use crate::one_node::Fake;

#[tokio::test]
async fn append_mixes_plain_text_and_json_strings_and_keeps_the_content_type() {
    let cache = CacheClient::new(Fake::new().await, Limits::default());
    let key = Bytes::from("k");
    let entry = |(content_type, value): (&str, &'static str)| NewEntry {
        value: value.into(),
        content_type: ContentType::new(content_type).unwrap(),
        ttl: None,
    };

    let curl = ("application/x-www-form-urlencoded", "a\n");
    let json = ("application/json", r#""b\t""#);
    for (first, second, both) in [(curl, json, "a\nb\t"), (json, curl, r#""b\ta\n""#)] {
        cache.put(key.clone(), entry(first), Condition::NONE).await.unwrap();
        cache.append(key.clone(), entry(second), Condition::NONE).await.unwrap();

        let found = cache.get(key.clone()).await.unwrap().found.unwrap();
        assert_eq!((found.content_type.as_str(), &found.value[..]), (first.0, both.as_bytes()));
    }
}
