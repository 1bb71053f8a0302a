use std::net::Ipv4Addr;
use std::sync::Arc;

use tokio::sync::watch;
use weave_lab::wait::deadline;
use weave_links::{PeerEvent, PeerNet, Secrets, Settings};
use weave_members::MembersView;
use weave_proto::PeerUid;
use weave_proto::peer::Hello;
use weave_proto::peer::ipam::{IpamPhase, IpamState};
use weave_proto::peer::member_exchange::Inventory;
use weave_reporting::notes::Notes;
use weave_state_files::identity::{Identity, Machine};
use weave_store::Store;

use super::*;

async fn peer() -> (PeerNet, watch::Sender<Hello>, mpsc::Receiver<PeerEvent>) {
    let identity = Identity::generate(PeerUid(1)).unwrap();
    let (hello, greeting) = watch::channel(weave_lab::hello(identity.name(), identity.uid()));
    let (sender, events) = mpsc::channel(8);
    let settings = Settings { listen: (Ipv4Addr::LOCALHOST, 0).into(), data: None };
    let secrets = Secrets::from_lines("a secret", "a test").unwrap();
    (PeerNet::bind(settings, identity, secrets, greeting, sender).await.unwrap(), hello, events)
}

#[tokio::test]
async fn unstored_changes_are_delayed_and_dropped_with_their_link() {
    let (peers, hello, mut events) = peer().await;
    let (other, _hello, _events) = peer().await;
    peers.dial(weave_topology::DialId(1), other.local_addr().unwrap());
    let event = tokio::time::timeout(deadline(), events.recv()).await.unwrap();
    let Some(PeerEvent::LinkUp(up)) = event else { panic!("expected a link, got {event:?}") };
    let (inputs, _inputs) = mpsc::channel(8);
    let dir = tempfile::tempdir().unwrap();
    let executor = Executor {
        store: Arc::new(Store::open(dir.path(), &Machine::default()).unwrap().0),
        peers,
        hello,
        snapshots: watch::Sender::default(),
        members: watch::Sender::default(),
        tunnel: mpsc::unbounded_channel().0,
        queries: mpsc::unbounded_channel().0,
        port: 0,
        rejoin: mpsc::channel(1).0,
        is_unsaved: watch::Sender::default(),
        notes: Notes::default(),
        inputs,
    };
    let universe = "10.32.0.0/12".parse().unwrap();
    let state = IpamState { range: universe, phase: IpamPhase::Electing(BTreeMap::new()) };
    let mut blocked = Blocked::default();
    let mut tasks = TaskGroup::new("resolve");
    blocked.note_failure(&executor, "no space left".to_owned());
    assert!(*executor.is_unsaved.borrow());
    let (closed, state) = (LinkId(up.link.0 + 1), Message::Ipam(Box::new(state)));
    for (link, message) in [(up.link, Message::Donations(Vec::new())), (closed, state)] {
        blocked.perform(&executor, Effect::Send { link, message }, &mut tasks);
    }
    blocked.note_failure(&executor, "no space left".to_owned());
    assert_eq!(blocked.delayed_messages.into_keys().collect::<Vec<_>>(), [up.link]);

    let mut blocked = Blocked::default();
    for decisions in [0, 1] {
        let view = MembersView { decisions, ..MembersView::default() };
        let message = Message::Members(MembersMessage::Inventory(Inventory::default()));
        for effect in [Effect::PublishMembers(view), Effect::Send { link: up.link, message }] {
            blocked.perform(&executor, effect, &mut tasks);
        }
        assert_eq!(blocked.delayed_messages.is_empty(), decisions == 0);
    }
}
