//! Adds the agent's entry to the top of `/etc/resolv.conf`, and removes it. All other bytes stay, so no
//! backup is needed.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use resolv_conf::Config;

use super::error::HostDnsError;
use super::program;
use crate::client::HOST_ADDRESS;
use crate::{PORT, RESOLV_CONF};

/// The first line of the entry.
const COMMENT: &str = "# weave adds the next server while it runs with --host-dns.";

/// What to do with the agent's entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryChange {
    /// Makes the agent the file's first server.
    Add,
    /// Leaves only the file's other servers.
    Remove,
}

impl EntryChange {
    /// Returns the systemd unit that makes this change outside the agent's sandbox.
    const fn unit(self) -> &'static str {
        match self {
            Self::Add => "weave-resolv-conf@add.service",
            Self::Remove => "weave-resolv-conf@remove.service",
        }
    }
}

pub(super) fn read() -> io::Result<Vec<u8>> {
    fs::read(RESOLV_CONF)
}

/// Returns the servers of a file, except the agent's entry.
pub(super) fn other_servers(text: &[u8]) -> Vec<IpAddr> {
    let servers = Config::parse_with_errors(text).0.nameservers.into_iter();
    servers.map(Into::<IpAddr>::into).filter(|&server| server != HOST_ADDRESS).collect()
}

/// Returns whether programs ask the file's servers in turns.
pub(super) fn rotates(text: &[u8]) -> bool {
    Config::parse_with_errors(text).0.rotate
}

/// Returns whether the node has this address. The kernel then chooses it as the source address, too. No
/// packet is sent.
pub(super) fn is_on_this_node(server: IpAddr) -> bool {
    if server.is_loopback() || server.is_unspecified() {
        return true;
    }
    match source_address(server) {
        Ok(source) => source == server,
        Err(error) => {
            tracing::trace!(%server, %error, "cannot reach a resolver; assuming that it is remote");
            false
        }
    }
}

fn source_address(server: IpAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect((server, PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// Adds or removes the entry. The sandbox of the agent's unit has a read-only `/etc`, so there a second unit
/// does it.
pub(super) async fn set_entry(change: EntryChange) -> Result<(), HostDnsError> {
    let Err(error) = set_resolv_conf_entry(change) else { return Ok(()) };
    // systemd sets this variable for the processes of a unit.
    if std::env::var_os("INVOCATION_ID").is_none() {
        return Err(HostDnsError::ChangeFile(error));
    }
    program::run("systemctl", &["start", change.unit()])
        .await
        .map_err(|by_unit| HostDnsError::ChangeFileByUnit { direct: error, by_unit })
}

/// Adds the agent's entry to `/etc/resolv.conf`, or removes it. Returns whether the file has changed.
///
/// # Errors
/// Returns an error if the file needs a change and cannot be written. An unreadable file is an error only
/// for [`EntryChange::Add`].
pub fn set_resolv_conf_entry(change: EntryChange) -> io::Result<bool> {
    edit(Path::new(RESOLV_CONF), change)
}

/// Edits a file in place, because it may be a link or a mount point, and must keep its owner and its label
/// for SELinux.
fn edit(path: &Path, change: EntryChange) -> io::Result<bool> {
    let seen = match (fs::read(path), change) {
        (Ok(text), _) => text,
        (Err(error), EntryChange::Add) => return Err(error),
        // Each start without `--host-dns` removes the entry. That must not fail on a node without a usable
        // file.
        (Err(error), EntryChange::Remove) => {
            tracing::debug!(%error, "cannot read resolv.conf; assuming that it has no entry");
            return Ok(false);
        }
    };
    if edited(&seen, change) == seen {
        return Ok(false);
    }

    // Read it again, because another program may have replaced it meanwhile.
    let mut file = File::options().read(true).write(true).open(path)?;
    let mut old = Vec::new();
    file.read_to_end(&mut old)?;
    let mut new = edited(&old, change);
    let length = new.len();

    // One write covers all old bytes. So the file has its servers at all times, also after a crash.
    new.resize(length.max(old.len()), b'\n');
    file.write_all_at(&new, 0)?;
    file.set_len(length as u64)?;
    Ok(true)
}

/// Returns the text with the entry at its top, or without it.
fn edited(text: &[u8], change: EntryChange) -> Vec<u8> {
    let entry = format!("{COMMENT}\nnameserver {HOST_ADDRESS}\n");
    let mut new = match change {
        EntryChange::Add => entry.as_bytes().to_vec(),
        EntryChange::Remove => Vec::new(),
    };
    for line in text.split_inclusive(|&byte| byte == b'\n') {
        let is_own = entry.lines().any(|own| own.as_bytes() == line.trim_ascii());
        if !is_own {
            new.extend_from_slice(line);
        }
    }
    new
}

#[cfg(test)]
mod tests {
    use super::EntryChange::{Add, Remove};
    use super::*;

    #[test]
    fn adding_and_removing_keeps_other_bytes_and_links() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(!edit(&link, Remove).unwrap() && edit(&link, Add).is_err());
        for text in [&b""[..], b"# caf\xe9\r\nsearch lan\nnameserver 192.0.2.1"] {
            fs::write(&file, text).unwrap();
            assert!(edit(&link, Add).unwrap() && !edit(&link, Add).unwrap());
            assert_eq!(other_servers(&fs::read(&file).unwrap()), other_servers(text));
            assert!(edit(&link, Remove).unwrap() && link.is_symlink());
            assert_eq!(fs::read(&file).unwrap(), text);
        }
    }

    #[test]
    fn displaced_entry_returns_to_the_top() {
        let new = edited(b"nameserver 192.0.2.1\nnameserver 127.0.67.83\n", Add);
        assert_eq!(new, format!("{COMMENT}\nnameserver 127.0.67.83\nnameserver 192.0.2.1\n").as_bytes());
    }
}
