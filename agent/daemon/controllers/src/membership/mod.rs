//! Decides who belongs to the mesh: its secret, the commands that add a node, and the member list of a locked mesh.

pub mod invitation;
pub mod locked;
pub mod secret_copy;
pub mod secret_history;
pub mod trust;
