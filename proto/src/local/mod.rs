//! The JSON that the CNI shim and the command line tool exchange with the agent of the same node, one
//! document per line. Only root can open the unix sockets.

pub mod cni;
pub mod configuration;
pub mod control;
pub mod directory;
pub mod members;
pub mod migration;
pub mod status;
