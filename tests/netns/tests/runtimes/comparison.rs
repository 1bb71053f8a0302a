//! Runs one application on the bridges of its runtime and across two nodes, and compares which server each name leads to.
//!
//! Each difference in these tests is a row of "Differences from one host" in docs/tasks/containers.md.

mod docker;
mod generated;
mod podman;

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Result, ensure};
use weave_netns::command::{self, ChildGuard};
use weave_netns::lab::OUTSIDE;
use weave_netns::program::Version;
use weave_netns::{Docker, Host, Lab, eventually};

/// The answer if a name is unknown, or its server is out of reach.
const NOBODY: &str = "";

/// A name, and the servers that it leads to on one host and across nodes.
type Question<'a> = (&'a str, [&'a str; 2]);

/// Where the application runs. It is the index of the answer in a [`Question`].
#[derive(Debug, Clone, Copy)]
enum Layout {
    OneHost,
    TwoNodes,
}

/// A locked mesh, and an outside server that has all names below `example.test`.
struct Scene {
    hosts: [Arc<Host>; 2],
    _outside: [ChildGuard; 2],
}

impl Scene {
    fn new(lab: &Lab) -> Result<Self> {
        Self::with_member(lab, Version::Today)
    }

    /// The second node runs this version.
    fn with_member(lab: &Lab, version: Version) -> Result<Self> {
        let start = |line: &str| lab.underlay().start(command::line(line)).map(ChildGuard);
        let resolver = start(&format!(
            "env dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --bind-interfaces \
             --listen-address={OUTSIDE} --local=/#/ --address=/example.test/{OUTSIDE}"
        ))?;
        let server = start("busybox nc -ll -p 80 -e echo outside")?;
        let resolv_conf = lab.scratch().join("resolv.conf");
        std::fs::write(&resolv_conf, format!("nameserver {OUTSIDE}\n"))?;
        let flags = |host: &Host| {
            let podman = format!("--podman-api={}/podman.sock", host.folder().display());
            [Docker::agent_flag(host), podman, format!("--resolv-conf={}", resolv_conf.display())]
        };
        let hosts = [lab.host("a")?, lab.host("b")?];
        let [admin, member] = &hosts;
        member.install(version, version)?;
        admin.found_locked(&flags(admin).each_ref().map(String::as_str))?;
        member.join(&admin.invite(&[])?, &flags(member).each_ref().map(String::as_str))?;
        hosts.iter().try_for_each(|host| host.setup_cni().map(drop))?;
        Ok(Self { hosts, _outside: [resolver, server] })
    }
}

const fn same<'a>(name: &'a str, server: &'a str) -> Question<'a> {
    (name, [server, server])
}

/// Waits until a container gets the answers of a layout. `exec` runs a program in it, which asks all questions at once.
fn ask(layout: Layout, questions: &[Question<'_>], exec: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
    let names = Vec::from_iter(questions.iter().map(|(name, _)| *name)).join(" ");
    let script =
        format!("for name in {names}; do echo \"$name=$(nc -w 2 $name 80 2>/dev/null)\" & done; wait");
    let expected: BTreeSet<_> =
        questions.iter().map(|(name, servers)| format!("{name}={}", servers[layout as usize])).collect();
    eventually(&format!("the answers are those of {layout:?}"), || {
        let found: BTreeSet<_> = exec(&["sh", "-c", &script])?.lines().map(str::to_owned).collect();
        ensure!(found == expected, "{:?} instead of {:?}", &found - &expected, &expected - &found);
        Ok(())
    })
}
