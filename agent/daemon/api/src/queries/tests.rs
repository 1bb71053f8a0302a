use std::sync::Arc;

use tokio::sync::watch;
use weave_diagnose::check::AskPeer;
use weave_event_loop::Input;
use weave_exit_nodes::RouteFeed;
use weave_links::{MeshSecrets, Secrets};
use weave_node::net::{NodeNetwork, NodeSettings};
use weave_proto::PeerUid;
use weave_proto::names::USUAL;
use weave_state_files::identity::Identity;
use weave_status::samples::{peer, sample};

use weave_settings::resolve::resolve;
use weave_settings::sources::{Invocation, Sources};

use super::*;

#[tokio::test]
#[ignore = "needs root: make test"]
async fn status_has_the_own_links_only_and_unknown_queries_are_refused() {
    let (inputs, mut answers) = mpsc::channel(1);
    let (_status, receiver) = watch::channel(sample().into());
    let event_loop = EventLoopHandle::new(inputs, mpsc::channel(1).0);
    let (events, received) = mpsc::unbounded_channel();
    let node = NodeNetwork::start(NodeSettings::default()).unwrap();
    let ask_peer: AskPeer = Box::new(|_, _, _| Box::pin(std::future::pending()));
    let checker = Arc::new(Checker::new(&USUAL, receiver.clone(), ask_peer, node.clone()));
    let tracer = Tracer::new(receiver.clone(), node);
    let identity = Identity::generate(PeerUid(1)).unwrap();
    let sources = Sources {
        saved: Default::default(),
        own: Invocation::parse(&[]).unwrap(),
        token: Default::default(),
        is_outside: false,
        mesh: None,
    };
    let responder = Responder {
        settings: watch::channel(resolve(&sources).unwrap()).1,
        status: receiver,
        members: watch::channel(Default::default()).1,
        applied: AppliedHandle::default(),
        is_unsaved: watch::channel(false).1,
        event_loop,
        checker,
        trust: MeshSecrets::new(&Secrets::public(), &identity).1,
        access: LogAccess::new(identity, watch::Sender::default().subscribe()),
        tracer,
        flow_log: FlowLogHandle::default(),
        exits: ExitsHandle::new(RouteFeed::new("unused".as_ref(), &Default::default(), &Default::default()))
            .0,
        identities: Identities::new(peer(1), false),
        policy_updates: ContainerUpdates::new("unused").0,
        traced: TracedDestination::default(),
    };
    let _running = task::spawn("responder", responder.run(received));

    let mut ask = async |text: &str| {
        events.send(QueryEvent::Received { from: peer(2), id: QueryId(7), text: text.to_owned() }).unwrap();
        let Some(Input::Answer { from, id: QueryId(7), result }) = answers.recv().await else { panic!() };
        assert_eq!(from, peer(2));
        result
    };
    let status: Status = serde_json::from_str(&ask(r#"{"query":"status"}"#).await.unwrap()).unwrap();
    assert_eq!(status.name, peer(1));
    assert_eq!(status.router.peers[0].links, sample().router.peers[0].links);
    assert!(!sample().router.peers[1].links.is_empty() && status.router.peers[1].links.is_empty());
    assert_eq!(
        ask(r#"{"query":"weather","city":"Hamburg"}"#).await.unwrap_err().code,
        FailureCode::Unsupported
    );
    assert_eq!(ask("status").await.unwrap_err().code, FailureCode::Invalid);
}
