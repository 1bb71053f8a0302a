//! The verbs of `weave-ipam`: assigns an address of the weave network to an interface of another CNI plugin.

use weave_cni::log::warn;
use weave_proto::local::cni::{
    Allocate, Answer, Call, CniError, Del, Gc, PendingDel, Release, Settings, Verify,
};

use crate::agent::{expect_done, now, perform, request, request_accepted, unexpected};
use crate::conf::Conf;
use crate::env::{Environment, Verb};
use crate::prev_result::parse_address;
use crate::result::CniResult;
use crate::verbs::check_version;
use crate::{ShimOutput, pending_del};

/// Performs the verb. Only ADD has an output.
pub(crate) fn run(environment: &Environment, conf: &Conf) -> Result<ShimOutput, CniError> {
    check_version(environment.verb, conf.version)?;
    match environment.verb {
        Verb::Add => return add(environment, conf).map(Some),
        Verb::Del => del(environment, conf)?,
        Verb::Check => check(environment, conf)?,
        Verb::Gc => {
            let gc =
                Gc { network: conf.network.clone(), begun: now(), valid: conf.valid_attachments.clone() };
            perform(&conf.run_dir, Call::Prune(gc), &[])?;
        }
        Verb::Status => perform(&conf.run_dir, Call::Status, &[])?,
        // `main` answers this verb before it reads a configuration.
        Verb::Version => {}
    }
    Ok(None)
}

/// Requests an address. Keys outside the section `ipam`, such as `bridge`, `mtu` and `ipMasq`, belong to the
/// plugin that calls this one, and are ignored.
fn add(environment: &Environment, conf: &Conf) -> Result<serde_json::Value, CniError> {
    if let Some(error) = &conf.unsupported_request {
        return Err(error.clone());
    }

    let Settings { subnet, address, ipv6_address, .. } = conf.requested_settings(environment.arg("IP"))?;
    let call = Allocate {
        key: environment.key.clone(),
        network: conf.network.clone(),
        netns: environment.netns.clone(),
        begun: now(),
        pod: environment.pod(),
        settings: Settings { subnet, address, ipv6_address, ..Settings::default() },
    };
    let mut addresses = match request_accepted(&conf.run_dir, Call::Allocate(call), &[])? {
        Answer::Allocated(allocated) => allocated.addresses,
        other @ (Answer::Attached(_) | Answer::Done | Answer::Refused(_)) => return Err(unexpected(&other)),
    };

    if let Some(gateway) = conf.gateway {
        for address in &mut addresses {
            if address.address.is_ipv4() == gateway.is_ipv4() {
                address.gateway = Some(gateway);
            }
        }
    }
    let routes = conf.settings.routes.as_deref().unwrap_or_default();
    let mut result = CniResult::from_addresses(&addresses, routes);
    result.dns = conf.dns.clone().unwrap_or_default();
    Ok(result.to_json(conf.version))
}

/// Frees the address. If the agent does not answer, saves the DEL for it, so that the pod can still be
/// deleted.
fn del(environment: &Environment, conf: &Conf) -> Result<(), CniError> {
    let key = environment.key.clone();
    let begun = now();
    let release = Release { key: key.clone(), begun: begun.clone() };
    match request(&conf.run_dir, Call::Release(release), &[]) {
        Ok(answer) => expect_done(answer),
        Err(unavailable) => {
            warn(format_args!("saving the DEL for later: {unavailable}"));
            let del = Del { key, network: conf.network.clone(), begun };
            pending_del::save(&conf.data_dir, &PendingDel { del, host_interface: None, ipam_only: true })
        }
    }
}

/// Asks the agent whether the addresses of the prevResult are still allocated. Only warns if it does not
/// answer.
fn check(environment: &Environment, conf: &Conf) -> Result<(), CniError> {
    let ips = match &conf.prev_result {
        Some(result) => CniResult::read(result)?.ips,
        None => Vec::new(),
    };
    let addresses = ips.iter().map(parse_address).collect::<Result<_, CniError>>()?;
    let call = Call::Verify(Verify { key: environment.key.clone(), addresses });
    match request(&conf.run_dir, call, &[]) {
        Ok(answer) => expect_done(answer),
        // Allocations are on the agent's disk, and stay valid whatever keeps it from answering. After an
        // error, Nomad would destroy the pod's working network.
        Err(unavailable) => {
            warn(format_args!("the address was not checked: {unavailable}"));
            Ok(())
        }
    }
}
