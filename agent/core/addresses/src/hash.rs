//! Computes the ID of a universe, and the digest by which peers compare their states.
//!
//! The ID of a [universe](crate) is the first 8 bytes of the SHA-256 of its range and first split. Finding
//! another universe with a given ID takes about 2^64 attempts. States are compared by a faster hash, FNV-1a
//! with 64 bits, although an attacker can find collisions. If two different states have the same hash, the
//! peers notice the difference after the next change.

use aws_lc_rs::digest::{SHA256, digest as hash_of};
use weave_proto::Cidr;
use weave_proto::peer::UniverseId;
use weave_proto::peer::ipam::{Founding, IpamPhase, IpamState};

use crate::encoder::Encoder;

// The encoding of each phase begins with its own tag, so that the states of two phases differ.
const TAG_ELECTING: u64 = 1;
const TAG_FOUNDED: u64 = 2;
const TAG_CHECKPOINTED: u64 = 3;

/// Returns the ID of the universe that `founding` made of `range`: the first 8 bytes of SHA-256.
pub fn universe_id(range: Cidr, founding: &Founding) -> UniverseId {
    let mut encoder = Encoder::default();
    encoder.put_cidr(range);
    encoder.put_founding(founding);
    let hash = hash_of(&SHA256, &encoder.into_bytes());
    let mut id = [0; size_of::<u64>()];
    id.copy_from_slice(&hash.as_ref()[..size_of::<u64>()]);
    UniverseId(u64::from_be_bytes(id))
}

/// Returns a hash of the state, to compare it with that of another peer.
pub fn digest(state: &IpamState) -> u64 {
    let mut encoder = Encoder::default();
    encoder.put_cidr(state.range);
    match &state.phase {
        IpamPhase::Electing(candidacies) => {
            encoder.put_number(TAG_ELECTING);
            for (peer, candidacy) in candidacies {
                encoder.put_peer(*peer);
                encoder.put_candidacy(candidacy);
            }
        }
        IpamPhase::Founded(founded) => {
            encoder.put_number(TAG_FOUNDED);
            encoder.put_universe(founded);
        }
        IpamPhase::Checkpointed(state) => {
            encoder.put_number(TAG_CHECKPOINTED);
            encoder.put_universe(&state.universe);
            encoder.put_base(&state.base);
            for (peer, opinion) in &state.opinions {
                encoder.put_peer(*peer);
                // The signature covers the whole opinion, so a part of it tells opinions apart.
                encoder.put_bytes(&opinion.signature.r);
            }
        }
    }
    weave_proto::hash::fnv1a(encoder.into_bytes())
}

#[cfg(test)]
mod tests;
