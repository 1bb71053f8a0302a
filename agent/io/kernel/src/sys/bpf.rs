//! Loads BPF programs that use no map. The crate `aya`, which loads all others, lacks the type for routes.

use std::ffi::CStr;
use std::io;
use std::os::fd::{FromRawFd as _, OwnedFd};

use super::call::os_result;

/// Where a program can run. The numbers are those of `enum bpf_prog_type`.
#[derive(Debug, Clone, Copy)]
pub enum BpfProgramType {
    /// As a filter of traffic control.
    Classifier = 3,
    /// For the packets that leave by a route.
    RouteOutput = 11,
}

/// The start of the member of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
#[derive(Default)]
struct LoadRequest {
    program_type: u32,
    instruction_count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
}

/// Loads the instructions in `code`. The kernel refuses a `name` of more than 15 bytes.
pub fn load_bpf_program(
    kind: BpfProgramType,
    name: &str,
    code: &[u8],
    license: &CStr,
) -> io::Result<OwnedFd> {
    const BPF_PROG_LOAD: libc::c_long = 5;
    const INSTRUCTION_LEN: usize = 8;
    let mut request = LoadRequest {
        program_type: kind as u32,
        instruction_count: u32::try_from(code.len() / INSTRUCTION_LEN).map_err(io::Error::other)?,
        instructions: code.as_ptr() as u64,
        license: license.as_ptr() as u64,
        ..LoadRequest::default()
    };
    for (to, from) in request.name.iter_mut().zip(name.bytes()) {
        *to = from;
    }
    // SAFETY: the kernel only reads `request`, and what it points to within `code` and `license`.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw const request, size_of_val(&request)) };
    let descriptor = result as libc::c_int;
    os_result(descriptor)?;
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}
