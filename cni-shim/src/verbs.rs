//! The verbs of `weave-net`: ADD, DEL, CHECK, GC and STATUS. Each becomes a request to the agent.
//!
//! If the configuration names another IPAM plugin, the *delegate*, each verb is also passed to that plugin.
//! The delegate then chooses the pod's address, and its answer to ADD is a `Lease`.

use std::os::fd::BorrowedFd;

use weave_cni::log::warn;
use weave_proto::local::cni::{
    Add, AddResult, Answer, BootTime, Call, Check, CniError, Del, ErrorCode, Gc, PendingDel, Settings,
};
use weave_proto::ports::DNS_ADDRESS;

use crate::agent::{expect_done, now, perform, request, request_accepted, unexpected};
use crate::conf::{Conf, Dns};
use crate::delegate::{Delegate, Lease};
use crate::env::{Environment, Verb};
use crate::netns::{NetnsError, PodNetns};
use crate::prev_result::{expected_attachment, host_interface, parse_routes};
use crate::result::CniResult;
use crate::version::Version;
use crate::{ShimOutput, pending_del};

/// Performs the verb. `input` is the unparsed configuration, which the delegate gets.
pub(crate) fn run(environment: &Environment, conf: &Conf, input: &[u8]) -> Result<ShimOutput, CniError> {
    check_version(environment.verb, conf.version)?;
    match environment.verb {
        Verb::Add => {
            let delegate = find_delegate(environment, conf, input)?;
            let result = add(environment, conf, delegate.as_ref())?;
            return Ok(Some(result.to_json(conf.version)));
        }
        Verb::Del => del(environment, conf, input)?,
        Verb::Check => check(environment, conf, input)?,
        Verb::Gc => gc(environment, conf, input)?,
        Verb::Status => status(environment, conf, input)?,
        // `main` answers this verb before it reads a configuration.
        Verb::Version => {}
    }
    Ok(None)
}

/// Returns an error if the configuration's CNI version does not have the verb.
pub(crate) fn check_version(verb: Verb, version: Version) -> Result<(), CniError> {
    let since = match verb {
        Verb::Check => Version::V0_4,
        Verb::Gc | Verb::Status => Version::V1_1,
        Verb::Add | Verb::Del | Verb::Version => return Ok(()),
    };
    if version >= since {
        return Ok(());
    }

    let verb = verb.name();
    let since = since.text();
    let msg =
        format!("config version {:?} does not allow {verb}, which exists since {since}", version.text());
    Err(CniError::new(ErrorCode::IncompatibleVersion, msg))
}

/// Returns an error if the configuration or the runtime wants something for the pod that weave does not
/// support.
fn refuse_unsupported(environment: &Environment, conf: &Conf) -> Result<(), CniError> {
    if let Some(error) = conf.unsupported_setting.as_ref().or(conf.unsupported_request.as_ref()) {
        return Err(error.clone());
    }
    if let Some(mac) = environment.arg("MAC").filter(|mac| !environment.key.is_pod_mac(mac)) {
        let msg = format!("unsupported field CNI_ARGS MAC with value {mac:?}");
        let remedy = "leave it out: the agent chooses MAC addresses";
        return Err(CniError::new(ErrorCode::UnsupportedField, msg).with_details(remedy));
    }
    Ok(())
}

/// Attaches the pod, and returns the result for the runtime.
pub(crate) fn add(
    environment: &Environment,
    conf: &Conf,
    delegate: Option<&Delegate<'_>>,
) -> Result<CniResult, CniError> {
    let begun = now();
    refuse_unsupported(environment, conf)?;
    let previous = conf.prev_result.as_ref().map(CniResult::read).transpose()?;
    let netns = PodNetns::open(&environment.netns)?;

    let lease = delegate.map(Delegate::add).transpose()?;
    let outcome =
        add_call(environment, conf, lease.as_ref(), begun).and_then(|call| attach(conf, call, &netns));
    let attached = match (outcome, delegate) {
        (Ok(attached), _) => attached,
        (Err(error), Some(delegate)) => return Err(delegate.release_after_failure(error)),
        (Err(error), None) => return Err(error),
    };

    let mut result = CniResult::from_attached(&attached, &environment.netns);
    result.dns = conf.dns.clone().or_else(|| lease.map(|lease| lease.dns)).unwrap_or_default();
    if let Some(previous) = previous {
        result = result.appended_to(previous);
    }
    // The configuration and earlier plugins take precedence over the agent's DNS server.
    if conf.dns.is_none()
        && result.dns.is_empty()
        && let Some(domain) = attached.dns_domain
    {
        result.dns = agent_dns(domain);
    }
    Ok(result)
}

/// Returns the settings with which a pod uses the agent's DNS server.
fn agent_dns(domain: String) -> Dns {
    Dns { nameservers: vec![DNS_ADDRESS.to_string()], search: vec![domain], ..Dns::default() }
}

