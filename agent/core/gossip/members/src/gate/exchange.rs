//! Exchanges lists and policy bundles with the neighbours.
//!
//! An agent sends each admitted neighbour its *inventory*: the IDs of its lists and of its bundle. It
//! requests unknown content from one neighbour, and from the next one if no answer comes. So content arrives
//! once, however many links a node has. A list travels as its difference from one that the receiver has. An
//! unlisted key gets no list. It may offer one, unless it is revoked.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use weave_proto::codec::{DecodeError, decode_list, encode_list, list_difference};
use weave_proto::peer::MembersMessage;
use weave_proto::peer::member_exchange::{ContentId, Inventory, MAX_OFFERED_LISTS};
use weave_proto::peer::members::{PolicyBundle, PolicyHash, SignedList};
use weave_proto::{Backoff, PeerKey, PeerName, RateLimit, TokenBucket};

use super::{Connection, ConnectionId, Gate, GateOutput, StoredPolicies};
use crate::error::ListError;
use crate::lists::{Lists, MAX_LISTS, Received, policy_hash};

/// The delays before further neighbours are asked for the same content. They grow, because a slow line may be
/// the cause.
const REQUEST_DELAYS: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
/// Limits the answers to one neighbour, because each can take a few milliseconds.
const ANSWER_LIMIT: RateLimit = RateLimit { per_second: 10, burst: 32 };
/// How many replaced lists are kept as bases of differences. A connected neighbour is rarely further behind.
const MAX_BASES: usize = 4;
/// How many lists are remembered by their ID. An older one is fetched once more if a neighbour offers it.
const MAX_KNOWN: usize = 256;
const _: () = assert!(MAX_LISTS <= MAX_OFFERED_LISTS);

/// Why the list in a neighbour's answer is ignored.
#[derive(Debug, thiserror::Error)]
enum AnswerError {
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error("the member list is not the announced one")]
    OtherList,
    #[error("the sender of the member list is revoked")]
    RevokedSender,
    #[error(transparent)]
    Refused(#[from] ListError),
}

/// The state of the exchange that all connections share.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// The bytes of the present lists, followed by those of the last replaced ones.
    encoded: VecDeque<(ContentId, Vec<u8>)>,
    /// The lists that have nothing new, the latest first.
    known: VecDeque<ContentId>,
    /// The admin key by which lists were found to be known, or were rejected.
    judged_by: Option<PeerKey>,
    /// When the next neighbour may be asked for content that is already requested.
    requests: BTreeMap<ContentId, RequestTimer>,
    /// The last answer with a list. Most neighbours need the same one.
    last_answer: Option<MembersMessage>,
}

/// Spaces the requests for one list or bundle.
#[derive(Debug)]
struct RequestTimer {
    next: Instant,
    delays: Backoff,
}

impl Exchange {
    fn bytes(&self, id: ContentId) -> Option<&[u8]> {
        let (_, bytes) = self.encoded.iter().find(|(other, _)| *other == id)?;
        Some(bytes)
    }

    /// Returns the bytes to which a difference refers. They are empty without a `base`, because the
    /// difference is then the whole list. `None` if this agent lacks the base.
    fn base_bytes(&self, base: Option<ContentId>) -> Option<&[u8]> {
        match base {
            Some(base) => self.bytes(base),
            None => Some(&[]),
        }
    }

    fn note_known(&mut self, id: ContentId) {
        self.known.retain(|other| *other != id);
        self.known.push_front(id);
        self.known.truncate(MAX_KNOWN);
    }

    /// Returns the list `wanted` as its difference from `base`, or whole if this agent lacks that base.
    /// `None` if the list is gone or cannot be encoded. The neighbour then asks another one.
    fn answer(&mut self, wanted: ContentId, base: Option<ContentId>) -> Option<MembersMessage> {
        let base = base.filter(|&base| self.bytes(base).is_some());
        if let Some(MembersMessage::List { id, base: last_base, .. }) = &self.last_answer
            && *id == wanted
            && *last_base == base
        {
            return self.last_answer.clone();
        }

        let difference = match list_difference(self.base_bytes(base)?, self.bytes(wanted)?) {
            Ok(difference) => difference,
            Err(error) => {
                tracing::debug!(%error, "cannot encode the difference of two member lists");
                return None;
            }
        };
        self.last_answer = Some(MembersMessage::List { id: wanted, base, difference });
        self.last_answer.clone()
    }

