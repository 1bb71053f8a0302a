//! Checks and searches the list of links in an advertisement.

use weave_proto::PeerName;
use weave_proto::peer::topology::MAX_ADVERTISED_LINKS;
use weave_proto::peer::{AdvertisedLink, Advertisement};

use crate::AdvertisementDefect;

/// Returns what is wrong with the links of an advertisement. `None` if they are valid.
pub(crate) fn defect_of_links(advertisement: &Advertisement) -> Option<AdvertisementDefect> {
    if advertisement.links.len() > MAX_ADVERTISED_LINKS {
        Some(AdvertisementDefect::TooManyLinks)
    } else if !advertisement.links.is_sorted_by(|one, next| one.peer < next.peer) {
        Some(AdvertisementDefect::UnsortedLinks)
    } else if advertisement.links.iter().any(|link| link.peer == advertisement.name) {
        Some(AdvertisementDefect::LinkToItself)
    } else {
        None
    }
}

/// Returns the advertisement's link with `peer`. Its links must be sorted: see [`defect_of_links`].
pub(crate) fn link_to(advertisement: &Advertisement, peer: PeerName) -> Option<&AdvertisedLink> {
    let at = advertisement.links.binary_search_by_key(&peer, |link| link.peer).ok()?;
    advertisement.links.get(at)
}
