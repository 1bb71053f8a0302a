//! Wraps the system calls that no other crate wraps. Each submodule has those of one part of the kernel.
//!
//! All functions are safe to call with any argument. Pointers that the kernel receives are valid during the
//! call. Of a buffer that the kernel has filled, only the reported length is read.

#![expect(unsafe_code, reason = "ioctls, control messages and one socket filter have no safe wrapper")]

mod bpf;
mod call;
mod device;
mod memory;
mod packet;
mod reuseport;
mod scheduler;
mod tun;
pub mod udp;

pub use self::bpf::{BpfProgramType, load_bpf_program};
pub use self::call::{SocketOption, get_option, set_option};
pub use self::device::{
    TcxHook, device_index, device_mtu, has_checksum_offload, is_device_up, set_checksum_offload, tcx_programs,
};
pub use self::memory::{prefer_huge_pages, release_free_memory, share_heap_between_threads};
pub use self::packet::{
    accept_packets_from, accept_packets_with, packet_socket, packet_socket_for_mac, register_for_reading,
    send_frame_as, sending_packet_socket,
};
pub use self::reuseport::{steer_by_byte, steer_by_byte_after_quic};
pub use self::scheduler::set_sched_slice;
pub(crate) use self::tun::{tun_attach, tun_set_offload, tun_set_persistent, tun_set_steering};

#[cfg(test)]
mod tests;
