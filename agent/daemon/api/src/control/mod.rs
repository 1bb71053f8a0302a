//! Accepts the operator's requests on a unix socket.
//!
//! ```text
//!   weave connect … --JSON line--> ControlSocket::serve --> impl Control (requests to the event loop)
//!                  <--JSON line--                      <-- Result<_, Failure>
//! ```
//!
//! Only requests on this socket can change the agent. The HTTP server can only read the status.
//! Only root can open the socket (mode 0600), and the server also checks the client's user id.
//!
//! The server is one future without tasks. If it is dropped, all connections end. The event loop still
//! completes the requests that it has received.

pub mod adapter;
mod backend;
mod connection;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::unwrap_in_result, reason = "only tests use this module")]
pub mod fake;
mod liveness;
mod requests;
mod server;
#[cfg(test)]
mod tests;

pub use backend::{AddressChange, Control, Exposure, Removal};
pub use server::ControlSocket;
