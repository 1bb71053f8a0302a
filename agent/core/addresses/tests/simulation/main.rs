//! Simulates many peers with one virtual clock. Messages are lost, repeated and reordered, the mesh is partitioned and
//! joined, machines lose their power between any two outputs, and disks are erased. No address ever has two holders. When
//! the faults end, all peers agree, and all get addresses.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "a panic fails the test")]

mod invariants;
mod transition;
mod world;

mod exhaustive;
mod first_split;
mod growth;
mod member;
mod removal;