fn add_call(
    environment: &Environment,
    conf: &Conf,
    lease: Option<&Lease>,
    begun: BootTime,
) -> Result<Add, CniError> {
    let settings = match lease {
        Some(lease) => delegated_settings(conf, lease)?,
        None => conf.requested_settings(environment.arg("IP"))?,
    };
    Ok(Add {
        key: environment.key.clone(),
        network: conf.network.clone(),
        netns: environment.netns.clone(),
        begun,
        pod: environment.pod(),
        pod_uid: environment.arg("K8S_POD_UID").map(str::to_owned),
        names: environment.names(),
        labels: environment.labels()?,
        settings,
        given: lease.map(|lease| lease.given.clone()),
    })
}

/// Returns the settings for a pod whose address and range another IPAM plugin has chosen. That plugin may
/// also decide about the routes.
fn delegated_settings(conf: &Conf, lease: &Lease) -> Result<Settings, CniError> {
    let mut settings = Settings { subnet: None, ..conf.settings.clone() };
    if !lease.routes.is_empty() {
        settings.routes = Some(parse_routes("route of the IPAM plugin", &lease.routes)?);
    }
    Ok(settings)
}

fn attach(conf: &Conf, call: Add, netns: &PodNetns) -> Result<AddResult, CniError> {
    match request_accepted(&conf.run_dir, Call::Add(call), &netns.descriptors())? {
        Answer::Attached(attached) => Ok(attached),
        other @ (Answer::Allocated(_) | Answer::Done | Answer::Refused(_)) => Err(unexpected(&other)),
    }
}

/// Removes the pod's veth pair and the agent's attachment, then releases the address of another IPAM plugin.
/// An error of one step does not prevent the other.
fn del(environment: &Environment, conf: &Conf, input: &[u8]) -> Result<(), CniError> {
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

/// Combines the results of two steps. The runtime takes only one error, so a second one becomes a warning.
pub(crate) fn first_error(first: Result<(), CniError>, second: Result<(), CniError>) -> Result<(), CniError> {
    if first.is_err()
        && let Err(error) = &second
    {
        warn(error);
    }
    first.and(second)
}

/// Returns `None` if the configuration names no delegate.
fn find_delegate<'a>(
    environment: &'a Environment,
    conf: &'a Conf,
    input: &'a [u8],
) -> Result<Option<Delegate<'a>>, CniError> {
    conf.delegate.as_deref().map(|name| Delegate::find(name, environment, input)).transpose()
}

/// Passes the verb to the delegate, if there is one.
fn forward(environment: &Environment, conf: &Conf, input: &[u8]) -> Result<(), CniError> {
    match find_delegate(environment, conf, input)? {
        Some(delegate) => delegate.forward(environment.verb),
        None => Ok(()),
    }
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

fn check(environment: &Environment, conf: &Conf, input: &[u8]) -> Result<(), CniError> {
    let delegate = find_delegate(environment, conf, input)?;
    let prev_result = conf.prev_result.as_ref().ok_or_else(|| {
        let msg = "CHECK needs the prevResult of ADD, and the configuration has none";
        CniError::new(ErrorCode::InvalidConfig, msg)
    })?;
    let result = CniResult::read(prev_result)?;
    let netns = PodNetns::open(&environment.netns)?;
    if let Some(delegate) = delegate {
        delegate.forward(Verb::Check)?;
    }

    let expected = expected_attachment(&result, environment)?;
    let call = Check { key: environment.key.clone(), network: conf.network.clone(), expected };
    match request(&conf.run_dir, Call::Check(call), &netns.descriptors()) {
        Ok(answer) => expect_done(answer),
        Err(unavailable) => match netns.has_carrier(&environment.key.interface) {
            // The pod keeps its network without the agent, and Nomad would destroy it after any error.
            Ok(true) => {
                warn(format_args!("only the carrier was checked: {unavailable}"));
                Ok(())
            }
            Ok(false) => Err(unavailable.into()),
            Err(error) => {
                warn(format_args!("cannot read the interface of {}: {error}", environment.key));
                Err(unavailable.into())
            }
        },
    }
}

/// Removes what no container uses. Continues after an error, and returns the first one.
fn gc(environment: &Environment, conf: &Conf, input: &[u8]) -> Result<(), CniError> {
    let gc = Gc { network: conf.network.clone(), begun: now(), valid: conf.valid_attachments.clone() };
    let collected = perform(&conf.run_dir, Call::Gc(gc), &[]);
    let forwarded = forward(environment, conf, input);
    first_error(collected, forwarded)
}

fn status(environment: &Environment, conf: &Conf, input: &[u8]) -> Result<(), CniError> {
    let delegate = find_delegate(environment, conf, input)?;
    perform(&conf.run_dir, Call::Status, &[])?;
    match delegate {
        Some(delegate) => delegate.forward(Verb::Status),
        None => Ok(()),
    }
}
