//! Settings for networks without UDP: the proxy for dialling.

use clap::Args;
use weave_links::{ProxyLogins, ProxySettings};
use weave_os::text::trim;

use super::tunnels::Password;

/// Links over TCP.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Networks without UDP")]
pub struct TcpSettings {
    /// Dial peers with tcp:// through this HTTP proxy: USER:PASSWORD@HOST:PORT
    ///
    /// The agent also uses it for a Kubernetes API server that it cannot reach directly. The variable
    /// https_proxy counts, too. Other users of the machine cannot see the password.
    #[arg(long, value_name = "URL", env = "HTTPS_PROXY", hide_env_values = true)]
    https_proxy: Option<Password>,

    /// Dial these hosts without the proxy: DOMAIN, IP or CIDR, separated by commas
    #[arg(long, value_name = "HOSTS", env = "NO_PROXY")]
    no_proxy: Option<String>,

    /// Many programs spell the two variables in lower case.
    #[arg(long, env = "https_proxy", hide = true, hide_env_values = true)]
    lower_https_proxy: Option<Password>,

    #[arg(long, env = "no_proxy", hide = true)]
    lower_no_proxy: Option<String>,

    /// The results of the logins at the proxy. Control connections and the client of Kubernetes share them.
    #[arg(skip)]
    logins: ProxyLogins,
}

/// Compares what the operator has configured.
impl PartialEq for TcpSettings {
    fn eq(&self, other: &Self) -> bool {
        let Self { https_proxy, no_proxy, lower_https_proxy, lower_no_proxy, logins: _ } = self;
        *https_proxy == other.https_proxy
            && *no_proxy == other.no_proxy
            && *lower_https_proxy == other.lower_https_proxy
            && *lower_no_proxy == other.lower_no_proxy
    }
}

impl Eq for TcpSettings {}

impl TcpSettings {
    /// Returns the proxy's settings, with an empty URL if there is no proxy. The variables in upper case take
    /// precedence over those in lower case.
    pub fn proxy(&self) -> ProxySettings {
        let url = self.https_proxy.as_ref().or(self.lower_https_proxy.as_ref());
        let exceptions = self.no_proxy.as_deref().or(self.lower_no_proxy.as_deref());
        ProxySettings {
            url: trim(url.map_or("", Password::text)).to_owned(),
            exceptions: trim(exceptions.unwrap_or_default()).to_owned(),
            logins: self.logins.clone(),
        }
    }
}
