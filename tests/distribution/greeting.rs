//! One entry, with which the tests show that a ring stores and keeps data.

use serde_json::json;

use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::node::NodeProcess;
use crate::sandbox::LIMIT;

pub async fn set_greeting(node: &NodeProcess) {
    node.post_until_ok(&Http::new(), "/set", &json!({ "key": "greeting", "value": "hello" }), LIMIT).await;
}

pub async fn assert_has_greeting(node: &NodeProcess) {
    let url = node.url("/get?key=greeting").await;
    let answer = eventually(LIMIT, "the owner responds", || async {
        let answer = Http::new().get(&url).await?;
        if answer.status < 500 { Ok(answer) } else { Err(answer.text()) }
    })
    .await;

    assert_eq!(answer.json()["value"], "hello", "{}: {}", node.name, answer.text());
}
