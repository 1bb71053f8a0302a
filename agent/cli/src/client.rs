//! Sends requests to the agent of this node over its unix socket.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;
use std::error::Error;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use weave_cni::restart;
use weave_proto::local::configuration::{Configuration, Edit, Transition};
use weave_proto::local::control::{
    Answer, Done, Failure, FailureCode, MAX_ANSWER, MAX_REQUEST, PeerAnswer, PeerQuery, PodSelection,
    Request, SOCKET, ServiceAddress,
};
use weave_proto::local::directory::{DnsRequest, DnsStatus, GroupStatus};
use weave_proto::local::members::{MembersAnswer, MembersRequest};
use weave_proto::local::migration::MigrationStatus;
use weave_proto::local::status::{MembershipStatus, Status};
use weave_proto::peer::members::PolicyBundle;
use weave_settings::advice::start_command;
use weave_status::answers::policies::PolicyObjects;

use crate::last_failure;

/// Time limit for the agent's answer. A little longer than the agent's own limit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(35);

/// How long a busy peer is asked again. An agent accepts a few queries per second from one node, so the
/// queries of twenty parallel commands can take half a minute.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);

/// The most peers that one request sends a query to. Their names take 40 kB of [`MAX_REQUEST`].
const MAX_PEERS_PER_REQUEST: usize = 2000;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    #[error("cannot reach the agent at {}: {reason}", socket.display())]
    NotRunning { socket: PathBuf, reason: String },
    #[error("only root can use the agent's socket {}: try sudo, or read http://127.0.0.1:6784/status", .0.display())]
    NotPermitted(PathBuf),
    #[error("the agent at {} did not answer within {} s: is it stopped? See its log", socket.display(), limit.as_secs())]
    NoAnswer { socket: PathBuf, limit: Duration },
    #[error("the request is too long ({0} bytes, at most {MAX_REQUEST}): name fewer peers at a time")]
    TooLong(usize),
    #[error("the connection to the agent at {} failed: {error}", socket.display())]
    Broken { socket: PathBuf, error: io::Error },
    #[error("cannot read the answer of the agent at {} ({error}): do both have the same version?", socket.display())]
    Malformed { socket: PathBuf, error: Box<dyn Error + Send + Sync> },
    #[error("the agent has restarted before it answered")]
    Restarted,
    #[error("{0}. The change may have been made, as a whole: check that, or repeat the command")]
    Unconfirmed(Box<Self>),
    #[error(transparent)]
    Refused(Failure),
}

impl ClientError {
    /// Returns whether an agent that restarts can cause this error. A later request may then succeed.
    ///
    /// Refusals count, because an agent refuses requests while it stops or starts.
    pub(crate) const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::NotRunning { .. } | Self::NoAnswer { .. } | Self::Broken { .. } | Self::Refused(_)
        )
    }
}

/// Returns the saved error of the last agent, or else says how to start one.
fn why_not_running(socket: &Path) -> String {
    last_failure::read(socket).unwrap_or_else(|| {
        format!("is it running? Start it with `{}`, then wait for it with `weave prime`", start_command())
    })
}

/// A client of the control socket. Each request has its own connection.
#[derive(Debug, Clone)]
pub(crate) struct AgentClient {
    run_dir: PathBuf,
    socket: PathBuf,
}

impl AgentClient {
    /// Returns a client for the agent with its sockets in `run_dir`. The agent need not run.
    pub(crate) fn at(run_dir: &Path) -> Self {
        Self { run_dir: run_dir.to_owned(), socket: run_dir.join(SOCKET) }
    }

    pub(crate) fn status(&self) -> Result<Status, ClientError> {
        let answer = self.fetch(&Request::Status {})?;
        if let Answer::Status(status) = answer { Ok(*status) } else { Err(self.unexpected(&answer)) }
    }

