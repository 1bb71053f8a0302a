//! Creates Events about the own Node, which `kubectl describe node` shows.

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams, Request};
use kube::{Client, Resource};

use super::api::{self, ApiError};
use super::condition::truncate;

/// The contents of an Event.
pub(super) struct NodeEvent<'a> {
    pub(super) event_type: EventType,
    /// One word that programs can match, such as `WeaveIsUp`.
    pub(super) reason: &'static str,
    /// The text for the operator. A long one is truncated.
    pub(super) message: &'a str,
}

impl NodeEvent<'_> {
    /// Creates the Event with the same fields as the kubelet's, so that they are shown together.
    pub(super) async fn create(self, client: &Client, node_name: &str) -> Result<(), ApiError> {
        let Self { event_type, reason, message } = self;
        let node = Some(node_name.to_owned());
        let now = Time(Timestamp::now());
        let event = Event {
            metadata: ObjectMeta { generate_name: Some(format!("{node_name}.")), ..ObjectMeta::default() },
            involved_object: ObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Node".to_owned()),
                name: node.clone(),
                // The kubelet also writes the name here, and `kubectl describe node` searches for it.
                uid: node.clone(),
                ..ObjectReference::default()
            },
            type_: Some(event_type.name().to_owned()),
            reason: Some(reason.to_owned()),
            message: Some(truncate(message)),
            source: Some(EventSource { component: Some("weave-net".to_owned()), host: node }),
            first_timestamp: Some(now.clone()),
            last_timestamp: Some(now),
            count: Some(1),
            ..Event::default()
        };

        // `Api::create` would compile a deserialiser for the answer, which is not read.
        let response = async {
            let body = serde_json::to_vec(&event).map_err(kube::Error::SerdeError)?;
            let events = Request::new(Event::url_path(&(), Some("default")));
            let request = events.create(&PostParams::default(), body).map_err(kube::Error::BuildRequest)?;
            client.request_text(request).await
        };
        api::request("create an Event", response).await.map(drop)
    }
}

/// The field `type` of an Event.
#[derive(Debug, Clone, Copy)]
pub(super) enum EventType {
    Normal,
    Warning,
}

impl EventType {
    const fn name(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}
