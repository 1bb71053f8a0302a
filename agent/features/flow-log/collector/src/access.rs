//! Decides who may read what shows a node's connections. In a locked mesh, these *readers* are the admin node
//! and the nodes of the setting `flow-readers`. They prove themselves by a [`signed_query`].

use std::time::Duration;

use weave_control_plane::QueryResult;
use weave_event_loop::{EventLoopHandle, MembersReceiver, internal};
use weave_links::signed_query::{self, AnswerKey};
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::peer::Query;
use weave_proto::peer::members::MemberList;
use weave_proto::peer::query::SignedQuery;
use weave_proto::{PeerKey, PeerName};
use weave_settings::table::FLOW_READERS;
use weave_state_files::identity::Identity;

const NOT_AUTHENTIC: &str = "its answer is not authentic: a node in between may have changed it";

/// Returns true if the answer can show with whom a node or its containers communicate.
pub const fn shows_connections(query: &Query) -> bool {
    matches!(
        query,
        Query::Flows(_) | Query::Log {} | Query::Status { .. } | Query::Watch { .. } | Query::Settings {}
    )
}

/// The value of the setting `flow-readers`.
enum FlowReaders {
    All,
    Listed(Vec<PeerName>),
}

impl FlowReaders {
    fn from_list(list: &MemberList) -> Self {
        match list.settings.value.get(FLOW_READERS.name).map(String::as_str) {
            None => Self::Listed(Vec::new()),
            Some("all") => Self::All,
            // An item that is no peer name admits no node.
            Some(names) => Self::Listed(names.split(',').filter_map(|name| name.parse().ok()).collect()),
        }
    }
}

/// Asks as a reader, and checks the queries of others. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LogAccess {
    identity: Identity,
    members: MembersReceiver,
}

impl LogAccess {
    pub const fn new(identity: Identity, members: MembersReceiver) -> Self {
        Self { identity, members }
    }

    /// Like [`EventLoopHandle::ask`], but signs the query and opens its answer if it is only for readers.
    pub async fn ask(
        &self,
        event_loop: &EventLoopHandle,
        peer: PeerName,
        query: &Query,
        timeout: Duration,
    ) -> QueryResult {
        if !shows_connections(query) {
            return event_loop.ask(peer, query, timeout).await;
        }
        let Some(peer_key) = self.key_of_other_member(peer) else {
            // If the other peer has a locked list, it refuses the unsigned query.
            return event_loop.ask(peer, query, timeout).await;
        };

        let key = AnswerKey::generate().ok_or_else(|| internal("cannot create a key for the answer"))?;
        let signed = key.sign_query(&self.identity, peer, serde_json::to_string(query).map_err(internal)?);
        let json = event_loop.ask(peer, &Query::Signed(signed.clone()), timeout).await?;
        let sealed: String = serde_json::from_str(&json).map_err(|error| {
            tracing::debug!(%peer, %error, "the answer to a signed query is not encrypted");
            internal(NOT_AUTHENTIC)
        })?;
        key.open(&self.identity, &signed, &peer_key, &sealed).ok_or_else(|| internal(NOT_AUTHENTIC))
    }

    /// Returns the key that must sign the answer. `None` unless `peer` is another member of a locked mesh.
    fn key_of_other_member(&self, peer: PeerName) -> Option<PeerKey> {
        let view = self.members.borrow();
        let list = view.list.as_ref()?;
        if !list.locked.value || peer == self.identity.name() {
            return None;
        }
        Some(list.member(peer)?.key)
    }