    /// Requests the objects on which network policies depend, with at least the selected pods.
    pub(crate) fn policies(&self, pods: PodSelection) -> Result<PolicyObjects, ClientError> {
        let answer = self.fetch(&Request::Policies { pods: Some(pods) })?;
        let Answer::Policies(cluster) = answer else { return Err(self.unexpected(&answer)) };
        serde_json::from_value(cluster).map_err(|error| self.malformed(error))
    }

    /// Like [`Self::policies`]. `None` if the agent enforces no policies, or is too old to know the request.
    pub(crate) fn enforced_policies(&self, pods: PodSelection) -> Result<Option<PolicyObjects>, ClientError> {
        match self.policies(pods) {
            Ok(objects) => Ok(Some(objects)),
            // An agent whose engine is off answers with this code.
            Err(ClientError::Refused(failure)) if failure.code == FailureCode::NotReady => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn service(&self, namespace: &str, name: &str) -> Result<ServiceAddress, ClientError> {
        let answer =
            self.request(&Request::Service { namespace: namespace.to_owned(), name: name.to_owned() })?;
        if let Answer::Service(service) = answer { Ok(service) } else { Err(self.unexpected(&answer)) }
    }

    /// Reads or changes DNS names.
    pub(crate) fn dns(&self, request: DnsRequest) -> Result<DnsStatus, ClientError> {
        let answer = self.request(&Request::Dns { request })?;
        if let Answer::Dns(status) = answer { Ok(status) } else { Err(self.unexpected(&answer)) }
    }

    pub(crate) fn groups(&self) -> Result<Vec<GroupStatus>, ClientError> {
        let answer = self.fetch(&Request::Groups {})?;
        if let Answer::Groups(groups) = answer { Ok(groups) } else { Err(self.unexpected(&answer)) }
    }

    pub(crate) fn migration(&self) -> Result<MigrationStatus, ClientError> {
        let answer = self.request(&Request::Migration {})?;
        if let Answer::Migration(status) = answer { Ok(status) } else { Err(self.unexpected(&answer)) }
    }

    /// Sends a request about the member list or the admin key. If the answer to a change is lost, the error is
    /// [`ClientError::Unconfirmed`].
    pub(crate) fn members(&self, request: MembersRequest) -> Result<MembersAnswer, ClientError> {
        use MembersRequest::{Backup, Configuration, Preview, PreviousPolicies, ShowPolicies, Try};
        let is_change = !matches!(
            request,
            Backup {} | Configuration {} | Preview {} | PreviousPolicies {} | ShowPolicies {} | Try { .. }
        );
        let request = Request::Members { request };
        let answer = match if is_change { self.request(&request) } else { self.fetch(&request) } {
            Err(error @ (ClientError::Broken { .. } | ClientError::NoAnswer { .. })) if is_change => {
                return Err(ClientError::Unconfirmed(error.into()));
            }
            result => result?,
        };
        if let Answer::Members(answer) = answer { Ok(answer) } else { Err(self.unexpected(&answer)) }
    }

    /// Changes the member list or the admin key. Returns the new list.
    pub(crate) fn change_members(&self, request: MembersRequest) -> Result<MembershipStatus, ClientError> {
        let MembersAnswer::Changed(membership) = self.members(request)? else {
            return Err(self.malformed("it sent no member list"));
        };
        Ok(*membership)
    }

    pub(crate) fn configuration(&self) -> Result<Configuration, ClientError> {
        let MembersAnswer::Configuration(configuration) = self.members(MembersRequest::Configuration {})?
        else {
            return Err(self.malformed("it sent no configuration"));
        };
        Ok(configuration)
    }

    /// Lets the agent check an edit. Returns what it would do.
    pub(crate) fn try_edit(&self, edit: Edit) -> Result<Transition, ClientError> {
        let MembersAnswer::Tried(transition) = self.members(MembersRequest::Try { edit })? else {
            return Err(self.malformed("it sent no result of the change"));
        };
        Ok(transition)
    }

    /// Sends a [`MembersRequest::Configure`]. Unlike other changes, it can be repeated if the agent restarts.
    pub(crate) fn configure(&self, request: &MembersRequest) -> Result<(), ClientError> {
        let mut was_lost = false;
        let result = self.across_restart(|| {
            let result = self.change_members(request.clone());
            was_lost |= matches!(result, Err(ClientError::Unconfirmed(_)));
            result
        });
        match result {
            Ok(_) => Ok(()),
            Err(error @ ClientError::Unconfirmed(_)) => Err(error),
            // After a lost answer, no later failure proves that nothing was changed.
            Err(_) if was_lost => Err(ClientError::Unconfirmed(ClientError::Restarted.into())),
            Err(error) => Err(error),
        }
    }

    /// Requests the present or the previous files of `weave policy apply`. `None` if the agent has none.
    pub(crate) fn policy_bundle(&self, request: MembersRequest) -> Result<Option<PolicyBundle>, ClientError> {
        let MembersAnswer::Policies(bundle) = self.members(request)? else {
            return Err(self.malformed("it sent no policies"));
        };
        Ok(bundle)
    }

    /// Executes a request in the agent. Returns what it did.
    pub(crate) fn execute(&self, request: &Request) -> Result<Done, ClientError> {
        let answer = self.request(request)?;
        if let Answer::Done(done) = answer { Ok(done) } else { Err(self.unexpected(&answer)) }
    }

    /// Asks peers of the mesh. Calls `on_answer` for each, in the order in which they answer.
    ///
    /// A busy peer is asked again. So are those that have not answered when this node's agent restarts.
    pub(crate) fn ask(
        &self,
        query: PeerQuery,
        mut on_answer: impl FnMut(PeerAnswer),
    ) -> Result<(), ClientError> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        let mut answered = BTreeSet::new();
        let mut ask_the_rest = || {
            let rest = Vec::from_iter(query.peers.iter().copied().filter(|peer| !answered.contains(peer)));
            let mut has_busy_peers = false;
            for peers in rest.chunks(MAX_PEERS_PER_REQUEST) {
                let part = PeerQuery { peers: peers.to_vec(), query: query.query.clone(), ..query };
                self.ask_once(part, &mut |answer| {
                    // The agent reports this only after it has tried for the whole timeout of the query.
                    let is_busy = matches!(&answer.result, Err(failure) if failure.code == FailureCode::Busy);
                    if is_busy && Instant::now() < deadline {
                        has_busy_peers = true;
                    } else {
                        answered.insert(answer.peer);
                        on_answer(answer);
                    }
                })?;
            }
            Ok::<_, ClientError>(has_busy_peers)
        };
        while self.across_restart(&mut ask_the_rest)? {}
        Ok(())
    }

    fn ask_once(&self, query: PeerQuery, on_answer: &mut impl FnMut(PeerAnswer)) -> Result<(), ClientError> {
        let limit = query.time_limit() + REQUEST_TIMEOUT;
        let mut answers = BufReader::new(self.send(&Request::Query(query), limit)?);
        loop {
            let answer = self.read(&mut answers, limit)?;
            if let Answer::Peer(answer) = answer {
                on_answer(answer);
            } else {
                return if let Answer::Done(_) = answer { Ok(()) } else { Err(self.unexpected(&answer)) };
            }
        }
    }

    /// Returns the error with which the last agent has ended, if it has saved one.
    pub(crate) fn last_failure(&self) -> Option<String> {
        last_failure::read(&self.socket)
    }

    /// Returns whether an agent listens at the socket. Waits for one that is restarting.
    ///
    /// # Errors
    /// Returns an error if that stays unknown, for example because this user may not connect.
    pub(crate) fn is_running(&self) -> Result<bool, ClientError> {
        use io::ErrorKind::{ConnectionRefused, InvalidInput, NotADirectory, NotFound};
        match self.connect() {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.kind(), NotFound | ConnectionRefused) => Ok(false),
            // No agent can listen at a path that leads through a file, or is too long for a socket.
            Err(error) if matches!(error.kind(), NotADirectory | InvalidInput) => Ok(false),
            Err(error) => Err(self.connect_error(error)),
        }
    }

