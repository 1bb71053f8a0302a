//! Passes each message of a neighbour to the module that handles it.

use std::time::Instant;

use weave_proto::peer::Message;

use super::Topology;
use crate::links::Link;
use crate::{LinkId, Output, RejectedGossip, UnexpectedMessage};

impl Topology {
    /// Handles a message on a link. The first one confirms the link.
    pub(super) fn on_message(
        &mut self,
        link: LinkId,
        message: Message,
        now: Instant,
    ) -> Result<(), RejectedGossip> {
        let from = self.links.by_id(link).map(Link::peer).ok_or(RejectedGossip::NoSuchLink)?;
        self.confirm_link(link, from, now);

        let unexpected = |message| Err(RejectedGossip::Unexpected { from, message });
        match message {
            Message::Topology(received) => return self.on_advertisements(link, from, received, now),
            Message::Digest(digest) => self.on_digest(link, &digest, now),
            Message::Summary(summary) => self.on_summary(link, summary, now),
            Message::News(stamps) => self.on_news(link, &stamps, now),
            Message::AdvertisementRequest(names) => {
                for name in names {
                    self.gossip.queue_advertisement(link, name);
                }
            }
            Message::Directed(unicast) => {
                self.return_links.on_received(link, &unicast);
                if let Some(received) = self.receive_unicast(unicast, Message::Directed) {
                    self.outputs.push_back(Output::Space(received));
                }
            }
            Message::Routed(unicast) => {
                if let Some(received) = self.receive_unicast(unicast, Message::Routed) {
                    self.on_routed(link, received.src, &received.body, now);
                }
            }
            Message::Query(unicast) => {
                if let Some(received) = self.receive_unicast(unicast, Message::Query) {
                    self.outputs.push_back(Output::Query(received));
                }
            }
            Message::PodAddresses(announcement) => return self.on_announcement(from, announcement, now),
            Message::Terms(terms) => self.outputs.push_back(Output::Terms { from, terms }),
            Message::VxlanSource(source) => {
                self.links.set_vxlan_source(link, source.addr);
                self.report_vxlan_source(from);
            }
            // An offer counts only inside a handshake. On a link it is no error, because agents of 0.6.0 send it
            // to a neighbour without encrypted tunnels.
            Message::Offer(_) => {}
            Message::Handshake(message) => self.outputs.push_back(Output::LinkHandshake { link, message }),
            // The connection's own code handles these two.
            Message::Hello(_) => return unexpected(UnexpectedMessage::Hello),
            Message::Refusal(_) => return unexpected(UnexpectedMessage::Refusal),
            // The caller passes these to other modules.
            Message::Ipam(_) | Message::Donations(_) => {
                return unexpected(UnexpectedMessage::Ipam);
            }
            Message::Directory(_)
            | Message::Labels(_)
            | Message::Containers(_)
            | Message::Settings(_)
            | Message::Exits(_) => {
                return unexpected(UnexpectedMessage::Directory);
            }
            Message::Members(_) => return unexpected(UnexpectedMessage::Members),
            // These are valid only inside a `Message::Routed`.
            Message::Admission(_)
            | Message::Introduction(_)
            | Message::Reachability(_)
            | Message::RosterCheck(_) => {
                return unexpected(UnexpectedMessage::RoutedBody);
            }
        }
        Ok(())
    }
}
