//! What differs between the directories: their messages, their outputs, and their names in errors.

use std::fmt;
use std::time::Duration;

use weave_proto::PeerName;
use weave_proto::peer::containers::ContainerListing;
use weave_proto::peer::directory::{Content, Entries, ListedPeer};
use weave_proto::peer::exits::ExitListing;
use weave_proto::peer::labels::NodeLabels;
use weave_proto::peer::settings::ListedSettings;
use weave_proto::peer::{DirectoryMessage, Features, Message};

use crate::Output;

/// How the control plane replicates the listings with this content.
pub(super) trait Replicated: Content {
    const KIND: DirectoryKind;

    fn message(message: DirectoryMessage<Self>) -> Message;

    /// Whether a change of this peer's own listing has an output, too. If not, the listing is signed only when it is sent.
    const REPORTS_OWN: bool = true;
    /// What a neighbour needs to get listings that it has not requested. It would close the link over a long unknown message.
    const FEATURES: Features = Features(0);
    /// The minimum interval between two listings that a peer sends. All changes in this time share the next one.
    const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

    /// Returns the output that reports a new or a dropped listing. `None` if only the control plane reads the
    /// directory.
    fn output(peer: PeerName, listed: Option<ListedPeer<Self>>) -> Option<Output>;
}

impl Replicated for Entries {
    const KIND: DirectoryKind = DirectoryKind::Names;

    fn message(message: DirectoryMessage) -> Message {
        Message::Directory(message)
    }

    fn output(peer: PeerName, listed: Option<ListedPeer>) -> Option<Output> {
        Some(Output::Listed(peer, listed))
    }
}

impl Replicated for NodeLabels {
    const KIND: DirectoryKind = DirectoryKind::Labels;
    const REPORTS_OWN: bool = false;

    fn message(message: DirectoryMessage<Self>) -> Message {
        Message::Labels(message)
    }

    fn output(_: PeerName, _: Option<ListedPeer<Self>>) -> Option<Output> {
        Some(Output::LabelsChanged)
    }
}

impl Replicated for ContainerListing {
    const KIND: DirectoryKind = DirectoryKind::Containers;
    const FEATURES: Features = Features::RECORDS;
    const REPORTS_OWN: bool = false;
    /// A new container's names follow its labels within milliseconds, and only the changes are sent.
    const PUBLISH_INTERVAL: Duration = Duration::from_millis(25);

    fn message(message: DirectoryMessage<Self>) -> Message {
        Message::Containers(message)
    }

    fn output(_: PeerName, _: Option<ListedPeer<Self>>) -> Option<Output> {
        Some(Output::LabelsChanged)
    }
}

impl Replicated for ListedSettings {
    const KIND: DirectoryKind = DirectoryKind::Settings;

    fn message(message: DirectoryMessage<Self>) -> Message {
        Message::Settings(message)
    }

    fn output(_: PeerName, _: Option<ListedPeer<Self>>) -> Option<Output> {
        None
    }
}

impl Replicated for ExitListing {
    const KIND: DirectoryKind = DirectoryKind::Exits;

    fn message(message: DirectoryMessage<Self>) -> Message {
        Message::Exits(message)
    }

    fn output(peer: PeerName, listed: Option<ListedPeer<Self>>) -> Option<Output> {
        Some(Output::ExitListed(peer, listed))
    }
}

/// One of the directories.
#[derive(Debug, Clone, Copy)]
pub(super) enum DirectoryKind {
    Names,
    Containers,
    Labels,
    Settings,
    Exits,
}

impl fmt::Display for DirectoryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Names => "names and groups",
            Self::Containers => "containers",
            Self::Labels => "labels",
            Self::Settings => "settings",
            Self::Exits => "uplinks",
        })
    }
}

/// Why a listing is rejected.
#[derive(Debug, Clone, Copy)]
pub(super) enum ListingError {
    WrongSignature(DirectoryKind),
    RivalKey(DirectoryKind),
    TooMany(DirectoryKind),
}

impl fmt::Display for ListingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WrongSignature(kind) => write!(f, "a listing of {kind} has a wrong signature"),
            Self::RivalKey(kind) => {
                write!(f, "a listing of {kind} is signed with another key than its peer's")
            }
            Self::TooMany(DirectoryKind::Names) => {
                f.write_str("the mesh has too many names and multicast groups")
            }
            Self::TooMany(DirectoryKind::Containers) => {
                f.write_str("the mesh has too many containers and labels")
            }
            Self::TooMany(DirectoryKind::Labels) => f.write_str("the mesh has too many labels of containers"),
            Self::TooMany(kind @ (DirectoryKind::Settings | DirectoryKind::Exits)) => {
                write!(f, "the mesh has too many listings of {kind}")
            }
        }
    }
}
