use std::os::fd::AsFd as _;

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
    // Older kernels accept the request and ignore it.
    std::thread::spawn(|| set_sched_slice(Duration::from_micros(100)).unwrap()).join().unwrap();
}
