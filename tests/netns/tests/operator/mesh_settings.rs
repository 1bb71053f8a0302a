//! The settings on which a mesh must agree: a new node inherits them, a restart keeps them, and the status names those that differ.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::program::Version;
use weave_netns::{AgentOptions, Host, eventually, probe, run_in_lab};

use crate::missing_policies::write_policy;

/// Starts the agent, or starts it again, with only these flags.
fn start(host: &Host, flags: &[&str]) -> Result<()> {
    if host.is_running()? {
        host.stop_agent()?;
    }
    host.launch(&AgentOptions::secured().flags(flags))?;
    host.wait_ready()
}

/// Returns the values in force of the settings with these names.
fn values(host: &Host, names: &[&str]) -> Result<Vec<String>> {
    let settings: Value = host.weave(&["settings", "--json"])?.parse()?;
    Ok(names.iter().map(|name| settings[name]["value"].as_str().unwrap_or_default().to_owned()).collect())
}

fn warnings(host: &Host) -> Result<Vec<String>> {
    Ok(serde_json::from_value(host.status(&[])?["warnings"].take())?)
}

/// Waits for a warning with this text. Returns the options that it advises.
fn wait_advice(host: &Host, text: &str) -> Result<Vec<String>> {
    eventually(&format!("{} warns of {text:?}", host.name()), || {
        let all = warnings(host)?;
        let warning = all.iter().find(|it| it.contains(text)).with_context(|| format!("{all:#?}"))?;
        Ok(warning.split('`').skip(1).step_by(2).map(str::to_owned).collect())
    })
}

fn wait_no_warning(host: &Host) -> Result<()> {
    eventually(&format!("{} has no warning", host.name()), || {
        let all = warnings(host)?;
        ensure!(all.is_empty(), "{all:#?}");
        Ok(())
    })
}

/// Returns what a node shows of the settings on which a mesh must agree.
fn shown_settings(host: &Host) -> Result<String> {
    let status = host.status(&[])?;
    let (node, encryption) = (&status["node"], &status["router"]["encryption"]["data"]);
    let has_multicast = host.try_weave(&["status", "multicast"])?.success();
    let has_domain = host.weave(&["dns-args"])?.contains("shop.internal");
    Ok(format!("{encryption} {} {} {has_multicast} {has_domain}", node["bridge"], node["ipv6_range"]))
}

