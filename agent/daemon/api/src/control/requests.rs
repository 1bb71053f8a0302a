//! Maps each request of the control socket to a call of [`Control`], and words the answer.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use weave_event_loop::{EarlierTargets, internal};
use weave_ipam::RequestError;
use weave_policy::ClusterState;
use weave_policy_advice::ProbePorts;
use weave_proto::PeerName;
use weave_proto::local::control::{
    Answer, Done, Failure, FailureCode, PeerAnswer, PeerQuery, PodSelection, Request,
};
use weave_proto::local::status::Status;
use weave_settings::Target;
use weave_settings::values::parse_targets;
use weave_status::answers::policies::PolicyObjects;
use weave_status::peers::{reachable_peers, resolve_peer};
use weave_status::{StatusReceiver, complete_status};

use super::backend::{AddressChange, Control, Exposure, Removal};

/// Carries out a request, and returns its answer. A query also writes each peer's answer to `stream`.
pub(super) async fn handle_request<C: Control>(
    request: Request,
    stream: &mut UnixStream,
    status: &StatusReceiver,
    control: &C,
) -> Result<Answer, Failure> {
    match request {
        Request::Status {} => {
            let status = complete_status(status).await;
            Ok(Answer::Status(Box::new(Arc::unwrap_or_clone(status))))
        }
        Request::Policies { pods } => policies(control, pods, complete_status(status).await).await,
        Request::Service { namespace, name } => control.service(&namespace, &name).await.map(Answer::Service),
        Request::Dns { request } => control.dns(request).await.map(Answer::Dns),
        Request::Members { request } => control.members(request).await.map(Answer::Members),
        Request::Migration {} => control.migration().await.map(Answer::Migration),
        Request::Groups {} => control.groups().await.map(Answer::Groups),
        Request::Connect { peers, replace } => {
            let earlier = if replace { EarlierTargets::Remove } else { EarlierTargets::Keep };
            connect(control, &peers, earlier).await.map(done)
        }
        Request::Forget { peers } => {
            let status = complete_status(status).await;
            forget(control, &peers, &status).await.map(done)
        }
        Request::RmPeer { peer, force } => {
            let status = complete_status(status).await;
            remove_peer(control, &peer, force, &status).await.map(done)
        }
        Request::Leave {} => {
            let Removal { heir, addresses } = control.leave().await?;
            Ok(done(format!("{addresses} IPs handed over to {heir}")))
        }
        Request::Token { addresses } => {
            let command = control.token(parse_targets(&addresses)?).await?;
            Ok(done(command.0.as_str()))
        }
        Request::Hide {} => {
            control.set_exposure(Exposure::Hidden).await?;
            Ok(done("the node is hidden"))
        }
        Request::Expose {} => {
            control.set_exposure(Exposure::Exposed).await?;
            Ok(done("the node is exposed"))
        }
        Request::ExposeLocally {} => {
            control.set_exposure(Exposure::LocalOnly).await?;
            Ok(done("the node is exposed to its own containers"))
        }
        Request::AddAddress { address } => {
            control.change_extra_address(address, AddressChange::Add).await?;
            Ok(done(format!("added {address}")))
        }
        Request::RemoveAddress { address } => {
            control.change_extra_address(address, AddressChange::Remove).await?;
            Ok(done(format!("removed {address}")))
        }
        Request::Query(query) => ask_peers(control, query, stream).await.map(done),
        Request::Shutdown {} => {
            control.shutdown().await?;
            Ok(done("the agent is stopping"))
        }
    }
}

fn done(message: impl Into<String>) -> Answer {
    Answer::Done(Done { message: message.into() })
}

/// Returns the objects on which network policies depend, with the selected pods.
async fn policies<C: Control>(
    control: &C,
    pods: Option<PodSelection>,
    status: Arc<Status>,
) -> Result<Answer, Failure> {
    let mut cluster = control.policies().await?;
    let mut probes = ProbePorts::new();
    // Workloads are listed on demand. The policy engine does not keep the ports of their health probes, and
    // it watches no pods while the cluster has no policies.
    if let Some(PodSelection::Workloads(namespaces)) = &pods {
        let (listed, listed_probes) = control.workloads(namespaces).await?;
        cluster = ClusterState { policies: cluster.policies, ..listed };
        probes = listed_probes;
    }
    let resolved = control.resolved().await;

    // In a large cluster, this can take seconds.
    let encode = tokio::task::spawn_blocking(move || match pods {
        Some(pods) => serde_json::to_value(PolicyObjects {
            probes,
            ..PolicyObjects::select(cluster, resolved, &pods, &status)
        }),
        None => serde_json::to_value(cluster),
    });
    let encoded = encode.await.map_err(internal)?;
    encoded.map(Answer::Policies).map_err(internal)
}

