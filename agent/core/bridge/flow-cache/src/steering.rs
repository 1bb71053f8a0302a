//! Keeps requests in encrypted tunnels from waiting behind streams.
//!
//! Queue 0 of `weave-tun` is the *express* queue, and the others are *bulk* queues. Each has its own thread
//! and socket on both nodes, and on a relay. `bpf/steering.c` chooses the queue:
//!
//! - A flow begins in the express queue, like a new flow of fq_codel (RFC 8290).
//! - With its first large packet, it moves to the bulk queue of its hash. It also moves if the express queue
//!   is overloaded.
//! - It moves back only after 100 ms without packets. So only the packets just before the move can be
//!   overtaken.
//! - TCP segments that only acknowledge always take the bulk queue.

use std::io;
use std::os::fd::AsFd as _;

use aya::maps::{Array, MapError};
use aya::programs::{ProgramError, SocketFilter};
use aya::{EbpfError, EbpfLoader, include_bytes_aligned};
use weave_kernel::tun::Steering;

use crate::error::LoadError;

/// Why the device has not got the program.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SteeringError {
    #[error("the map is missing")]
    MissingMap,
    #[error("the program is missing")]
    MissingProgram,
    #[error(transparent)]
    Object(#[from] EbpfError),
    #[error(transparent)]
    Map(#[from] MapError),
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Attach(io::Error),
}

/// Loads the program, and gives it to the device. It stays there until the next agent opens the device.
pub(crate) fn attach(loader: &mut EbpfLoader<'_>, steering: &Steering) -> Result<(), SteeringError> {
    let mut object = loader.load(include_bytes_aligned!("../bpf/steering.o"))?;
    let mut express: Array<_, [u32; 3]> =
        object.map_mut("weave_express").ok_or(SteeringError::MissingMap)?.try_into()?;
    // The first field is the number of bulk queues. The program uses the other two fields to count packets.
    express.set(0, [u32::from(steering.queues) - 1, 0, 0], 0)?;
    let program: &mut SocketFilter =
        object.program_mut("weave_steer").ok_or(SteeringError::MissingProgram)?.try_into()?;
    program.load().map_err(LoadError::from)?;
    steering.attach(program.fd()?.as_fd()).map_err(SteeringError::Attach)
}

#[cfg(test)]
mod tests {
    use weave_kernel::tun::Tun;
    use weave_lab::TempNetns;

    use super::*;

    #[test]
    #[ignore = "needs root: make test"]
    fn program_is_kept_for_the_replacement_of_a_deleted_device() {
        let node = TempNetns::new();
        let open = || node.inside(|| Tun::open("tun0", 3).unwrap());
        let deleted = open();
        let steering = deleted.steering().unwrap().unwrap();
        node.run("ip link delete tun0");

        attach(EbpfLoader::new().btf(None), &steering).unwrap();

        steering.move_to(&open()).unwrap();
    }
}
