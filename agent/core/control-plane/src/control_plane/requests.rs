//! Passes requests for addresses to the allocator, and refuses them while this peer has a clone.
//!
//! A *clone* is another running agent with this peer's identity. It owns the same ranges, so both could give
//! out the same address.

use std::time::Instant;

use weave_ipam::{Request, RequestError, RequestId};
use weave_proto::local::cni::AttachmentKey;

use super::ControlPlane;
use crate::Output;

/// The id of the control plane's own request for the node's address. Callers use ids from 1.
pub(super) const EXPOSE_REQUEST: RequestId = RequestId(0);

impl ControlPlane {
    /// Handles a request to the allocator. [`Output::Reply`] has the result.
    ///
    /// `id` must not be 0, which the control plane uses for a request of its own.
    pub fn handle_request(&mut self, id: RequestId, request: Request, now: Instant) {
        debug_assert_ne!(id, EXPOSE_REQUEST, "this id is reserved for the control plane");

        // `Leave` gives this peer's ranges to another peer.
        let gives_addresses =
            matches!(request, Request::Allocate { .. } | Request::Claim { .. } | Request::Leave);
        if gives_addresses {
            self.address_requests.insert(id);
        }

        let has_clone = self.topology.duplicate_identity(now).is_some();
        if gives_addresses && has_clone {
            // This includes the request that was just added.
            self.refuse_address_requests(now);
        } else {
            self.ipam.handle_request(id, request, now);
        }
        self.run_until_idle(now);
    }

    /// Cancels a request whose caller has gone.
    pub fn handle_cancel(&mut self, id: RequestId, now: Instant) {
        self.address_requests.remove(&id);
        self.ipam.handle_cancel(id, now);
        self.run_until_idle(now);
    }

    /// Requests the node's own address in the overlay. With a clone, only schedules the next try.
    pub(super) fn request_own_address(&mut self, now: Instant) {
        if self.topology.duplicate_identity(now).is_some() {
            self.own_addresses.on_refused(now);
            return;
        }
        self.own_addresses.on_requested();
        let request = Request::Allocate { key: AttachmentKey::expose(), port: None };
        self.ipam.handle_request(EXPOSE_REQUEST, request, now);
    }

    /// Refuses the callers' open requests that give addresses away, if this peer has a clone.
    pub(super) fn refuse_address_requests(&mut self, now: Instant) {
        let Some(other) = self.topology.duplicate_identity(now) else { return };
        for request in std::mem::take(&mut self.address_requests) {
            self.ipam.handle_cancel(request, now);
            let result = Err(RequestError::DuplicateIdentity(other.to_owned()));
            self.outputs.push_back(Output::Reply { request, result });
        }
    }
}
