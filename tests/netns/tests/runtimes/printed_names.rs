//! Collects the names that commands print for a container of Docker, and gives each to all other commands.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use weave_netns::{Docker, Host, eventually};

/// The only container of a mesh that is called `db`.
pub(crate) struct Database<'a> {
    pub(crate) home: &'a Host,
    pub(crate) docker: &'a Docker,
    pub(crate) namespace: &'a str,
    pub(crate) other_node: &'a Host,
    /// A container that may connect to it.
    pub(crate) client: &'a str,
    pub(crate) has_policies: bool,
}

impl Database<'_> {
    pub(crate) fn check_all_names(&self) -> Result<()> {
        let Self { home, other_node, client, namespace, .. } = *self;
        let row = home.weave(&["ps", "db"])?;
        let address = row.split([' ', '/']).nth(2).context("no address")?;
        let mut names = self.printed_names(&row)?;
        names.extend([address.to_owned(), format!("db.{namespace}"), "DB.Weave.Local.".to_owned()]);
        ensure!(names.len() >= 8, "{names:?}");

        let container = if namespace == "default" { "db".to_owned() } else { format!("{namespace}-db-1") };
        let trace = run(other_node, &format!("trace {client} db"))?;
        ensure!(trace.contains(&format!(" {namespace}/{container} (")), "{trace}");

        // Each command gives the same answer for each name, and on both nodes.
        let mut commands = vec![
            (format!("trace {client} NAME"), "answer".to_owned()),
            ("flows --to NAME".to_owned(), format!("{namespace}/db")),
            ("dns-lookup NAME".to_owned(), format!("{address}\n")),
        ];
        if self.has_policies {
            commands.push((format!("policy why {client} NAME 80"), format!("=> {namespace}/{container} ")));
            commands.push(("status policy NAME".to_owned(), format!("to {namespace}/{container} ")));
        }
        for name in &names {
            for (command, expected) in &commands {
                for host in [home, other_node] {
                    let output = run(host, &command.replace("NAME", name))?;
                    ensure!(output.contains(expected), "{command} with {name} on {}: {output}", host.name());
                }
            }
            ensure!(home.weave(&["ps", name])? == row, "ps {name}");
            let remote = other_node.try_weave(&["ps", name])?.stderr;
            ensure!(remote.contains(&format!("is on the node {}", home.name())), "{remote}");
            self.check_changing_commands(name, address)?;
        }
        Ok(())
    }

    /// Returns the ID and the addresses in the container's row of `weave ps`, and each word with `db` that a command prints.
    fn printed_names(&self, row: &str) -> Result<BTreeSet<String>> {
        let Self { home, client, .. } = *self;
        let mut printed = run(home, "status dns")? + &run(home, &format!("trace {client} db"))?;
        printed += &eventually("the log has the container", || {
            let flows = run(home, "flows")?;
            ensure!(flows.contains("/db "), "{flows}");
            Ok(flows)
        })?;
        if self.has_policies {
            for command in
                ["status policy", &format!("status policy {client}"), &format!("policy why {client} db 80")]
            {
                printed += &run(home, command)?;
            }
        }
        let words = printed.split_whitespace().map(|word| word.trim_matches([',', ':', '(', ')']));
        let names = words.filter(|word| word.split(['/', '-', '[']).any(|part| part == "db"));
        let mut cells: Vec<_> = row.split_whitespace().collect();
        let _mac = cells.remove(1);
        Ok(names.chain(cells).map(str::to_owned).collect())
    }

    /// Runs the commands that ask Docker, next to its daemon.
    fn check_changing_commands(&self, name: &str, address: &str) -> Result<()> {
        let Self { home, docker, .. } = *self;
        let weave = format!("{} --run-dir={}", home.agent_program().display(), home.run_dir().display());
        ensure!(docker.run(&format!("{weave} attach {name}"))?.contains(address), "attach {name}");
        let refusal = docker.try_run(&format!("{weave} detach {name}"))?.stderr;
        ensure!(refusal.contains("it has no interface ethwe"), "{refusal}");
        for (command, is_listed) in [("dns-add", true), ("dns-remove", false)] {
            docker.run(&format!("{weave} {command} {name} -h further"))?;
            eventually("the name has changed", || {
                let listed = run(home, "status dns")?;
                ensure!(listed.contains("further ") == is_listed, "{command} {name}: {listed}");
                Ok(())
            })?;
        }
        Ok(())
    }
}