    /// Returns until when this content must not be requested, because another neighbour's answer may still
    /// come. `None` if it may be requested now.
    fn postponed_until(&self, id: ContentId, now: Instant) -> Option<Instant> {
        self.requests.get(&id).map(|timer| timer.next).filter(|next| now < *next)
    }

    /// Notes a request for this content, which postpones the next one.
    fn note_request(&mut self, id: ContentId, now: Instant) {
        let timer = self.requests.entry(id).or_insert(RequestTimer { next: now, delays: REQUEST_DELAYS });
        timer.next = now + timer.delays.next_delay();
    }
}

/// A request to a neighbour.
#[derive(Debug, Clone, Copy)]
enum Fetch {
    List { wanted: ContentId, base: Option<ContentId> },
    Policies(ContentId),
}

impl Fetch {
    const fn content(self) -> ContentId {
        match self {
            Self::List { wanted, .. } | Self::Policies(wanted) => wanted,
        }
    }
}

/// The state of the exchange on one connection.
#[derive(Debug)]
pub(super) struct Transfer {
    last_sent: Inventory,
    offered: Inventory,
    /// What was requested since the last inventory arrived. So the next inventory repairs a lost message.
    requested: BTreeSet<ContentId>,
    /// A link queues only one list, so the next request waits for the answer.
    awaits_list: bool,
    /// The neighbour's lists that this agent has refused, and does not request again.
    rejected: BTreeSet<ContentId>,
    answers: TokenBucket,
}

impl Transfer {
    pub(super) fn new() -> Self {
        Self {
            last_sent: Inventory::default(),
            offered: Inventory::default(),
            requested: BTreeSet::new(),
            awaits_list: false,
            rejected: BTreeSet::new(),
            answers: TokenBucket::new(ANSWER_LIMIT),
        }
    }

    pub(super) fn has_rejected(&self) -> bool {
        !self.rejected.is_empty()
    }

    pub(super) const fn awaits_list(&self) -> bool {
        self.awaits_list
    }

    /// Returns whether this list may be the answer to a request.
    fn expects(&self, list: ContentId) -> bool {
        // An answer also counts if a newer inventory has overtaken it. Otherwise steady changes would starve
        // a slow line.
        self.awaits_list || self.requested.contains(&list)
    }

    /// Returns the request for the next list. `None` while an answer is awaited.
    fn next_list(&self, exchange: &Exchange, base: Option<ContentId>) -> Option<Fetch> {
        if self.awaits_list {
            return None;
        }
        let wanted = self.missing_lists(exchange).find(|list| !self.requested.contains(list))?;
        Some(Fetch::List { wanted, base })
    }

    /// Returns the request for this bundle, if the neighbour offers it and has not been asked for it.
    fn next_policies(&self, wanted: ContentId) -> Option<Fetch> {
        let can_request = self.offered.policies == Some(wanted) && !self.requested.contains(&wanted);
        can_request.then_some(Fetch::Policies(wanted))
    }

    /// Notes a request, and returns its message.
    fn begin(&mut self, fetch: Fetch) -> MembersMessage {
        self.requested.insert(fetch.content());
        match fetch {
            Fetch::List { wanted, base } => {
                self.awaits_list = true;
                MembersMessage::ListRequest { wanted, base }
            }
            Fetch::Policies(_) => MembersMessage::PoliciesRequest,
        }
    }

    fn missing_lists(&self, exchange: &Exchange) -> impl Iterator<Item = ContentId> {
        self.offered
            .lists
            .iter()
            .copied()
            .filter(|id| !exchange.known.contains(id) && !self.rejected.contains(id))
    }
}

