//! An agent that gives a fixed answer to each request, and records the requests.

use std::io::{IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use weave_proto::local::cni::{Answer, Request};

/// A request, with the descriptors that the shim passed.
pub(crate) struct ReceivedRequest {
    pub(crate) request: Request,
    pub(crate) descriptors: Vec<OwnedFd>,
}

/// The agent. Its thread runs until the test's process ends.
pub(crate) struct FakeAgent(Receiver<ReceivedRequest>);

impl FakeAgent {
    /// Answers every request with `answer`.
    pub(crate) fn answering(run_dir: &Path, answer: Answer) -> Self {
        let mut line = serde_json::to_vec(&answer).unwrap();
        line.push(b'\n');
        Self::sending(run_dir, line)
    }

    /// Answers every request with these bytes.
    pub(crate) fn sending(run_dir: &Path, bytes: Vec<u8>) -> Self {
        let listener = UnixListener::bind(run_dir.join("cni.sock")).unwrap();
        let (sender, requests) = channel();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let request = receive(&stream);
                let _disconnected = stream.write_all(&bytes);
                if sender.send(request).is_err() {
                    return;
                }
            }
        });
        Self(requests)
    }

    /// Listens, and accepts no connection.
    pub(crate) fn hung(run_dir: &Path) -> HungAgent {
        HungAgent { listener: UnixListener::bind(run_dir.join("cni.sock")).unwrap(), connections: Vec::new() }
    }

    /// Listens with a full queue of connections.
    pub(crate) fn hung_with_a_full_queue(run_dir: &Path) -> HungAgent {
        use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
        let mut hung = Self::hung(run_dir);
        let address = SocketAddrUnix::new(run_dir.join("cni.sock")).unwrap();
        rustix::net::listen(&hung.listener, 0).unwrap();
        loop {
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None).unwrap();
            match connect(&socket, &address) {
                Ok(()) => hung.connections.push(socket),
                Err(rustix::io::Errno::AGAIN) => return hung,
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Waits for the next request.
    pub(crate) fn next(&self) -> ReceivedRequest {
        self.0.recv_timeout(weave_lab::wait::deadline()).unwrap()
    }
}

/// A listening socket whose connections are never accepted.
pub(crate) struct HungAgent {
    listener: UnixListener,
    connections: Vec<OwnedFd>,
}

fn receive(stream: &UnixStream) -> ReceivedRequest {
    let mut line = Vec::new();
    let mut descriptors = Vec::new();
    while !line.ends_with(b"\n") {
        let mut buffer = [0; 65536];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut parts = [IoSliceMut::new(&mut buffer)];
        let length =
            recvmsg(stream.as_fd(), &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC).unwrap().bytes;
        assert_ne!(length, 0, "the shim disconnected within its request");
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(passed) = message {
                descriptors.extend(passed);
            }
        }
        line.extend_from_slice(&buffer[..length]);
    }
    ReceivedRequest { request: serde_json::from_slice(&line).unwrap(), descriptors }
}
