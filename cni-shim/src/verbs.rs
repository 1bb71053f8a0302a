//! The verbs of `weave-net`: ADD, DEL, CHECK, GC and STATUS. Each becomes a request to the agent.
//!
//! If the configuration names another IPAM plugin, the *delegate*, each verb is also passed to that plugin.

mod attach;
mod detach;

use weave_cni::log::warn;
use weave_proto::local::cni::{Call, Check, CniError, ErrorCode, Gc};

pub(crate) use self::attach::add;
use self::detach::del;
pub(crate) use self::detach::del_without_delegate;
use crate::ShimOutput;
use crate::agent::{expect_done, now, perform, request};
use crate::conf::Conf;
use crate::delegate::Delegate;
use crate::env::{Environment, Verb};
use crate::netns::PodNetns;
use crate::prev_result::expected_attachment;
use crate::result::CniResult;
use crate::version::Version;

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

/// Combines the results of two steps. The runtime takes only one error, so a second one becomes a warning.
fn first_error(first: Result<(), CniError>, second: Result<(), CniError>) -> Result<(), CniError> {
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