impl Gate {
    /// Sends the inventory on a connection again, in case a message was lost.
    pub fn repeat_inventory(&mut self, id: ConnectionId) {
        if let Some(connection) = self.connections.get_mut(&id) {
            let last_sent = std::mem::take(&mut connection.transfer.last_sent);
            // An empty inventory is never sent, so there is nothing to repeat.
            if last_sent != Inventory::default() {
                self.updates.request();
            }
        }
    }

    /// Encodes the present lists for requests. If the admin key has changed, also forgets which lists were
    /// known, requested or rejected, because the new key may accept others.
    pub(super) fn index_lists(&mut self) {
        let exchange = &mut self.exchange;
        if exchange.judged_by != self.lists.admin_key() {
            exchange.judged_by = self.lists.admin_key();
            exchange.known.clear();
            for connection in self.connections.values_mut() {
                connection.transfer.rejected.clear();
                connection.transfer.requested.clear();
            }
        }

        for signed in self.lists.signed() {
            let id = ContentId::from(signed);
            exchange.note_known(id);
            exchange.encoded.retain(|(other, _)| *other != id);
            match encode_list(signed) {
                Ok(bytes) => exchange.encoded.push_front((id, bytes)),
                Err(error) => tracing::error!(%error, "cannot encode a member list"),
            }
        }
        exchange.encoded.truncate(self.lists.signed().len() + MAX_BASES);
    }

    /// Returns whether a neighbour offers lists, and this agent has all of them.
    pub(super) fn has_lists_of_a_neighbour(&self) -> bool {
        self.neighbours().any(|Connection { transfer, .. }| {
            !transfer.offered.lists.is_empty() && transfer.missing_lists(&self.exchange).next().is_none()
        })
    }

    /// Sends the inventory to each admitted neighbour that does not have the present one.
    pub(super) fn send_inventories(&mut self) {
        let inventory = Inventory {
            lists: self.lists.signed().iter().map(ContentId::from).collect(),
            policies: self.policies.as_ref().map(|stored| ContentId::from(&stored.hash)),
        };
        for (&id, connection) in &mut self.connections {
            let is_outdated = connection.reads_lists && connection.transfer.last_sent != inventory;
            if is_outdated && self.lists.admits(connection.name, &connection.key) {
                connection.transfer.last_sent.clone_from(&inventory);
                self.outputs.push_back(GateOutput::Send(id, MembersMessage::Inventory(inventory.clone())));
            }
        }
    }

    /// Notes what a neighbour offers. Earlier requests on this connection may then be repeated.
    pub(super) fn on_inventory(&mut self, id: ConnectionId, inventory: Inventory) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let transfer = &mut connection.transfer;
        // An unlisted key gets no second chance on this connection.
        if connection.applicant.is_some() && transfer.has_rejected() {
            return;
        }

