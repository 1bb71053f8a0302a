//! Handles the signs that another agent uses this peer's identity: an advertisement with this peer's name, or
//! a refusal.
//!
//! [`crate::identity_conflicts`] decides whether this peer replaces such an advertisement or gives up.
//! Advertisements are ordered by their *UID*, which grows with each start of an agent.

use std::time::Instant;

use weave_proto::peer::{Advertisement, RefusalCode};

use super::Topology;
use super::keys::KeyConflict;
use crate::hello::CLONE_REMEDY;
use crate::identity_conflicts::ConflictAction;
use crate::{Notice, Output, Reason};

impl Topology {
    /// Handles an advertisement with this peer's name that another peer has sent.
    pub(super) fn on_own_advertisement(&mut self, received: &Advertisement, now: Instant) {
        if received.key != self.key() {
            let conflict = KeyConflict { name: self.me(), bound: self.key(), rival: received.key };
            self.report_rival(conflict, received.nickname.clone());
            return;
        }

        let oldest_link = self.links.oldest_age(now);
        match self.conflicts.on_received(received, self.own.advertisement(), oldest_link, now) {
            ConflictAction::Ignore => {}
            ConflictAction::Publish(uid) => {
                self.own.raise_uid(uid);
                if self.hello.uid != uid {
                    self.hello.uid = uid;
                    self.outputs.push_back(Output::Hello(self.hello.clone()));
                }
                self.publish_own_advertisement();
            }
            ConflictAction::GiveUp => {
                let host = &received.nickname;
                let me = self.me();
                let text = format!(
                    "another running agent, on {host}, has this peer's identity {me}; {CLONE_REMEDY}"
                );
                self.report_duplicate_identity(text, now);
            }
        }
    }

    /// Notes that another agent runs with this peer's identity.
    pub(super) fn report_duplicate_identity(&mut self, text: String, now: Instant) {
        let is_new = self.conflicts.note_duplicate(text.clone(), now);
        if is_new {
            self.outputs.push_back(Output::Notify(Notice::DuplicateIdentity(text)));
        }
    }

    /// Learns from a refusal that another agent runs with this peer's identity.
    pub(super) fn note_identity_refusal(&mut self, reason: &Reason, now: Instant) {
        if reason.refusal_code() == Some(RefusalCode::NameCollision) {
            self.report_duplicate_identity(reason.text.clone(), now);
        }
    }
}
