//! Tests of the policies together with the rest of a node, in real network namespaces.

mod all_features;
mod held_packets;
