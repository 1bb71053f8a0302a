//! The reasons why a list or a change is refused.

use weave_proto::PeerKey;
use weave_proto::peer::members::{
    Denial, InvitationId, MAX_INVITATIONS, MAX_LISTED_PEERS, MAX_SETTINGS, MAX_SETTINGS_BYTES,
};

/// The reason why a received list is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum ListError {
    #[error("the member list has the admin key {0}, which this node does not trust")]
    OtherAdminKey(PeerKey),
    #[error("the member list has a wrong signature, or exceeds a limit")]
    Invalid,
    #[error("too many member lists differ from each other; the admin node merges them when it is connected")]
    TooMany,
}

/// The reason why a change is refused. The list then stays as it was.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum ChangeError {
    #[error("the mesh is not locked; run `weave lock` first")]
    NotLocked,
    #[error("the mesh is already locked; `weave invite` admits more nodes")]
    AlreadyLocked,
    #[error(
        "this node has not yet received a member list with the admin key that it trusts; connect it to a member"
    )]
    NoList,
    /// Has the admin node's nickname, or its peer name if the list has no nickname for it.
    #[error("only the admin node can change the mesh; run this command on {0}")]
    NotAdminNode(String),
    #[error(
        "this node lacks the admin key; run `weave admin take-over` with its backup, or `weave admin new-key`"
    )]
    NoAdminKey,
    #[error("the agent has just started, and still compares its member list with a peer; try again in 5 s")]
    Comparing,
    #[error("another change is being saved; try again")]
    Busy,
    #[error("the policies are too large, or one of their files has an invalid path")]
    InvalidPolicies,
    #[error(
        "the admin node is no longer a member; run `weave admin take-over FILE` or `weave admin new-key` on a member"
    )]
    AdminNodeGone,
    #[error("only a member can change the mesh: {0}")]
    AuthorNotMember(Denial),
    #[error(
        "this is not the admin key of the mesh, which is {0}: try another backup; if that key is lost, run \
         `weave admin new-key`; if this machine replaces a lost admin node, run `weave admin restore FILE`"
    )]
    WrongKey(PeerKey),
    #[error("the new admin key is the present one; run `weave admin take-over` to use it on this node")]
    SameKey,
    #[error("the admin node cannot be revoked; first run `weave admin take-over` on another node")]
    RevokesAdminNode,
    #[error("an invitation needs at least one use and a lifetime of at least one second")]
    EmptyInvitation,
    #[error(
        "{MAX_INVITATIONS} invitations are open, which is the limit; end some with `weave invite --cancel ID`"
    )]
    TooManyInvitations,
    #[error("another invitation has the ID {0}; repeat the command")]
    DuplicateInvitation(InvitationId),
    #[error("there is no invitation {0}; `weave invite --list` shows the invitations")]
    UnknownInvitation(InvitationId),
    #[error("the invitation {0} has already been used; `weave revoke --invitation {0}` revokes its nodes")]
    InvitationUsed(InvitationId),
    #[error("a mesh can have at most {MAX_SETTINGS} settings, with {MAX_SETTINGS_BYTES} bytes in all")]
    SettingsTooLarge,
    #[error("the member list would name more than {MAX_LISTED_PEERS} members and revoked peers")]
    ListTooLarge,
    #[error(transparent)]
    Denied(#[from] Denial),
}
