use serde_json::json;
use weave_policy::v1;

use super::*;
use crate::nodes::Node;

fn node(address: &str, heartbeat: &str) -> v1::Node {
    let document = json!({
        "metadata": { "name": "a", "resourceVersion": heartbeat },
        "status": { "addresses": [{ "type": "InternalIP", "address": address }] },
    });
    serde_json::from_value(document).unwrap()
}

#[tokio::test]
async fn readers_wake_only_if_relevant_parts_change() {
    let cache = watch::Sender::<ObjectCache<Node>>::default();
    let mut reader = cache.subscribe();
    let mut updates = Updates::new(cache);
    updates.apply(Event::Apply(node("10.0.0.1", "1"))).await;
    assert!(reader.has_changed().unwrap());
    reader.mark_unchanged();
    updates.apply(Event::Apply(node("10.0.0.1", "2"))).await;
    assert!(!reader.has_changed().unwrap());
    updates.apply(Event::Apply(node("10.0.0.2", "3"))).await;
    assert!(reader.has_changed().unwrap());
    updates.apply(Event::Delete(node("10.0.0.2", "4"))).await;
    assert!(reader.borrow().objects.as_ref().unwrap().is_empty());
}

#[tokio::test]
async fn new_list_replaces_the_objects_when_complete() {
    let mut updates = Updates::new(watch::Sender::<ObjectCache<Node>>::default());
    updates.apply(Event::Apply(node("10.0.0.1", "1"))).await;
    updates.apply(Event::Init).await;
    assert_eq!(updates.sink.borrow().current().unwrap().len(), 1);
    updates.apply(Event::InitDone).await;
    assert_eq!(updates.sink.borrow().current().unwrap().len(), 0);
}
