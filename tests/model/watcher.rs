//! Watchers of all keys: one through the library, and one through server-sent events.

use std::sync::Arc;

use axum::body::Body;
use futures::StreamExt;
use futures::stream::{self, LocalBoxStream};
use nats_ring::cache::{EntryChange, EntryEvent, EntryWatch};
use tower::ServiceExt;

use crate::history::Event;
use crate::world::{RING_NAME, World};

type Events = LocalBoxStream<'static, EntryEvent>;

async fn watch_library(world: &World) -> Events {
    let watch = EntryWatch::open(Arc::new(world.ring.bus()), &RING_NAME.parse().unwrap()).await.unwrap();
    stream::unfold(watch, async |mut watch| Some((watch.next().await?, watch))).boxed_local()
}

async fn watch_http(world: &World) -> Events {
    let request = axum::http::Request::get("/v1/watch").body(Body::empty()).unwrap();
    let body = world.node(0).app.clone().oneshot(request).await.unwrap().into_body();
    let mut unparsed = String::new();

    let events = body.into_data_stream().flat_map(move |chunk| {
        unparsed += std::str::from_utf8(&chunk.unwrap()).unwrap();
        let complete: String = unparsed.drain(..unparsed.rfind("\n\n").map_or(0, |end| end + 2)).collect();
        stream::iter(complete.split("\n\n").filter_map(parse_event).collect::<Vec<_>>())
    });

    events.boxed_local()
}

fn parse_event(text: &str) -> Option<EntryEvent> {
    let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
    Some(match field("event: ")? {
        "watching" => EntryEvent::Watching,
        "missed" => EntryEvent::Missed,
        _ => EntryEvent::Changed(serde_json::from_str(field("data: ")?).unwrap()),
    })
}

/// Returns once both watches are established.
pub(crate) async fn open(world: &World) -> Vec<Events> {
    let established = async |mut events: Events| {
        assert_eq!(events.next().await, Some(EntryEvent::Watching));
        events
    };

    world.history().watchers = vec![Vec::new(); 2];
    futures::future::join_all([watch_library(world).await, watch_http(world).await].map(established)).await
}

/// Adds the events to the history. Never returns.
pub(crate) async fn record(world: &World, watches: Vec<Events>) {
    let numbered = watches.into_iter().enumerate().map(|(watcher, events)| events.map(move |event| (watcher, event)));
    let mut events = stream::select_all(numbered);
    while let Some((watcher, event)) = events.next().await {
        let event = match event {
            EntryEvent::Changed(EntryChange { event: kind, key: Some(key), version, tags, .. }) => {
                Event::Changed { kind, key, version: version.parse().unwrap(), tags }
            }
            EntryEvent::Changed(_) => Event::Invalidated,
            EntryEvent::Missed => Event::Missed,
            _ => continue,
        };

        world.history().watchers[watcher].push((world.now().ms, event));
    }

    std::future::pending().await
}
