use std::io;
use std::mem::zeroed;
use std::os::fd::AsFd as _;
use std::time::Duration;

use super::call::os_result;
use super::*;

#[test]
fn empty_or_too_long_device_name_is_refused() {
    let file = std::fs::File::open("/dev/null").unwrap();
    for name in ["", "a-name-of-sixteen"] {
        assert_eq!(tun_attach(file.as_fd(), name, 0).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}

#[test]
fn any_thread_can_request_a_short_time_slice() {
    let before = sched_slice();
    let short = Duration::from_micros(100);
    let thread = std::thread::spawn(move || {
        set_sched_slice(short).unwrap();
        sched_slice()
    });
    // Kernels before 6.12 report no slice. They accept the request and ignore it.
    let expected = if before.is_zero() { before } else { short };
    assert_eq!(thread.join().unwrap(), expected);
    assert_eq!(sched_slice(), before, "other threads keep their slice");
}

/// Returns the time slice of this thread.
fn sched_slice() -> Duration {
    // SAFETY: all-zero is a valid value of this plain C structure.
    let mut found: libc::sched_attr = unsafe { zeroed() };
    // SAFETY: the kernel writes at most the given size to `found`. The first 0 is the calling thread.
    let result = unsafe {
        libc::syscall(libc::SYS_sched_getattr, 0, &raw mut found, size_of::<libc::sched_attr>(), 0)
    };
    os_result(result as libc::c_int).unwrap();
    Duration::from_nanos(found.sched_runtime)
}
