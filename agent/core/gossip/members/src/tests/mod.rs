//! Tests the lists without their exchange. Keys are numbers: nodes count from 0, and invitations have their own keys.

mod changes;
mod configuration;
mod forks;
mod histories;
mod losses;
mod size;

use std::collections::BTreeMap;
use std::sync::Arc;

use weave_proto::hash::mix;
use weave_proto::peer::Signer;
use weave_proto::peer::members::{
    Change, ChangeOutcome, Denial, InvitationId, MAX_HISTORY, MAX_WRITERS, MemberAction, MemberList,
};
use weave_proto::{Nickname, PeerKey, PeerName};
use weave_simnet::Named;

use crate::{Admin, ChangeError, ListError, Lists, StoredLists, sign_request};

const DAY: u64 = 86_400;
const ADMIN_KEY: u32 = 2_000_000;
const FIRST_INVITATION: u32 = 1_000_000;

type Changed = Result<ChangeOutcome, ChangeError>;

fn name(number: u32) -> PeerName {
    let [a, b, c, d] = number.to_le_bytes();
    PeerName::from_bits([2, a, b, c, d, 0])
}

fn key(number: u32) -> PeerKey {
    Named(name(number)).sign(&[]).key
}

fn nickname(node: u32) -> Nickname {
    Nickname::lossy(&format!("worker-{node:05}"))
}

fn id(invitation: u32) -> InvitationId {
    InvitationId::from_key(&key(FIRST_INVITATION + invitation))
}

fn lock(nodes: impl IntoIterator<Item = u32>) -> Change {
    let peers = nodes.into_iter().map(|node| (key(node), nickname(node))).collect();
    Change::Lock { peers, settings: BTreeMap::new() }
}

fn set(key: &str, value: &str) -> Change {
    Change::Set([(key.to_owned(), value.to_owned())].into())
}

fn denied(denial: Denial) -> Changed {
    Err(denial.into())
}

/// A node with the admin key. A clone is a backup of its disk.
#[derive(Debug, Clone)]
struct Node {
    lists: Lists,
    admin: Admin,
    now: u64,
}

impl Node {
    fn new(node: u32) -> Self {
        let admin = Admin {
            signer: Arc::new(Named(name(ADMIN_KEY))),
            key: key(ADMIN_KEY),
            writer: mix(u64::from(node) + 1),
            node: key(node),
            nickname: nickname(node),
        };
        Self {
            lists: Lists::new(Arc::new(Named(name(node))), StoredLists::default()),
            admin,
            now: 1_800_000_000,
        }
    }

    /// Returns node 0 as the admin node of so many members.
    fn locked(members: u32) -> Self {
        let mut node = Self::new(0);
        node.change(lock(1..members)).unwrap();
        node
    }

    /// Returns another node that has received this one's lists.
    fn peer(&self, node: u32) -> Self {
        let mut peer = Self::new(node);
        peer.learn_from(self);
        peer
    }

    /// Returns this node after a start from its disk. Each `start` must differ from the others.
    fn restarted(&self, start: u64) -> Self {
        let lists = Lists::new(Arc::clone(&self.admin.signer), self.lists.stored().clone());
        Self { lists, admin: Admin { writer: mix(!start), ..self.admin.clone() }, now: self.now }
    }

    /// Restarts and writes until the list has forgotten all present writers.
    fn outlive_writers(&mut self) {
        for _ in 0..=MAX_WRITERS {
            *self = self.restarted(self.admin.writer);
            self.change(Change::TakeOver).unwrap();
        }
    }

    fn use_admin_key(&mut self, number: u32) {
        self.admin.signer = Arc::new(Named(name(number)));
        self.admin.key = key(number);
    }

    fn learn_from(&mut self, other: &Self) {
        for signed in other.lists.signed() {
            self.lists.receive(signed.clone()).unwrap();
        }
    }

    fn list(&self) -> &MemberList {
        self.lists.current().unwrap()
    }

    fn admits(&self, node: u32) -> bool {
        self.lists.admits(name(node), &key(node))
    }

    fn change(&mut self, change: Change) -> Changed {
        self.lists.change(&self.admin, change, self.now)
    }

    fn invite(&mut self, invitation: u32, uses: u32) -> Changed {
        self.change(Change::Invite { key: key(FIRST_INVITATION + invitation), lifetime_secs: DAY, uses })
    }

    fn request(&mut self, action: MemberAction, signer: PeerName) -> Changed {
        self.change(Change::Request(sign_request(action, &Named(signer))))
    }

    fn join(&mut self, node: u32, invitation: u32) -> Changed {
        let action = MemberAction::Join { key: key(node), nickname: nickname(node) };
        self.request(action, name(FIRST_INVITATION + invitation))
    }

    fn succeed(&mut self, former: u32, successor: u32) -> Changed {
        self.request(MemberAction::Succeed { key: key(successor) }, name(former))
    }

    fn revoke(&mut self, node: u32) -> Changed {
        self.change(Change::Revoke { peers: vec![name(node)], keep_invitation: false })
    }

    /// Replaces `old` by `new`, which gets an invitation of its own.
    fn replace(&mut self, old: u32, new: u32) {
        self.invite(new, 1).unwrap();
        self.join(new, new).unwrap();
        self.revoke(old).unwrap();
        self.change(Change::ForgetRevoked { in_ring: [].into() }).unwrap();
    }
}
