//! Names options of `weave launch`, for the code that gives advice about them or overrules them.
//!
//! The options here are no rows of the [table](crate::table). clap's attributes declare them.

use crate::DEFAULT_HTTP_ADDR;
use crate::values::SWITCH_OFF;

/// The names and the default of an option.
#[derive(Debug, Clone, Copy)]
pub struct OptionSpec {
    /// The option without its hyphens.
    pub name: &'static str,
    /// The environment variable that the operator can set in place of the option.
    pub variable: Option<&'static str>,
    pub default: &'static str,
}

impl OptionSpec {
    /// Says where the agent serves its status.
    pub const HTTP_ADDR: Self =
        Self { name: "http-addr", variable: Some("WEAVE_HTTP_ADDR"), default: DEFAULT_HTTP_ADDR };

    /// Lists the networks that may enter a cluster through any Node.
    pub(crate) const GATEWAY_CLIENTS: Self =
        Self { name: "gateway-clients", variable: Some("WEAVE_GATEWAY_CLIENTS"), default: "" };

    /// Gives `--policy-dir` its default explicitly.
    pub(crate) const NO_POLICIES: Self =
        Self { name: "no-policies", variable: Some("WEAVE_NO_POLICIES"), default: SWITCH_OFF };

    /// Bootstraps a locked mesh. `weave unlock` overrules it.
    pub(crate) const LOCKED: Self =
        Self { name: "locked", variable: Some("WEAVE_LOCKED"), default: SWITCH_OFF };

    /// Lists the transports. The default has all of them.
    pub(crate) const METHODS: Self = Self { name: "methods", variable: None, default: "fastdp,sleeve,quic" };
}