fn wait_settings(host: &Host, expected: &str) -> Result<()> {
    eventually(&format!("{} has {expected}", host.name()), || {
        let shown = shown_settings(host)?;
        ensure!(shown == expected, "it has {shown}");
        Ok(())
    })
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn each_way_to_join_inherits_all_settings() {
    const OPTIONS: &str = "--encrypt --multicast --second-names --ipalloc-range=10.90.0.0/16 --ipv6-prefix=fd00:6::/64 \
                           --dns-domain=shop.internal";
    const INHERITED: &str = r#""enabled" "weave2" "fd00:6::a5a:0/112" true true"#;
    run_in_lab(|lab| {
        let founder = lab.host("founder")?;
        start(&founder, &OPTIONS.split(' ').collect::<Vec<_>>())?;
        let (command, token) = (founder.weave(&["token"])?, founder.token()?);
        let printed: Vec<_> = command.split_whitespace().skip(2).collect();
        ensure!(printed.last() == Some(&token.as_str()), "{command}");

        let (pasted, released) = (lab.host("pasted")?, lab.host("released")?);
        released.install(Version::Released, Version::Released)?;
        start(&pasted, &printed)?;
        start(&released, &printed)?;
        let (by_variable, by_file) = (lab.host("variable")?, lab.host("file")?);
        let wrapper = vec!["env".to_owned(), format!("WEAVE_TOKEN={token}")];
        by_variable.launch(&AgentOptions { wrapper, ..AgentOptions::secured() })?;
        let file = by_file.folder().join("token");
        std::fs::write(&file, &command)?;
        start(&by_file, &[&format!("--token-file={}", file.display())])?;
        lab.hosts().iter().try_for_each(|host| wait_settings(host, INHERITED))?;
        ensure!(by_file.setup_cni()?.contains("weave-net2"), "the plugin has its usual name");

        for host in [&pasted, &by_variable, &by_file] {
            start(host, &[])?;
            wait_settings(host, INHERITED)?;
        }
        let (one, other) = (pasted.pod("one")?, by_file.pod("other")?);
        eventually("pods connect", || probe::ping(one.ns(), other.address()))?;
        lab.hosts().iter().try_for_each(|host| wait_no_warning(host))?;

        let own = ["--encrypt=false", "--multicast=false", "--ipv6-prefix=off", "--dns-domain=weave.local"];
        start(&by_variable, &own)?;
        start(&pasted, &[&printed[..], &own].concat())?;
        for host in [&by_variable, &pasted] {
            wait_settings(host, r#""disabled" "weave2" null false false"#)?;
        }

        start(&pasted, &["--ipv6-prefix=auto"])?;
        start(&pasted, &[])?;
        ensure!(
            values(&pasted, &["ipv6-prefix"])? == ["auto"],
            "the token has replaced the node's own value"
        );

        by_file.stop_agent()?;
        std::fs::write(by_file.data_dir().join("mesh-options"), "damaged")?;
        by_file.relaunch()?;
        let (status, log) = by_file.wait_ended()?;
        ensure!(status.code() == Some(1) && log.contains("start with a new token"), "{status}: {log}");
        start(&by_file, &["--token", &token])?;
        wait_settings(&by_file, INHERITED)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn forgotten_options_stay_in_force_until_they_are_switched_off() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        let folder = host.create_policy_dir()?.display().to_string();
        let (names, given): (Vec<_>, Vec<_>) = [
            ("encrypt", "true"),
            ("policy-dir", &folder),
            ("ipv6-prefix", "auto"),
            ("tcp-port", "8443"),
            ("no-fastdp", "true"),
            ("no-shortcut", "true"),
            ("forward-accept", "never"),
            ("accelerate", "never"),
        ]
        .into_iter()
        .unzip();
        start(&host, &[])?;
        let defaults = values(&host, &names)?;
        let options =
            Vec::from_iter(names.iter().zip(&given).map(|(name, value)| format!("--{name}={value}")));
        start(&host, &Vec::from_iter(options.iter().map(String::as_str)))?;

        start(&host, &[])?;
        start(&host, &[])?;
        ensure!(values(&host, &names)? == given, "{}", host.weave(&["settings"])?);
        ensure!(host.status(&[])?["router"]["encryption"]["data"] == "enabled");
        ensure!(host.weave(&["token"])?.contains("--encrypt"), "a new node would not encrypt");
        wait_no_warning(&host)?;

        let log = host.log();
        let advice = log.lines().filter(|line| line.contains("of an earlier start; to end it"));
        let advised = BTreeSet::from_iter(advice.filter_map(|line| line.split('`').nth(1)));
        start(&host, &Vec::from_iter(advised))?;
        start(&host, &[])?;
        ensure!(values(&host, &names)? == defaults, "{}", host.weave(&["settings"])?);
        wait_no_warning(&host)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn encryption_and_policies_outlast_a_damaged_record_of_the_options() {
    run_in_lab(|lab| {
        let (a, b) = (lab.host("a")?, lab.host("b")?);
        let folder = a.folder().join("policies");
        std::fs::create_dir(&folder)?;
        let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed, namespace: lab}, spec: {podSelector: {}}}";
        std::fs::write(folder.join("closed.yaml"), policy)?;
        start(&a, &["--encrypt", "--policy-dir", &folder.display().to_string()])?;
        start(&b, &["--token", &a.token()?, "--no-policies"])?;
        let (one, other) = (a.pod("one")?, b.pod("other")?);
        eventually("pods connect", || probe::ping(one.ns(), other.address()))?;

        a.stop_agent()?;
        std::fs::write(a.data_dir().join("expected-options.json"), "damaged")?;
        start(&a, &[])?;
        ensure!(values(&a, &["encrypt"])? == ["true"]);
        eventually("the policy is in force", || {
            let shown = a.try_weave(&["status", "policy"])?.output();
            ensure!(shown.contains("closed"), "{shown}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs Chromium: make test-system"]
fn nodes_that_differ_are_named_on_both_sides() {
    run_in_lab(|lab| {
        let (a, b, c) = (lab.host("a")?, lab.host("b")?, lab.host("c")?);
        start(&a, &[])?;
        for host in [&b, &c] {
            start(host, &["--token", &a.token()?, "--no-policies"])?;
        }
        let policy_dir = write_policy(&a)?;
        start(&a, &["--encrypt", "--multicast", "--dns-domain=shop.internal", &policy_dir])?;

        let pair = "packets between b and c can travel unencrypted";
        wait_advice(
            &a,
            "multicast does not reach the peers that have it off: this peer has it on, b has it off, c has it off;",
        )?;
        wait_advice(&a, ", b has none, c has none;")?;
        ensure!(
            wait_advice(&b, "another DNS domain: this peer has weave.local, a has shop.internal;")?
                == ["--dns-domain=DOMAIN"]
        );
        wait_advice(&b, pair)?;
        let advised = [
            wait_advice(&a, pair)?,
            wait_advice(
                &a,
                "another DNS domain: this peer has shop.internal, b has weave.local, c has weave.local;",
            )?,
            wait_advice(&b, "this peer has it off, a has it on;")?,
            vec![policy_dir],
        ];
        ensure!(a.weave(&["status"])?.contains("travel encrypted, but not those between b and c)"));
        crate::ui::open(&a)?.wait_text("#trouble", &["between b and c can travel unencrypted"])?;
        let checked = eventually("the check passes", || a.weave(&["check"]))?;
        ensure!(checked.contains("warning b and c") && !checked.contains("All is well"), "{checked}");
        ensure!(b.weave(&["token"])?.contains("--encrypt"), "a new node would not encrypt");

        let advised = advised.map(|options| options[0].clone());
        for host in [&b, &c] {
            start(host, &advised.each_ref().map(String::as_str))?;
        }
        a.wait_connected(&[&b, &c])?;
        lab.hosts().iter().try_for_each(|host| wait_no_warning(host))
    });
}
