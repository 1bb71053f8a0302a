//! The ways to ask an agent: the operator's socket, Docker's socket, HTTP, and queries from any node of the mesh.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

pub mod control;
pub mod docker;
pub mod http;
pub mod queries;