/// Checks the messages for a mistyped name, and for `web`, which the projects `shop` and `blog` both have on `home`.
pub(crate) fn check_unclear_names(home: &Host, other_node: &Host) -> Result<()> {
    let candidates = &["shop/shop-web-1", "blog/blog-web-1"][..];
    for (host, command, code, expected) in [
        (other_node, "trace web db", 2, candidates),
        (other_node, "trace shop/db web:7000", 0, &["shop-web-1"]),
        (other_node, "trace blog/web db", 2, &["no reachable node runs blog/db", "write shop/db"]),
        (other_node, "policy why web db 80", 2, candidates),
        (other_node, "policy why shop/db web 80", 0, &["=> shop/shop-web-1 "]),
        (other_node, "policy why blog/web db 80", 2, &["no reachable node runs blog/db"]),
        (other_node, "policy why shop/web db.blog.weave.local 80", 2, &["no container or service"]),
        (other_node, "policy why shop/web dbb.shop 80", 0, &["for an outside host of that name"]),
        (other_node, "policy why shop/web a.node 22", 0, &["=> 10."]),
        (other_node, "flows --node b.node --to db.shpo", 0, &["Did you mean shop/db?"]),
        (other_node, "flows --to 169.254.67.83", 0, &["use `--port 53`"]),
        (other_node, "flows --namespace shop,blog", 0, &["takes one namespace"]),
        (other_node, "status policy web", 2, candidates),
        (home, "dns-add web -h further", 1, candidates),
        (other_node, "trace wbe db", 2, &["Did you mean web?"]),
        (other_node, "policy why wbe db 80", 2, &["Did you mean web?"]),
        (other_node, "status policy wbe", 2, &["Did you mean web?"]),
        (other_node, "flows --from shop/wbe", 0, &["Did you mean shop/web?"]),
        (other_node, "flows --namespace shpo", 0, &["Did you mean shop?"]),
        (other_node, "flows --namespace Shop --port 7000/tcp --since 1H30m", 0, &["shop/db"]),
        (other_node, "flows --namespace shop --port 7000/udp", 0, &["No flows."]),
        (other_node, "flows --to https://10.Crates.IO./x", 0, &["10.crates.io ("]),
    ] {
        let finished = host.try_weave(&Vec::from_iter(command.split(' ')))?;
        let output = finished.output();
        ensure!(
            finished.code == Some(code) && expected.iter().all(|it| output.contains(it)),
            "{command}: {finished:?}"
        );
        ensure!(!output.contains("cluster") && !output.contains("hostNetwork"), "{command}: {output}");
    }
    Ok(())
}

/// Gives `named` the beginning of the ID of `db` as a name. Docker takes that for `db`, and weave must not.
pub(crate) fn check_name_wins_over_id(host: &Host, docker: &Docker, named: &str) -> Result<()> {
    let weave = format!("{} --run-dir={}", host.agent_program().display(), host.run_dir().display());
    let name = &run(host, "ps db")?[..9];
    docker.run(&format!("{weave} dns-add {named} -h {name}"))?;
    let attach = |name: &str| docker.run(&format!("{weave} attach {name}"));
    ensure!(attach(name)? == attach(named)?, "{name} has selected another container");
    Ok(())
}

fn run(host: &Host, line: &str) -> Result<String> {
    host.weave(&Vec::from_iter(line.split(' ')))
}
