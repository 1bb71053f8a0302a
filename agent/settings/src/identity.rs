//! The settings of a peer's identity and of its trust in others: the nickname, the join token and the mesh
//! secret.

use std::path::{Path, PathBuf};

use clap::{ArgAction, Args};
use weave_links::{JoinToken, TokenError};
use weave_os::text::{self, MAX_SETTINGS_MIB, trim};
use weave_proto::Nickname;
use zeroize::Zeroizing;

use crate::Settings;
use crate::tunnels::Password;
use crate::values::{ValueError, parse_switch};

/// Who this peer is, and whom it trusts.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Identity and trust")]
pub struct IdentitySettings {
    /// Join the mesh of this token, which `weave invite` or `weave token` prints
    ///
    /// The token contains addresses, the mesh secret, and the settings on which all nodes must agree. This
    /// node saves them, so later starts need no token. Its own options take precedence. Other users of the
    /// machine cannot see the token, but it stays in the shell's history: see --token-file.
    #[arg(long, value_name = "TOKEN", env = "WEAVE_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<Password>,

    /// Read the token from this file; - reads standard input
    ///
    /// The file can also hold the whole command that `weave invite` or `weave token` prints.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,

    /// The decoded token: see [`Settings::read_token`].
    #[arg(skip)]
    pub join: Option<JoinToken>,

    /// Whether `WEAVE_TOKEN` exists but is empty, as after a script has failed to get a token.
    #[arg(skip)]
    pub has_empty_token: bool,

    /// Start a new mesh that admits only invited nodes, with this node as its admin node
    ///
    /// `weave invite` then prints the command for each further node. The option changes no existing mesh: use
    /// `weave lock` and `weave unlock` for that. Later starts do not need it.
    #[arg(long, env = "WEAVE_LOCKED", action = ArgAction::SetTrue, value_parser = parse_switch)]
    pub locked: bool,

    /// File with the mesh secret. Only peers with the same secret can join
    ///
    /// The agent watches the file and uses a new secret without a restart. Without this option, the first
    /// node of a mesh creates a random secret, and the others get it from the token. Each node saves it as
    /// `cluster-secret` in --data-dir, and watches that file too. The secret authenticates peers. To encrypt
    /// the packets of pods as well, use --encrypt.
    #[arg(long, value_name = "FILE", env = "WEAVE_SECRET_FILE")]
    pub secret_file: Option<PathBuf>,

    /// Let every host join that reaches the port, as Weave Net did without a password
    ///
    /// Use it on all peers or none. Every host that joins can take all addresses for good. The log and `weave
    /// status` warn of this.
    #[arg(long, env = "WEAVE_OPEN_TO_ANYONE", action = ArgAction::SetTrue, value_parser = parse_switch)]
    pub open_to_anyone: bool,

    /// The peer's name in status and logs [default: the host name]
    #[arg(long, value_name = "NAME", value_parser = parse_nickname)]
    pub nickname: Option<Nickname>,

    /// Use this instead of the machine's ID, to run several agents on one machine in tests
    ///
    /// A peer's identity belongs to its machine. If a disk is cloned, the other machine gets a new identity.
    #[arg(long, value_name = "ID", value_parser = parse_machine_id)]
    pub machine_id: Option<String>,
}

fn token_text(path: &Path) -> Result<String, TokenError> {
    let read = if path == Path::new("-") {
        text::read_bytes(std::io::stdin(), MAX_SETTINGS_MIB).and_then(text::decode)
    } else {
        text::read_file(path, MAX_SETTINGS_MIB)
    };
    read.map_err(|error| TokenError::Unreadable(path.display().to_string(), error.to_string()))
}

fn host_name() -> Nickname {
    Nickname::lossy(&rustix::system::uname().nodename().to_string_lossy())
}

fn parse_nickname(text: &str) -> Result<Nickname, ValueError> {
    let text = trim(text);
    let nickname = Nickname::lossy(text);
    if nickname.as_str() == text { Ok(nickname) } else { Err(ValueError::Nickname) }
}

fn parse_machine_id(text: &str) -> Result<String, ValueError> {
    if text.trim().is_empty() { Err(ValueError::EmptyMachineId) } else { Ok(text.to_owned()) }
}

impl Settings {
    /// Reads the join token from the option, the environment or the file into [`IdentitySettings::join`].
    /// Without a token, records in [`IdentitySettings::has_empty_token`] whether its variable exists.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or the token is incomplete.
    pub fn read_token(&mut self) -> Result<(), TokenError> {
        let identity = &mut self.identity;
        let text = match (&identity.token_file, &identity.token) {
            (Some(path), _) => token_text(path)?,
            (None, Some(token)) => token.text().to_owned(),
            (None, None) => {
                // A variable with a value would have filled `token`, so one that exists here is empty.
                identity.has_empty_token = std::env::var_os(crate::sources::TOKEN).is_some();
                return Ok(());
            }
        };
        identity.join = Some(Zeroizing::new(text).parse()?);
        Ok(())
    }

    /// Returns the given nickname, or else the Node's name or the host name.
    pub fn nickname(&self) -> Nickname {
        if let Some(given) = &self.identity.nickname {
            return given.clone();
        }
        if self.kubernetes.kubernetes
            && let Some(node) = self.kubernetes.node_name()
        {
            return Nickname::lossy(node);
        }
        host_name()
    }
}
