//! Reads the status document: finds what is wrong in it, and shows it as text.

pub(crate) mod problems;
pub(crate) mod render;

/// Receives the newest status document. The event loop publishes it.
pub(crate) type StatusReceiver =
    tokio::sync::watch::Receiver<std::sync::Arc<weave_proto::local::status::Status>>;
