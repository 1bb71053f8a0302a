//! Pastes an agent's advice for Helm into a shell, and checks the variables that the chart then renders.

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use weave_k8s::programs::{in_repository, program};
use weave_netns::{AgentOptions, command, run_in_lab};

/// Values for the options that have a key in the chart, and whether the chart passes each on. It leaves out some defaults.
const SAMPLES: [(&str, &str, bool); 14] = [
    ("encrypt", "true", true),
    ("encrypt", "false", true),
    ("encrypt", "auto", true),
    ("gateway-nodes", "edge-1,edge-2", true),
    ("multicast", "true", true),
    ("multicast", "false", false),
    ("flow-log", "true", false),
    ("flow-log", "false", true),
    ("ipv6-prefix", "fd00:6::/64", true),
    ("ipv6-prefix", "off", true),
    ("tcp-port", "443", true),
    ("tcp-port", "off", true),
    ("no-masquerade", LIST, true),
    ("migrate-from", "flannel=10.244.0.0/16", true),
];
const LIST: &str = "10.1.0.0/16,10.2.0.0/16";

/// Returns the options of Helm in a text.
fn helm_options(advice: &str) -> Vec<&str> {
    let quoted = advice.split('`').map(|part| part.trim_start_matches("--reset-then-reuse-values "));
    quoted.filter(|part| part.starts_with("--set")).collect()
}

/// Renders the chart with options that change the `earlier` values.
fn render(earlier: &Value, options: &str) -> Result<String> {
    let mut shell = command::words("bash", ["-c", &format!(r#""$0" template "$1" --values - {options}"#)]);
    shell.arg(program("helm")?).arg(in_repository("deploy/chart"));
    command::succeed(shell, &earlier.to_string())
}

/// Checks that the agent has a variable once with this text, or not at all.
fn check_variable(rendered: &str, variable: &str, expected: Option<&str>) -> Result<()> {
    let (_, agent) = rendered.split_once(" containers:\n").context("the chart has no containers")?;
    let name = format!("  - name: {variable}\n");
    let lines = agent.split(&name).skip(1).filter_map(|rest| rest.lines().next());
    let found = Vec::from_iter(lines.map(|line| line.trim().trim_start_matches("value: ").trim_matches('"')));
    ensure!(found == expected.as_slice(), "{variable} is {found:?}, and not {expected:?}");
    Ok(())
}

fn check_setting(name: &str, variable: &str, options: &str) -> Result<()> {
    let earlier = json!({"env": {variable: "0"}});
    let paste = |value, expected| {
        check_variable(&render(&earlier, &options.replace("VALUE", value))?, variable, expected)
    };
    if name == "password" {
        return paste("", Some("valueFrom:"));
    }
    let samples = Vec::from_iter(SAMPLES.into_iter().filter(|(option, ..)| *option == name));
    if samples.is_empty() {
        return paste(LIST, Some(if options.ends_with("=true") { "true" } else { LIST }));
    }
    samples.into_iter().try_for_each(|(_, value, is_passed)| paste(value, is_passed.then_some(value)))
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn each_advice_for_helm_gives_the_agent_its_value() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        host.launch(&AgentOptions::secured().flag("--encrypt"))?;
        host.wait_ready()?;
        host.stop_agent()?;
        let wrapper = vec!["env".to_owned(), "INSTALLED_BY_HELM=true".to_owned()];
        host.launch(&AgentOptions { wrapper, ..AgentOptions::secured() })?;
        host.wait_ready()?;

        let settings: Value = serde_json::from_str(&host.weave(&["settings", "--json"])?)?;
        for (name, setting) in settings.as_object().context("no settings")? {
            let variable = setting["variable"].as_str().unwrap_or_default();
            match helm_options(setting["change"].as_str().unwrap_or_default()).first() {
                Some(options) => {
                    check_setting(name, variable, options).with_context(|| setting.to_string())?
                }
                None => ensure!(SAMPLES.iter().all(|(option, ..)| option != name), "no advice: {setting}"),
            }
        }

        let log = host.log();
        let kept = log.lines().find(|line| line.contains("keeping --encrypt")).context(log.clone())?;
        let [options] = helm_options(kept)[..] else { bail!("no way to end the encryption: {kept}") };
        for earlier in [json!({"encryption": {"enabled": true}}), json!({"env": {"WEAVE_ENCRYPT": true}})] {
            check_variable(&render(&earlier, options)?, "WEAVE_ENCRYPT", Some("auto"))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn off_is_accepted_although_yaml_reads_it_as_false() -> Result<()> {
    let rendered = render(&json!({"ipv6Prefix": false, "tcpPort": false}), "")?;
    check_variable(&rendered, "WEAVE_IPV6_PREFIX", Some("off"))?;
    check_variable(&rendered, "WEAVE_TCP_PORT", None)?;
    for key in ["ipv6Prefix", "tcpPort"] {
        ensure!(render(&json!({key: true}), "").is_err(), "{key} accepts true");
    }
    Ok(())
}