        transfer.rejected.retain(|list| inventory.lists.contains(list));
        transfer.requested.clear();
        transfer.awaits_list = false;
        transfer.offered = inventory;
    }

    /// Requests the lists and the bundle that neighbours offer, and that this agent lacks.
    pub(super) fn request_missing(&mut self, now: Instant) {
        let policies = self.missing_policies().as_ref().map(ContentId::from);
        let own_list = self.lists.signed().last().map(ContentId::from);
        let mut missing = BTreeSet::from_iter(policies);

        for (&id, connection) in &mut self.connections {
            let transfer = &mut connection.transfer;
            missing.extend(transfer.missing_lists(&self.exchange));
            // An unlisted key learns nothing of this agent's lists, and is not asked for policies.
            let fetches = match connection.applicant {
                Some(_) => [transfer.next_list(&self.exchange, None), None],
                None => [
                    transfer.next_list(&self.exchange, own_list),
                    policies.and_then(|wanted| transfer.next_policies(wanted)),
                ],
            };
            for fetch in fetches.into_iter().flatten() {
                if let Some(retry_at) = self.exchange.postponed_until(fetch.content(), now) {
                    self.updates.request_at(retry_at);
                } else {
                    self.exchange.note_request(fetch.content(), now);
                    self.outputs.push_back(GateOutput::Send(id, transfer.begin(fetch)));
                }
            }
        }
        self.exchange.requests.retain(|id, _| missing.contains(id));
    }

    /// Returns the bundle that the current list names, if this agent lacks it.
    fn missing_policies(&self) -> Option<PolicyHash> {
        if self.policies_in_force().is_some() { None } else { self.named_policies() }
    }

    /// Counts an answer on a connection. Returns false if its key is unlisted, or has asked too often.
    fn try_count_answer(&mut self, id: ConnectionId, now: Instant) -> bool {
        let Some(connection) = self.connections.get_mut(&id) else { return false };
        self.lists.admits(connection.name, &connection.key)
            && connection.transfer.answers.take(1, now).is_ok()
    }

    pub(super) fn send_list(
        &mut self,
        id: ConnectionId,
        wanted: ContentId,
        base: Option<ContentId>,
        now: Instant,
    ) {
        if !self.try_count_answer(id, now) {
            return;
        }
        if let Some(answer) = self.exchange.answer(wanted, base) {
            self.outputs.push_back(GateOutput::Send(id, answer));
        }
    }

    pub(super) fn send_policies(&mut self, id: ConnectionId, now: Instant) {
        if !self.try_count_answer(id, now) {
            return;
        }
        if let Some(StoredPolicies { bundle, .. }) = &self.policies {
            self.outputs
                .push_back(GateOutput::Send(id, MembersMessage::Policies(PolicyBundle::clone(bundle))));
        }
    }

    /// Handles the answer to a request for `list`. Without a `base`, `difference` is the whole list.
    pub(super) fn on_list(
        &mut self,
        id: ConnectionId,
        list: ContentId,
        base: Option<ContentId>,
        difference: &[u8],
    ) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let transfer = &mut connection.transfer;
        let is_expected = transfer.expects(list);
        transfer.awaits_list = false;
        if !is_expected || self.exchange.known.contains(&list) || transfer.rejected.contains(&list) {
            return;
        }

        let Some(base_bytes) = self.exchange.base_bytes(base) else {
            // The base was dropped while the answer was under way. The next request names another one.
            transfer.requested.remove(&list);
            return;
        };

        let is_revoked =
            connection.applicant.is_some() && is_revoked_by_trusted_key(&self.lists, connection.name);
        let received = match decode_announced(list, base_bytes, difference) {
            Ok(_) if is_revoked => Err(AnswerError::RevokedSender),
            Ok(signed) => self.lists.receive(signed).map_err(AnswerError::Refused),
            Err(error) => Err(error),
        };

        match received {
            Ok(Received::New) => self.note_changed_lists(),
            Ok(Received::Known) => self.exchange.note_known(list),
            Err(error) => {
                tracing::debug!(peer = %connection.name, %error, "ignoring a member list");
                // A list that exceeds the number of forks may be welcome after the next merge.
                if !matches!(error, AnswerError::Refused(ListError::TooMany)) {
                    transfer.rejected.insert(list);
                }
            }
        }
    }

    /// Stores the bundle if it is the missing one. The hash in the signed list authenticates it.
    pub(super) fn on_policies(&mut self, bundle: PolicyBundle) {
        if let Some(hash) = self.missing_policies()
            && hash == policy_hash(&bundle)
        {
            self.store_policies(hash, bundle.into());
        }
    }
}

/// Decodes the list that a neighbour has sent as `announced`.
fn decode_announced(announced: ContentId, base: &[u8], difference: &[u8]) -> Result<SignedList, AnswerError> {
    let signed = decode_list(base, difference)?;
    if ContentId::from(&signed) != announced {
        return Err(AnswerError::OtherList);
    }
    Ok(signed)
}

/// Returns whether the list of the trusted admin key revokes a peer, which may be a former admin node that
/// still has this key. A revocation by a replaced key does not count, because a thief may have made it.
fn is_revoked_by_trusted_key(lists: &Lists, peer: PeerName) -> bool {
    lists.current().is_some_and(|list| Some(list.admin_key) == lists.admin_key() && list.is_revoked(peer))
}