/// Asks peers, and writes each answer as a line. Stops if the client closes the connection.
async fn ask_peers<C: Control>(
    control: &C,
    request: PeerQuery,
    stream: &mut UnixStream,
) -> Result<String, Failure> {
    let PeerQuery { peers, query, timeout, parallel } = request;
    let timeout = Duration::from_secs(timeout.into());
    let ask = async |peer| PeerAnswer { peer, result: control.ask(peer, &query, timeout).await };
    let parallel = usize::try_from(parallel).unwrap_or(usize::MAX).max(1);
    let count = peers.len();
    let mut answers = std::pin::pin!(stream::iter(peers).map(ask).buffer_unordered(parallel));

    let (mut reader, mut writer) = stream.split();
    loop {
        let answer = tokio::select! {
            answer = answers.next() => answer,
            // The client sends nothing while it waits, so this read ends when it closes the connection.
            _ = reader.read_u8() => return Err(internal(io::Error::from(io::ErrorKind::BrokenPipe))),
        };
        let Some(answer) = answer else { return Ok(format!("asked {count} peers")) };
        let mut line = serde_json::to_vec(&Answer::Peer(answer)).map_err(internal)?;
        line.push(b'\n');
        writer.write_all(&line).await.map_err(internal)?;
    }
}

async fn connect<C: Control>(
    control: &C,
    peers: &[String],
    earlier: EarlierTargets,
) -> Result<String, Failure> {
    let targets = parse_targets(peers)?;
    let message = match (earlier, targets.as_slice()) {
        (EarlierTargets::Keep, []) => {
            return Err(Failure::new(FailureCode::Invalid, "no peer was given: add an address, host[:port]"));
        }
        (EarlierTargets::Keep, new) => format!("looking for {}", comma_separated(new)),
        (EarlierTargets::Remove, []) => {
            "looking for no peer any more; connections that exist stay".to_owned()
        }
        (EarlierTargets::Remove, new) => format!("looking for {} only", comma_separated(new)),
    };
    control.connect(targets, earlier).await?;
    Ok(message)
}

async fn forget<C: Control>(control: &C, peers: &[String], status: &Status) -> Result<String, Failure> {
    let targets = parse_targets(peers)?;
    if targets.is_empty() {
        return Err(Failure::new(FailureCode::Invalid, "no peer was given: add the target to forget"));
    }

    let (known, unknown): (Vec<_>, Vec<_>) =
        targets.iter().cloned().partition(|target| has_target(status, target));
    control.forget(targets).await?;
    Ok(match (known.as_slice(), unknown.as_slice()) {
        (known, []) => format!("looking for {} no longer", comma_separated(known)),
        ([], unknown) => {
            format!("{}: no such target; `weave status targets` lists them", comma_separated(unknown))
        }
        (known, unknown) => {
            format!(
                "looking for {} no longer ({}: no such target)",
                comma_separated(known),
                comma_separated(unknown)
            )
        }
    })
}

fn has_target(status: &Status, target: &Target) -> bool {
    status.router.targets.iter().any(|listed| listed.target.parse().as_ref() == Ok(target))
}

async fn remove_peer<C: Control>(
    control: &C,
    peer: &str,
    force: bool,
    status: &Status,
) -> Result<String, Failure> {
    let name: PeerName = resolve_peer(status, peer)?;
    if name == status.name {
        return Err(Failure::new(
            FailureCode::Refused,
            format!(
                "{name} is this peer: `weave reset --force` hands its addresses over and leaves the mesh"
            ),
        ));
    }

    if !force && let Some(address) = control.find_replying_address(name).await? {
        let message = if reachable_peers(status).contains(&name) {
            RequestError::StillAlive(name).to_string()
        } else {
            format!(
                "its agent is unreachable, but {address} on its node still replies, so containers there may be in use: start \
                 that agent, switch the node off, or run `weave reset` there; to cut its containers off for good, add --force"
            )
        };
        return Err(Failure::new(FailureCode::Refused, message));
    }

    let addresses = control.remove_peer(name).await?;
    Ok(format!("{addresses} IPs taken over from {peer}"))
}

fn comma_separated(targets: &[Target]) -> String {
    targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
