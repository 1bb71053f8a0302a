//! The warnings about settings: options without an effect, and the consequences of a change for the whole mesh.

mod ignored;
mod mesh_change;

pub use self::mesh_change::MeshChange;