    fn connect(&self) -> io::Result<UnixStream> {
        self.across_restart(|| UnixStream::connect(&self.socket))
    }

    /// Repeats `attempt` for as long as it fails while the agent restarts.
    fn across_restart<T, E>(&self, attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        restart::retry(self.run_dir(), attempt)
    }

    pub(crate) fn run_dir(&self) -> &Path {
        &self.run_dir
    }

    fn unexpected(&self, answer: &Answer) -> ClientError {
        let kind = match answer {
            Answer::Status(_) => "a status",
            Answer::Policies(_) => "policies",
            Answer::Service(_) => "a Service",
            Answer::Dns(_) => "names",
            Answer::Groups(_) => "groups",
            Answer::Members(_) => "members",
            Answer::Migration(_) => "a migration",
            Answer::Peer(_) => "an answer of another peer",
            Answer::Done(_) => "a confirmation",
            Answer::Failed(_) => "a failure",
        };
        self.malformed(format!("it sent {kind}"))
    }

    pub(super) fn malformed(&self, error: impl Into<Box<dyn Error + Send + Sync>>) -> ClientError {
        ClientError::Malformed { socket: self.socket.clone(), error: error.into() }
    }

    /// Sends a request that changes nothing. It is repeated if the agent restarts before it has answered.
    fn fetch(&self, request: &Request) -> Result<Answer, ClientError> {
        self.across_restart(|| self.request(request))
    }

