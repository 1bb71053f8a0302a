//! The ways to ask an agent: the operator's socket, Docker's socket, HTTP, and queries from any node of the mesh.

pub(crate) mod control;
pub(crate) mod docker;
pub(crate) mod http;
pub(crate) mod queries;
