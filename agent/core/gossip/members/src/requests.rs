//! Signs and checks the requests to join, to name a successor and to leave.
//!
//! A member names a *successor* to replace its key. Peer names follow from keys, so it also gets a new name.

use weave_proto::codec::member_request_text;
use weave_proto::peer::members::{Denial, InvitationId, MemberAction, MemberList, MemberRequest};
use weave_proto::peer::{MAX_PEERS, Signer};
use weave_proto::{PeerKey, PeerName};

/// The state of a valid request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestState {
    /// The list is already as requested.
    Fulfilled,
    /// The admin node has to decide.
    Pending,
}

/// Returns the signed request. `signer` has the invitation's key for a join, and otherwise the member's
/// listed key.
pub fn sign_request(action: MemberAction, signer: &dyn Signer) -> MemberRequest {
    MemberRequest { signature: signer.sign(&member_request_text(&action)), action }
}

/// Returns the reason to give to a peer that the list does not admit.
pub fn denial_for(list: &MemberList, peer: PeerName) -> Denial {
    if list.is_revoked(peer) { Denial::Revoked } else { Denial::NotMember }
}

/// Checks a request as far as any member can. Only the admin node also checks the time.
///
/// # Errors
/// Returns the reason why the list does not allow the request.
pub fn check_request(
    list: &MemberList,
    request: &MemberRequest,
    verifier: &dyn Signer,
) -> Result<RequestState, Denial> {
    let MemberRequest { action, signature } = request;
    let signer = verifier.name_of(&signature.key);
    if !verifier.verify(signer, &member_request_text(action), signature) {
        return Err(Denial::BadSignature);
    }

    // The request is about this key. Only a request to leave is signed with the same one.
    let key = request.key();
    let name = verifier.name_of(&key);
    let is_admitted = list.admits(name, &key);
    if *action == MemberAction::Leave {
        // An unlocked mesh admits every peer, and has no membership to end.
        let is_member = list.locked.value && is_admitted;
        return Ok(if is_member { RequestState::Pending } else { RequestState::Fulfilled });
    }

    // This precedes the check of the signer: granting the request has used up the invitation or replaced the
    // signer.
    if is_admitted {
        return Ok(RequestState::Fulfilled);
    }
    if list.is_revoked(name) {
        return Err(Denial::Revoked);
    }
    if let MemberAction::Join { .. } = action {
        check_invitation(list, &signature.key)?;
    } else {
        check_member(list, signer, &signature.key)?;
    }

    // A former name stays taken, because revoking it also revokes its successor.
    if list.members.iter().any(|member| member.name == name || member.predecessor == Some(name)) {
        return Err(Denial::NameTaken);
    }
    Ok(RequestState::Pending)
}

fn check_member(list: &MemberList, name: PeerName, key: &PeerKey) -> Result<(), Denial> {
    if list.admits(name, key) { Ok(()) } else { Err(denial_for(list, name)) }
}

/// Checks that the invitation with this key can admit one more node.
fn check_invitation(list: &MemberList, key: &PeerKey) -> Result<(), Denial> {
    match list.invitations.iter().find(|invitation| invitation.key == *key) {
        Some(invitation) if invitation.used >= invitation.uses => Err(Denial::InvitationUsed),
        Some(_) if list.members.len() >= MAX_PEERS => Err(Denial::Full),
        Some(_) => Ok(()),
        None => {
            let id = InvitationId::from_key(key);
            let ended = list.ended.iter().find(|ended| ended.id == id);
            Err(ended.map_or(Denial::InvitationUnknown, |ended| ended.reason.into()))
        }
    }
}
