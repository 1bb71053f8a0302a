//! The warnings about settings: options without an effect, values that a node has lost, and the consequences of
//! a change for the whole mesh.

mod ignored;
mod lost;
mod mesh_change;

pub use self::lost::{ExpectedValue, ExpectedValues};
pub use self::mesh_change::MeshChange;
