//! A network lab for end-to-end tests: real agents and kernels in network namespaces, checked with independent tools.
//!
//! The lab does not use the agent as a library. A node is a network namespace with an uplink to a shared underlay. Its
//! agent is the binary `weave`, started as an operator starts it. A pod is a namespace that the binary `weave-net` has
//! attached, as a container runtime does. Results come from `ip`, `nft`, `ping`, `tcpdump` and plain sockets.
//! A test that needs only one module of the agent belongs to that module.
//!
//! ```text
//!   underlay namespace            node namespace                  pod namespace
//!   +------------------+          +--------------------+          +-----------+
//!   | br0  172.30.0.254|--veth----| eth0  172.30.0.N   |          |           |
//!   |  (the "internet" |          | weave  weave-vx    |--veth----| eth0 /32  |
//!   |   203.0.113.1)   |          | agent `weave`      |          |           |
//!   +------------------+          +--------------------+          +-----------+
//! ```
//!
//! **Threads.** A thread of the test moves into a namespace and opens ordinary sockets there ([`ns::Netns::enter`]).
//! So a probe needs no process, and no link is created in the machine's own namespace.
//!
//! **Cleanup.** A [`Lab`] owns its processes, namespaces and files, and removes them, also if the test fails.
//! [`run_in_lab`] then checks that nothing is left. All names contain the process id of the test. The next run uses it to
//! remove what a killed run has left.
//!
//! **Waiting.** Tests do not sleep. [`eventually`] polls a condition until it holds or the one deadline of all tests has passed.
//!
//! **Errors.** A function fails if a command fails, if a tool or a privilege is missing, or if a condition does not hold in
//! time. The error contains the command's output or the last observed state.
//!
//! The tests need root, so `cargo test` ignores them. `tests/README.md` says how to run them.

pub mod agent;
pub mod api_server;
pub mod browser;
pub mod capture;
pub mod cgroup;
pub mod chaos;
pub mod clock;
pub mod cni;
pub mod containerd;
pub mod disk;
pub mod dns;
pub mod docker;
pub mod exits;
pub mod family;
pub mod faulty_card;
pub mod fingerprint;
pub mod host;
pub mod lab;
pub mod leak;
pub mod locked;
pub mod map;
pub mod measure;
pub mod netfilter;
pub mod packet;
pub mod pair;
pub mod path_status;
pub mod pod;
pub mod podman;
pub mod probe;
pub mod program;
pub mod prometheus;
pub mod proxy;
pub mod raw_link;
pub mod recording;
pub mod reference;
pub mod reorder;
pub mod rng;
pub mod rules;
pub mod settings;
pub mod site;
pub mod system;
pub mod tutorial;
pub mod userland;
pub mod vm;

pub use agent::AgentOptions;
pub use docker::Docker;
pub use family::Family;
pub use host::{Host, HostOptions};
pub use lab::{Lab, run_in_lab};
pub use pair::{Pair, PathKind};
pub use pod::Pod;
pub use podman::Podman;
pub use weave_lab::wait::eventually;
pub use weave_lab::{command, ns, require_root, wait};
