//! `weave launch` with the settings file of the systemd unit.

use clap::Arg;

use super::*;
use crate::values::is_switch;

/// Launches an agent with this file, and with the variables that systemd takes from it. Returns its settings and its warnings.
fn launched_by_systemd(file: &str) -> (String, String) {
    let assignments = file.lines().filter_map(|line| line.split_once('='));
    let mut variables: Vec<_> = assignments.filter(|(name, _)| !name.contains([' ', '-', '#'])).collect();
    variables.push(("TEST_SERVICE_SETTINGS", file));
    let output = launched_with(&variables);
    let settings = output
        .lines()
        .find_map(|line| line.split_once("Done "))
        .unwrap_or_else(|| panic!("{file}: {output}"))
        .1;
    let (before, rest) = settings.split_once("notes: [").unwrap();
    let (notes, after) = rest.split_once(']').unwrap();
    (format!("{before}{after}"), notes.to_owned())
}

/// Returns a valid value that is not the default.
fn other_value(option: &Arg) -> String {
    let is_default = |value: &str| option.get_default_values().iter().any(|default| default == value);
    if is_switch(option) {
        return (!is_default("true")).to_string();
    }
    if let Some(choice) = option.get_possible_values().iter().find(|it| !is_default(it.get_name())) {
        return choice.get_name().to_owned();
    }
    String::from(match option.get_value_names().unwrap()[0].as_str() {
        "TOKEN" => "weave-join-3iXHEDEKMTkyLjAuMi4xOjY3ODMKZXhhbXBsZQo",
        "N" | "PORT" | "BYTES" | "PACKETS" | "SECONDS" => "1400",
        "CIDR" | "CIDRS" => "10.128.0.0/16",
        "PREFIX" => "auto",
        "MODE" => "observer",
        "ADDR" => "127.0.0.1:7000",
        "ADDRESSES" => "192.0.2.53",
        "SOCKET" => "unix:///run/other.sock",
        "NETWORK" => "flannel",
        _ => "example.org",
    })
}

#[test]
fn every_variable_takes_effect_through_the_file_or_is_named() {
    let command = command();
    let launch = command.find_subcommand("launch").unwrap();
    for name in args::variables() {
        let has_name = |option: &&Arg| option.get_env().is_some_and(|found| *found == *name);
        let option = command.get_arguments().chain(launch.get_arguments()).find(has_name);
        let needed = if name == "WEAVE_IPV6_ONLY" { "WEAVE_IPV6_PREFIX=auto\n" } else { "" };
        // The variables of other commands must not keep the agent from starting either.
        let value = option.map_or_else(|| "true".to_owned(), other_value);
        let (settings, notes) = launched_by_systemd(&format!("{needed}{name}={value}\n"));
        assert!(option.is_none() || settings != launched_by_systemd(needed).0, "{name} changes nothing");
        assert!(notes.is_empty() || notes.contains(&format!("{name} is only for Kubernetes")), "{notes}");
    }
}

#[test]
fn line_without_effect_is_named_and_its_advice_works() {
    let (plain, encrypting) = (launched_by_systemd(""), launched_by_systemd("WEAVE_ENCRYPT=1"));
    for line in
        ["EXTRA_ARGS=--encrypt", "WEAVE_ENCRYPT: true", "--encrypt", "set WEAVE_ENCRYPT=1", "WEAVE_ENCRYPT"]
    {
        let (settings, note) = launched_by_systemd(&format!("# comment\n{line}\n"));
        assert!(
            settings == plain.0 && note.contains("line 2 of /etc/weave/weave.env has no effect"),
            "{note}"
        );
        let advised = note.trim_end_matches('"').rsplit(' ').next().unwrap();
        assert_eq!(launched_by_systemd(advised), encrypting);
    }
}

#[test]
fn each_line_gets_one_warning_without_its_secret() {
    for line in [
        "hunter2",
        "hunter2==",
        "--password=hunter2",
        "PASSWORD=hunter2",
        "WEAVE_PASWORD=hunter2",
        "--port 1",
    ] {
        let (_, notes) = launched_by_systemd(line);
        assert!(notes.matches('"').count() == 2 && !notes.contains("hunter2"), "{line}: {notes}");
    }
}

#[test]
fn valid_files_cause_no_warning() {
    let packaged = fs::read_to_string(documentation::root().join("deploy/package/weave.env")).unwrap();
    let continued = "WEAVE_PEERS=\"a\n b\n c\"\nWEAVE_PEERS=a \\\n b \\\n c\n";
    for file in [
        &packaged,
        continued,
        "; comment\r\n\r\nRUST_BACKTRACE=1\r\nEXTRA_ARGS=\r\n",
        "NO_PROXY=a\nno_proxy=a",
    ] {
        assert_eq!(launched_by_systemd(file).1, "", "{file}");
    }
}
