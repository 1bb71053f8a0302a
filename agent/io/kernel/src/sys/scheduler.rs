//! Asks the kernel's scheduler for a low latency.

use std::io;
use std::mem::{size_of, zeroed};
use std::time::Duration;

use super::call::os_result;

/// Requests a short time slice for this thread (Linux 6.12). The scheduler then runs it earlier after a
/// wake-up. The thread's share of processor time stays the same, so no privilege is needed.
pub fn set_sched_slice(slice: Duration) -> io::Result<()> {
    // SAFETY: all-zero is a valid value of this plain C structure.
    let mut wanted: libc::sched_attr = unsafe { zeroed() };
    wanted.size = size_of::<libc::sched_attr>() as u32;
    wanted.sched_policy = libc::SCHED_OTHER as u32;
    wanted.sched_nice = rustix::process::getpriority_process(None)?;
    wanted.sched_runtime = u64::try_from(slice.as_nanos()).unwrap_or(u64::MAX);
    // SAFETY: the kernel reads `wanted.size` bytes of `wanted`. The first 0 is the calling thread.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const wanted, 0) };
    os_result(result as libc::c_int)
}