    fn request(&self, request: &Request) -> Result<Answer, ClientError> {
        self.read(&mut BufReader::new(self.send(request, REQUEST_TIMEOUT)?), REQUEST_TIMEOUT)
    }

    /// Sends a request. Returns the connection, on which the answer must begin within `limit`.
    fn send(&self, request: &Request, limit: Duration) -> Result<UnixStream, ClientError> {
        let mut line = serde_json::to_vec(request)
            .map_err(|error| self.transfer_error(io::Error::other(error), limit))?;
        line.push(b'\n');
        if line.len() > MAX_REQUEST {
            return Err(ClientError::TooLong(line.len()));
        }

        let mut stream = self.connect().map_err(|error| self.connect_error(error))?;
        stream.set_read_timeout(Some(limit)).map_err(|error| self.transfer_error(error, limit))?;
        stream.set_write_timeout(Some(limit)).map_err(|error| self.transfer_error(error, limit))?;
        match stream.write_all(&line) {
            Ok(()) => Ok(stream),
            // The agent has refused the request before its end. The answer has the reason.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(stream),
            Err(error) => Err(self.transfer_error(error, limit)),
        }
    }

    /// Reads one line of the answer. `limit` is the timeout that the stream already has.
    fn read(&self, stream: &mut impl BufRead, limit: Duration) -> Result<Answer, ClientError> {
        let mut line = Vec::new();
        stream
            .take(MAX_ANSWER as u64)
            .read_until(b'\n', &mut line)
            .map_err(|error| self.transfer_error(error, limit))?;
        if line.last() != Some(&b'\n') {
            return Err(self.transfer_error(
                io::Error::new(io::ErrorKind::UnexpectedEof, "the answer is incomplete"),
                limit,
            ));
        }
        let answer = serde_json::from_slice(&line).map_err(|error| self.malformed(error))?;
        if let Answer::Failed(failure) = answer { Err(ClientError::Refused(failure)) } else { Ok(answer) }
    }

    fn connect_error(&self, error: io::Error) -> ClientError {
        let socket = self.socket.clone();
        if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) {
            ClientError::NotRunning { reason: why_not_running(&socket), socket }
        } else if error.kind() == io::ErrorKind::PermissionDenied {
            ClientError::NotPermitted(socket)
        } else {
            ClientError::Broken { socket, error }
        }
    }

    fn transfer_error(&self, error: io::Error, limit: Duration) -> ClientError {
        let socket = self.socket.clone();
        if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) {
            ClientError::NoAnswer { socket, limit }
        } else {
            ClientError::Broken { socket, error }
        }
    }
}