    /// Fails unless `from` may read. A query in this node's own name needs no signature: the answer is routed
    /// to `from`, so a peer that forges this name does not get it.
    pub fn check(&self, from: PeerName, signed: Option<&SignedQuery>) -> Result<(), Failure> {
        let list = self.members.borrow().list.clone();
        // A mesh without a list trusts all peers with its secret. A node that waits for its first list has no
        // link on which a query could arrive.
        let Some(list) = list else { return Ok(()) };
        if !list.locked.value || from == self.identity.name() {
            return Ok(());
        }

        let is_authentic = signed.is_some_and(|query| {
            list.admits(from, &query.signature.key) && signed_query::verify(&self.identity, from, query)
        });
        if !is_authentic {
            let message =
                "the mesh is locked, and the query has no valid signature of a member: see `weave status`";
            return Err(Failure::new(FailureCode::Denied, message));
        }

        match FlowReaders::from_list(&list) {
            FlowReaders::All => Ok(()),
            FlowReaders::Listed(readers) if from == list.admin_node.value || readers.contains(&from) => {
                Ok(())
            }
            FlowReaders::Listed(readers) => Err(not_a_reader(&list, &readers, from)),
        }
    }

    /// Encrypts an answer for the sender of `query`, and returns it as a JSON string.
    pub fn seal(&self, query: &SignedQuery, answer: String) -> QueryResult {
        let sealed = signed_query::seal(&self.identity, query, answer)
            .ok_or_else(|| Failure::new(FailureCode::Invalid, "the query's key for the answer is invalid"))?;
        serde_json::to_string(&sealed).map_err(internal)
    }
}

/// Returns the denial for a member that is no reader. Its advice keeps the present `readers`.
fn not_a_reader(list: &MemberList, readers: &[PeerName], denied: PeerName) -> Failure {
    let host_name = |peer: PeerName| Some(list.member(peer)?.nickname.as_str());
    let names: Vec<_> = readers.iter().copied().chain([denied]).filter_map(host_name).collect();
    let message = format!(
        "in a locked mesh, only the admin node and the flow-readers see other nodes' connections and settings. To allow it, run \
         `weave set flow-readers={}` on {}",
        names.join(","),
        host_name(list.admin_node.value).unwrap_or("the admin node")
    );
    Failure::new(FailureCode::Denied, message)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::watch;
    use weave_control_plane::MembersView;
    use weave_proto::peer::members::{Member, MemberList, SeenStamps, Stamp, Stamped};
    use weave_proto::{Nickname, PeerUid};

    use super::*;

    #[test]
    fn unsigned_query_in_the_name_of_a_reader_is_denied() {
        let [own, admin, other] = [1, 2, 3].map(|seed| Identity::from_seed([seed; 32], PeerUid(1)).unwrap());
        let stamp = Stamp::default();
        let member = Member {
            stamp,
            generation: 0,
            name: admin.name(),
            key: admin.key(),
            nickname: Nickname::lossy("admin"),
            admitted_at: 0,
            invitation: None,
            predecessor: None,
            has_admin_key: true,
        };
        let list = MemberList {
            admin_key: PeerKey([0; 32]),
            seen: SeenStamps::default(),
            admin_node: Stamped { stamp, value: admin.name() },
            locked: Stamped { stamp, value: true },
            members: vec![member],
            invitations: Vec::new(),
            ended: Vec::new(),
            revoked: Vec::new(),
            settings: Stamped { stamp, value: [("flow-readers".to_owned(), "all".to_owned())].into() },
            policies: Stamped::default(),
        };
        let view = MembersView { list: Some(Arc::new(list)), ..MembersView::default() };
        let [of_admin, of_other] = [&admin, &other]
            .map(|asker| AnswerKey::generate().unwrap().sign_query(asker, own.name(), String::new()));
        let access = LogAccess::new(own, watch::channel(view).1);
        assert_eq!(access.check(admin.name(), Some(&of_admin)), Ok(()));
        let changed = SignedQuery { answer_key: of_other.answer_key, ..of_admin };
        for (from, signed) in
            [(&admin, None), (&admin, Some(&changed)), (&admin, Some(&of_other)), (&other, Some(&of_other))]
        {
            assert_eq!(access.check(from.name(), signed).unwrap_err().code, FailureCode::Denied);
        }
    }
}
