//! `weave ui`: prints where the agent serves its web pages, and the access key for the map of workloads.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use weave_proto::Names;
use weave_settings::access_key::AccessKeyFile;
use weave_settings::advice::{self, Deployment};
use weave_settings::{DEFAULT_HTTP_ADDR, ListenAddress, OptionSpec};

use super::error::{CommandError, CommandResult, Exit};
use super::terminal::Terminal;

/// Time limit for a connection on this machine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct UiArgs {
    /// Where the agent serves its status
    #[arg(long, value_name = "ADDR", env = "WEAVE_HTTP_ADDR", default_value = DEFAULT_HTTP_ADDR)]
    pub http_addr: ListenAddress,
}

pub(super) fn run(
    args: &UiArgs,
    names: &Names,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    // The TCP port of the page has the same number as the UDP port of VXLAN, as in Weave Net.
    let usual_address = format!("127.0.0.1:{}", names.vxlan_port);
    let remedy = Deployment::of_this_node().how_to_set_option(OptionSpec::HTTP_ADDR, &usual_address);
    let address = match &args.http_addr {
        ListenAddress::Tcp(address) => served_at(*address, names),
        ListenAddress::Off => {
            return Err(CommandError::failed(format!("the agent serves no status: {remedy}")));
        }
        ListenAddress::Unix(path) => {
            let message = format!("a browser cannot open the unix socket {}: {remedy}", path.display());
            return Err(CommandError::failed(message));
        }
    };

    TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map_err(|error| {
        let message = format!(
            "no agent serves its status on {address} ({error}): start it with `{}`, or name its address with \
             --http-addr",
            advice::start_command()
        );
        CommandError::Message(Exit::NotRunning, message)
    })?;

    let port = address.port();
    let key_file = AccessKeyFile::at(run_dir);
    let map = match key_file.read_or_create() {
        Ok(key) => format!("The map of workloads is at http://{address}/ui/map#key={}", key.as_str()),
        Err(error) => {
            let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
            let advice = if is_denied { ": run this command as root" } else { "" };
            format!("The map of workloads needs the key in {} ({error}){advice}.", key_file.path().display())
        }
    };
    writeln!(
        terminal.out,
        "Open http://{address}/ui in a browser on this machine.\n\
         {map}\n\n\
         From another machine, forward the port first:\n  \
         ssh -L {port}:{address} HOST\n  \
         kubectl -n kube-system port-forward POD {port}"
    )?;
    Ok(())
}

/// Returns where this machine reaches an agent that got `given` as its `--http-addr`. With `--second-names`,
/// the agent uses another port in place of the usual one.
fn served_at(given: SocketAddr, names: &Names) -> SocketAddr {
    let ip = if given.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { given.ip() };
    SocketAddr::new(ip, names.in_place_of(given.port()))
}

#[cfg(test)]
mod tests {
    use weave_proto::names::{SECOND, USUAL};

    use super::*;

    #[test]
    fn page_of_an_agent_with_second_names_is_at_the_second_port() {
        let shown = |given: &str, names| served_at(given.parse().unwrap(), names).to_string();
        assert_eq!(shown(DEFAULT_HTTP_ADDR, &USUAL), "127.0.0.1:6784");
        assert_eq!(shown(DEFAULT_HTTP_ADDR, &SECOND), "127.0.0.1:6786");
        assert_eq!(shown("0.0.0.0:7000", &SECOND), "127.0.0.1:7000");
    }
}
