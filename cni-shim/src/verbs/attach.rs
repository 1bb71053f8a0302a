//! The verb ADD of `weave-net`, which the container runtime calls for each new pod.
//!
//! The plugin decides nothing. It sends the request and the pod's network namespace to the agent's socket, and
//! prints the agent's response as the CNI result.
//!
//! If the configuration names another IPAM plugin, the *delegate*, that plugin chooses the pod's address. Its
//! answer is a `Lease`.

use weave_cni::log::warn;
use weave_proto::local::cni::{
    Add, AddResult, Answer, BootTime, Call, CniError, ErrorCode, HostPorts, PortMapping, Settings,
};
use weave_proto::ports::DNS_ADDRESS;

use super::detach::del_without_delegate;
use crate::agent::{now, request_accepted, unexpected};
use crate::conf::{Conf, Dns};
use crate::delegate::{Delegate, Lease};
use crate::env::Environment;
use crate::host_ports;
use crate::netns::PodNetns;
use crate::prev_result::parse_routes;
use crate::result::CniResult;

/// Attaches the pod, and returns the result for the runtime.
pub(crate) fn add(
    environment: &Environment,
    conf: &Conf,
    delegate: Option<&Delegate<'_>>,
) -> Result<CniResult, CniError> {
    let begun = now();
    refuse_unsupported(environment, conf)?;
    let mappings = conf.host_ports.clone()?;
    let previous = conf.prev_result.as_ref().map(CniResult::read).transpose()?;
    let netns = PodNetns::open(&environment.netns)?;

    let lease = delegate.map(Delegate::add).transpose()?;
    let outcome = add_call(environment, conf, lease.as_ref(), begun)
        .and_then(|call| attach(conf, call, &netns))
        .and_then(|attached| map_ports(environment, conf, &attached, mappings).map(|()| attached));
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
        labels_of_image: Default::default(),
        member_of: conf.member_of.clone(),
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

/// Gives the attached pod its host ports. If that fails, detaches it again.
fn map_ports(
    environment: &Environment,
    conf: &Conf,
    attached: &AddResult,
    mappings: Vec<PortMapping>,
) -> Result<(), CniError> {
    let addresses = attached.addresses.iter().map(|assigned| assigned.address).collect();
    let mapped = host_ports::map(environment, conf, HostPorts { addresses, mappings });
    if mapped.is_err()
        && let Err(error) = del_without_delegate(environment, conf)
    {
        warn(format_args!("cannot undo the failed ADD: {error}"));
    }
    mapped
}

/// Returns an error if the configuration or the runtime wants something for the pod that weave does not
/// support.
fn refuse_unsupported(environment: &Environment, conf: &Conf) -> Result<(), CniError> {
    if let Some(error) = conf.unsupported_setting.as_ref().or(conf.unsupported_request.as_ref()) {
        return Err(error.clone());
    }
    if let Some(mac) = environment.arg("MAC")
        && !environment.key.is_pod_mac(mac)
    {
        let msg = format!("unsupported field CNI_ARGS MAC with value {mac:?}");
        let remedy = "leave it out: the agent chooses MAC addresses";
        return Err(CniError::new(ErrorCode::UnsupportedField, msg).with_details(remedy));
    }
    Ok(())
}
