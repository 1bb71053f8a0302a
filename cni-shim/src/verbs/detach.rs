//! The verb DEL of `weave-net`. It also succeeds if the pod's namespace is gone or the agent is down.

use std::os::fd::BorrowedFd;

use weave_cni::log::warn;
use weave_proto::local::cni::{Call, CniError, Del, PendingDel};

use super::{first_error, forward};
use crate::agent::{expect_done, now, request};
use crate::conf::Conf;
use crate::env::Environment;
use crate::netns::{NetnsError, PodNetns};
use crate::pending_del;
use crate::prev_result::host_interface;
use crate::result::CniResult;

/// Removes the pod's veth pair and the agent's attachment, then releases the address of another IPAM plugin.
/// An error of one step does not prevent the other.
pub(super) fn del(environment: &Environment, conf: &Conf, input: &[u8]) -> Result<(), CniError> {
    let call = del_call(environment, conf);
    // This fails before anything is removed, because a DEL for the node's own namespace is a mistake.
    let netns = pod_to_delete(&environment.netns)?;
    let detached = detach(conf, call, netns.as_ref());
    let released = forward(environment, conf, input);
    first_error(detached, released)
}

/// Removes the pod's veth pair and the agent's attachment.
pub(crate) fn del_without_delegate(environment: &Environment, conf: &Conf) -> Result<(), CniError> {
    let call = del_call(environment, conf);
    let netns = pod_to_delete(&environment.netns)?;
    detach(conf, call, netns.as_ref())
}

fn del_call(environment: &Environment, conf: &Conf) -> Del {
    Del { key: environment.key.clone(), network: conf.network.clone(), begun: now() }
}

/// Opens the pod's namespace. Returns `None` if it no longer exists or cannot be entered.
fn pod_to_delete(path: &str) -> Result<Option<PodNetns>, CniError> {
    if path.is_empty() {
        return Ok(None);
    }
    match PodNetns::open(path) {
        Ok(netns) => Ok(Some(netns)),
        Err(own @ NetnsError::Own { .. }) => Err(own.into()),
        Err(NetnsError::Gone { .. }) => Ok(None),
        // The agent can still remove the veth pair by its end on the node.
        Err(NetnsError::Inaccessible { path, error }) => {
            warn(format_args!("cannot enter the network namespace {path:?}: {error}"));
            Ok(None)
        }
    }
}

/// Sends DEL to the agent. If the agent does not answer, removes the veth pair and saves the DEL for later.
fn detach(conf: &Conf, del: Del, netns: Option<&PodNetns>) -> Result<(), CniError> {
    let descriptors = netns.map(PodNetns::descriptors);
    let descriptors: &[BorrowedFd<'_>] = descriptors.as_ref().map_or(&[], |both| both);
    match request(&conf.run_dir, Call::Del(del.clone()), descriptors) {
        Ok(answer) => expect_done(answer),
        Err(unavailable) => {
            warn(format_args!("saving the DEL for later: {unavailable}"));
            detach_without_agent(conf, del, netns)
        }
    }
}

/// Removes the veth pair and saves the DEL. Only saving must succeed: when the agent performs the DEL, it
/// searches for a remaining pair.
fn detach_without_agent(conf: &Conf, del: Del, netns: Option<&PodNetns>) -> Result<(), CniError> {
    if let Some(netns) = netns
        && let Err(error) = netns.remove_veth(&del.key)
    {
        warn(format_args!("cannot remove the veth pair of {}: {error}", del.key));
    }
    let host_interface = match conf.prev_result.as_ref().map(CniResult::read) {
        Some(Ok(result)) => host_interface(result),
        Some(Err(error)) => {
            warn(error);
            None
        }
        None => None,
    };
    pending_del::save(&conf.data_dir, &PendingDel { del, host_interface, ipam_only: false })
}
