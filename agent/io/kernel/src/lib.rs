//! Talks to the Linux kernel, by netlink and by system calls. It does not know what the kernel's state should be.
//!
//! Only [`sys`] has `unsafe` code.

pub mod conntrack;
mod error;
pub mod names;
pub mod netlink;
pub mod nftables;
pub mod queue;
pub mod sys;
pub mod tun;
pub mod uapi;

pub use error::{KernelError, errno};
pub use netlink::route::ChangeRequest;
pub use netlink::{Netlink, Reply, attribute, attributes, read_u32, split};
