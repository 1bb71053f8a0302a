//! Reads and checks a request of the *shim*, weave's CNI plugin: one line of JSON, and the descriptors that
//! come with it.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::time::timeout;
use weave_proto::local::cni::{CniError, ErrorCode, MAX_LINE, PROTOCOL, Request};

use crate::pod::PodNetns;

/// How long the shim may take to send a request. It does so in one piece.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Descriptors of a request: the network namespace and the netlink socket.
const DESCRIPTORS: usize = 2;

/// Bytes per read. Only the list of a GC on a full node needs several.
const READ_SIZE: usize = 16 * 1024;

/// The pod's network namespace, as the shim has passed it. Only some verbs need one.
pub(super) enum PassedNetns {
    /// At least one of the two descriptors is missing.
    Missing,
    Invalid(CniError),
    Valid(Arc<PodNetns>),
}

impl PassedNetns {
    fn new(descriptors: Vec<OwnedFd>) -> Self {
        let Ok([namespace, netlink]) = <[OwnedFd; DESCRIPTORS]>::try_from(descriptors) else {
            return Self::Missing;
        };
        match check_netns(namespace, netlink) {
            Ok(pod) => Self::Valid(Arc::new(pod)),
            Err(error) => Self::Invalid(error),
        }
    }

    /// Returns the namespace for a verb that fails without it.
    pub(super) fn required_for(&self, verb: &str) -> Result<Arc<PodNetns>, CniError> {
        match self {
            Self::Missing => Err(invalid(&format!("{verb} without the pod's descriptors"))),
            Self::Invalid(error) => Err(error.clone()),
            Self::Valid(pod) => Ok(Arc::clone(pod)),
        }
    }

    /// Returns the namespace for a verb that also works without it.
    pub(super) fn if_valid(&self) -> Option<Arc<PodNetns>> {
        match self {
            Self::Missing | Self::Invalid(_) => None,
            Self::Valid(pod) => Some(Arc::clone(pod)),
        }
    }
}

/// Checks that the descriptors are a namespace other than the node's network namespace, and a netlink socket.
/// The kernel refuses another type of namespace when the veth pair is created.
fn check_netns(namespace: OwnedFd, netlink: OwnedFd) -> Result<PodNetns, CniError> {
    let passed = rustix::fs::fstat(&namespace)
        .map_err(|error| invalid_netns(format!("cannot read the passed namespace: {error}")))?;
    let own = rustix::fs::stat("/proc/thread-self/ns/net")
        .map_err(|error| invalid_netns(format!("cannot read the node's own namespace: {error}")))?;
    // All namespaces are on one file system, and each has its own inode.
    if passed.st_dev != own.st_dev {
        return Err(invalid_netns("the passed descriptor is not a network namespace".to_owned()));
    }
    if passed.st_ino == own.st_ino {
        return Err(invalid_netns("the passed network namespace is the node's own".to_owned()));
    }
    PodNetns::new(namespace, netlink).map_err(|error| invalid_netns(error.to_string()))
}

/// Reads the one request of a connection.
pub(super) async fn read_request(stream: &UnixStream) -> Result<(Request, PassedNetns), CniError> {
    let received = timeout(REQUEST_TIMEOUT, receive(stream)).await;
    let (line, descriptors) = received.map_err(|_| invalid("timed out while reading the request"))??;
    Ok((parse(&line)?, PassedNetns::new(descriptors)))
}

fn parse(line: &[u8]) -> Result<Request, CniError> {
    // The version is parsed first, because a request of a newer shim may have unknown values.
    #[derive(serde::Deserialize)]
    struct Version {
        protocol: u32,
    }
    let decode_error = |error: serde_json::Error| invalid(&format!("invalid request: {error}"));
    let Version { protocol } = serde_json::from_slice(line).map_err(decode_error)?;
    if protocol != PROTOCOL {
        let msg =
            format!("the CNI shim uses version {protocol} of the agent's protocol, and the agent {PROTOCOL}");
        let remedy = "install the shim that belongs to the running agent: `weave setup-cni`";
        return Err(CniError::new(ErrorCode::TryAgain, msg).with_details(remedy));
    }
    serde_json::from_slice(line).map_err(decode_error)
}

/// Reads one line, and the descriptors that were passed with it.
async fn receive(stream: &UnixStream) -> Result<(Vec<u8>, Vec<OwnedFd>), CniError> {
    let mut line = Vec::new();
    let mut descriptors = Vec::new();
    loop {
        let read = || receive_part(stream, &mut line, &mut descriptors);
        let result = stream.async_io(Interest::READABLE, read).await;
        match result {
            Ok(0) => return Err(invalid("the request ends without a newline")),
            Ok(_) if line.len() > MAX_LINE => return Err(invalid("the request is too long")),
            Ok(_) if descriptors.len() > DESCRIPTORS => {
                return Err(invalid("too many descriptors were passed"));
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(invalid(&format!("cannot read the request: {error}"))),
        }
        if let Some(end) = line.iter().position(|&byte| byte == b'\n') {
            if end + 1 != line.len() {
                return Err(invalid("data after the request"));
            }
            return Ok((line, descriptors));
        }
    }
}

/// Reads once, and appends to `line` and `descriptors`. Returns the number of bytes, 0 at the stream's end.
fn receive_part(
    stream: &UnixStream,
    line: &mut Vec<u8>,
    descriptors: &mut Vec<OwnedFd>,
) -> io::Result<usize> {
    let mut buffer = [0; READ_SIZE];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received =
        recvmsg(stream.as_fd(), &mut [IoSliceMut::new(&mut buffer)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(passed) = message {
            descriptors.extend(passed);
        }
    }
    line.extend_from_slice(&buffer[..received.bytes]);
    Ok(received.bytes)
}

fn invalid(msg: &str) -> CniError {
    CniError::new(ErrorCode::Decode, msg)
}

fn invalid_netns(msg: String) -> CniError {
    CniError::new(ErrorCode::InvalidNetns, msg)
}
