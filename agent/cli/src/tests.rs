//! Tests commands against a fake agent: output, errors and exit status.

use std::cell::RefCell;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::json;
use tempfile::TempDir;
use tokio::sync::oneshot;
use weave_api::control::ControlSocket;
use weave_api::control::fake::FakeAgent;
use weave_diagnose::doctor;
use weave_diagnose::weave_net::WeaveNetPaths;
use weave_os::VERSION;
use weave_proto::local::control::SOCKET;
use weave_proto::local::status::Status;
use weave_status::render::View;
use weave_status::samples::sample;

use super::args::command;
use super::backend::{LeftoverAction, ResetItem, ResetOutcome};
use weave_settings::Settings;
use weave_settings::sources::Invocation;

use super::*;

mod configuration;
mod documentation;
mod examine;
mod kubectl;
mod large_mesh;
mod live_policy;
mod members;
mod names;
mod observed;
mod policy;
mod policy_input;
mod resolver;
mod service_settings;
mod traces;
mod values;
mod weave_net;

/// Records its calls.
#[derive(Default)]
struct FakeBackend {
    launched: RefCell<Vec<Settings>>,
    reset: RefCell<Vec<ResetPaths>>,
    fails: bool,
    findings: Vec<doctor::Finding>,
}

fn run_on(
    words: impl IntoIterator<Item = OsString>,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> Exit {
    finish(execute(words, backend, terminal), terminal)
}

impl Backend for FakeBackend {
    fn service_settings(&self) -> ServiceSettings {
        ServiceSettings::new(
            std::env::var_os("TEST_SERVICE_SETTINGS").unwrap_or_default().into_encoded_bytes(),
        )
    }

    fn has_only_docker(&self) -> bool {
        false
    }

    fn try_shim(&self, _: &weave_proto::Names, _: &Path) -> Result<(), Box<dyn std::error::Error>> {
        Ok(())
    }

    fn is_privileged(&self) -> bool {
        true
    }

    fn check(&self, own: Invocation) -> anyhow::Result<Vec<String>> {
        Ok(own.settings.notes)
    }

    fn launch(&self, own: Invocation) -> anyhow::Result<()> {
        self.launched.borrow_mut().push(own.settings);
        if self.fails {
            return Err(anyhow::anyhow!("address in use").context("cannot listen on 0.0.0.0:6783"));
        }
        Ok(())
    }

    fn reset(&self, paths: &ResetPaths) -> Vec<ResetItem> {
        self.reset.borrow_mut().push(paths.clone());
        let outcome = if self.fails { Err("device busy".into()) } else { Ok(ResetOutcome::Removed) };
        vec![ResetItem { what: "bridge weave".to_owned(), outcome }]
    }

    fn attached_containers(&self) -> Result<usize, weave_kernel::KernelError> {
        Ok(0)
    }

    fn handle_leftovers(&self, _: &WeaveNetPaths, action: LeftoverAction) -> io::Result<Vec<ResetItem>> {
        if self.fails {
            return Err(io::Error::other("not permitted"));
        }
        let outcome =
            Ok(if action == LeftoverAction::Remove { ResetOutcome::Removed } else { ResetOutcome::Kept });
        Ok(vec![ResetItem { what: "device vethwe-bridge".to_owned(), outcome }])
    }

    fn examine(&self, _: &doctor::Node) -> Vec<doctor::Finding> {
        self.findings.clone()
    }
}

struct Output {
    exit: Exit,
    out: String,
    err: String,
}

fn weave(backend: &FakeBackend, args: &[&str]) -> Output {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let args = std::iter::once("weave").chain(args.iter().copied()).map(OsString::from);
    let exit = run_on(
        args,
        backend,
        &mut Terminal { out: &mut out, err: &mut err, is_err_terminal: false, is_interactive: false },
    );
    Output { exit, out: String::from_utf8(out).unwrap(), err: String::from_utf8(err).unwrap() }
}

/// A fake agent that serves its socket until it receives a shutdown request.
struct Node {
    dir: TempDir,
    agent: FakeAgent,
    _runtime: tokio::runtime::Runtime,
}

impl Node {
    fn serving(agent: FakeAgent) -> Self {
        Self::serving_at(tempfile::tempdir().unwrap(), agent)
    }

    fn serving_at(dir: TempDir, agent: FakeAgent) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let socket = runtime.block_on(async { ControlSocket::bind(dir.path()).unwrap() });
        let (end, ended) = oneshot::channel::<()>();
        let (feed, control) = (agent.status(), agent.clone());
        agent.on_shutdown(end);
        runtime.spawn(async move {
            tokio::select! {
                () = socket.serve(feed, control) => {}
                _ = ended => {}
            }
        });
        Self { dir, agent, _runtime: runtime }
    }

    fn run_dir(&self) -> &str {
        self.dir.path().to_str().unwrap()
    }

    fn weave(&self, args: &[&str]) -> Output {
        weave(&FakeBackend::default(), &[&["--run-dir", self.run_dir()], args].concat())
    }
}

fn node() -> Node {
    Node::serving(FakeAgent::new(sample()))
}

#[test]
fn status_prints_each_part_as_text_or_json() {
    let node = node();
    for (args, view) in [
        (&["status"][..], View::Summary),
        (&["status", "connections"], View::Connections),
        (&["status", "peers"], View::Peers),
        (&["status", "ipam"], View::Ipam),
        (&["status", "targets"], View::Targets),
    ] {
        let output = node.weave(args);
        assert_eq!(
            (output.exit, output.out, output.err.as_str()),
            (Exit::Done, render::text(&sample(), view), "")
        );
        let output = node.weave(&[args, &["--json"]].concat());
        assert_eq!((output.exit, output.out), (Exit::Done, render::json(&sample(), view).unwrap()));
    }
}

#[test]
fn commands_of_other_tools_name_their_counterpart() {
    for (typed, meant) in
        [("up", "launch"), ("join", "invite"), ("ls", "nodes"), ("ping", "check"), ("ip", "ps")]
    {
        let output = weave(&FakeBackend::default(), &[typed]);
        assert_eq!(output.exit, Exit::Usage);
        assert!(
            output.err.contains(&format!("`weave {meant}`")) && !output.err.contains("similar"),
            "{}",
            output.err
        );
    }
}

#[test]
fn run_dir_is_accepted_before_and_after_the_command() {
    let node = node();
    let output = weave(&FakeBackend::default(), &["status", "--run-dir", node.run_dir()]);
    assert_eq!(output.exit, Exit::Done, "{}", output.err);
}

#[test]
fn status_of_an_agent_that_is_not_ready_exits_with_4() {
    let node = node();
    node.agent.change(|status| status.waiting_for = vec!["waiting for an address".to_owned()]);
    let output = node.weave(&["status"]);
    assert_eq!((output.exit, output.err.as_str()), (Exit::NotReady, ""));
    assert!(output.out.contains("Ready: no, waiting for an address"), "{}", output.out);
    assert_eq!(node.weave(&["status", "peers"]).exit, Exit::Done);
}

#[test]
fn strict_status_exits_with_6_if_a_ready_agent_has_problems() {
    let node = node();
    assert_eq!(node.weave(&["status"]).exit, Exit::Done);
    let output = node.weave(&["status", "--strict"]);
    assert_eq!((output.exit, output.out), (Exit::Problems, render::text(&sample(), View::Summary)));
    node.agent.change(|status| status.problems.clear());
    assert_eq!(node.weave(&["status", "--strict"]).exit, Exit::Done);
    node.agent.change(|status| status.waiting_for = vec!["waiting for an address".to_owned()]);
    assert_eq!(node.weave(&["status", "--strict"]).exit, Exit::NotReady);
}

#[test]
fn commands_without_a_running_agent_explain_how_to_start_it() {
    let dir = tempfile::tempdir().unwrap();
    let run_dir = dir.path().to_str().unwrap();
    let args: [&[&str]; 7] = [
        &["status"],
        &["report"],
        &["ps"],
        &["connect", "10.0.0.1"],
        &["forget", "10.0.0.1"],
        &["rmpeer", "node1"],
        &["prime", "--timeout", "0"],
    ];
    for args in args {
        let output = weave(&FakeBackend::default(), &[args, &["--run-dir", run_dir]].concat());
        assert_eq!((output.exit, output.out.as_str()), (Exit::NotRunning, ""), "{args:?}");
        let expected = format!(
            "weave: cannot reach the agent at {run_dir}/weave.sock: is it running? Start it with `weave launch`, \
             then wait for it with `weave prime`\n"
        );
        assert_eq!(output.err, expected);
    }
}

#[test]
fn malformed_answers_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let listener = std::os::unix::net::UnixListener::bind(dir.path().join("weave.sock")).unwrap();
    let answering = |answer: &'static str| {
        let listener = listener.try_clone().unwrap();
        let thread = std::thread::spawn(move || {
            let mut client = io::BufReader::new(listener.accept().unwrap().0);
            io::BufRead::read_line(&mut client, &mut String::new()).unwrap();
            client.get_mut().write_all(answer.as_bytes()).unwrap();
        });
        let output = weave(&FakeBackend::default(), &["--run-dir", dir.path().to_str().unwrap(), "status"]);
        thread.join().unwrap();
        assert_eq!(output.exit, Exit::Failed);
        output.err
    };
    assert!(answering("hello\n").contains("do both have the same version?"));
    assert!(answering("{\"done\":{\"message\":\"x\"}}\n").contains("do both have the same version?"));
    assert!(answering("{\"done\"").contains("the answer is incomplete"));
    assert!(answering("").contains("the answer is incomplete"));
}

#[test]
fn connect_and_forget_change_targets_and_print_the_answer() {
    let node = node();
    let output = node.weave(&["connect", "10.0.0.7", "[fd00::7]:7000"]);
    assert_eq!((output.exit, output.out.as_str()), (Exit::Done, "looking for 10.0.0.7, [fd00::7]:7000\n"));
    let output = node.weave(&["forget", "10.0.0.7", "--json"]);
    assert_eq!(output.out, "{\"message\":\"looking for 10.0.0.7 no longer\"}\n");
    let output = node.weave(&["connect", "--replace"]);
    assert_eq!(output.exit, Exit::Done, "{}", output.err);
    assert_eq!(node.weave(&["status", "targets"]).out, "");
}

#[test]
fn weave_net_names_get_a_note_instead_of_a_suggestion() {
    for args in [&["setup"][..], &["start"], &["env"]] {
        let output = weave(&FakeBackend::default(), args);
        assert_eq!(output.exit, Exit::Usage);
        assert!(output.err.contains("note: ") && !output.err.contains("tip: "), "{args:?}: {}", output.err);
    }
    assert!(weave(&FakeBackend::default(), &["statu"]).err.contains("tip: "));
}

#[test]
fn rmpeer_continues_after_a_refusal() {
    let node = node();
    let output = node.weave(&["rmpeer", "--yes", "node3", "node2", "node8"]);
    assert_eq!(output.exit, Exit::Failed);
    assert_eq!(output.out, "349526 IPs taken over from node3\n");
    assert!(output.err.contains("cannot remove \"node2\": 7a:3f:00:00:00:02 is alive"), "{}", output.err);
    assert!(output.err.contains("cannot remove \"node8\": no peer is called \"node8\""), "{}", output.err);
    let output = node.weave(&["rmpeer", "--yes", "--json", "node3", "node8"]);
    let outcomes: serde_json::Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(outcomes[0]["done"]["message"], "349526 IPs taken over from node3");
    assert_eq!(outcomes[1]["failed"]["code"], "not-found");
    assert_eq!((output.exit, output.err.as_str()), (Exit::Failed, ""));
}

#[test]
fn rmpeer_needs_a_confirmation_even_with_force() {
    let output = node().weave(&["rmpeer", "--force", "node3"]);
    assert_eq!((output.exit, output.out.as_str()), (Exit::Usage, ""));
    assert!(output.err.contains("add --yes"), "{}", output.err);
}

#[test]
fn forced_rmpeer_removes_no_connected_peer() {
    let output = node().weave(&["rmpeer", "--yes", "--force", "node3", "node2"]);
    assert_eq!((output.exit, output.out.as_str()), (Exit::Failed, "349526 IPs taken over from node3\n"));
}

#[test]
fn ps_and_report_find_containers_and_values_by_name() {
    let node = node();
    assert_eq!(node.weave(&["ps"]).out, render::ps(&sample(), &[]));
    assert_eq!(node.weave(&["ps", "a1b2"]).out, "a1b2c3d4e5f6 8e:10:00:00:00:02 10.32.0.2/12\n");
    let output = node.weave(&["ps", "a1b2", "ffff"]);
    assert_eq!((output.exit, output.out.as_str()), (Exit::Failed, ""));
    assert!(output.err.contains("no container \"ffff\""), "{}", output.err);
    let json: serde_json::Value = serde_json::from_str(&node.weave(&["ps", "--json"]).out).unwrap();
    assert_eq!(json[0]["container"], "weave:expose");
    assert_eq!(node.weave(&["report", "-f", "/ipam/range"]).out, "10.32.0.0/12\n");
    let output = node.weave(&["report", "-f", "/ipam/rnage"]);
    assert_eq!(output.exit, Exit::Failed);
    assert!(output.err.contains("range"), "{}", output.err);
    let whole: Status = serde_json::from_str(&node.weave(&["report"]).out).unwrap();
    assert_eq!(whole, render::for_output(&sample()));
}

#[test]
fn prime_waits_for_addresses() {
    let node = node();
    assert_eq!(node.weave(&["prime"]).exit, Exit::Done);
    node.agent.change(|status| {
        let ipam = status.ipam.as_mut().unwrap();
        (ipam.ready, ipam.state) = (false, "awaiting consensus".to_owned());
    });
    let output = node.weave(&["prime", "--timeout", "0"]);
    assert_eq!(output.exit, Exit::NotReady);
    assert_eq!(output.err, "weave: no addresses yet: awaiting consensus\n");
}

#[test]
fn prime_waits_until_the_kernel_has_the_settings() {
    let node = node();
    node.agent.change(|status| status.node.mtu = None);
    assert_eq!(node.weave(&["prime", "--timeout", "0"]).exit, Exit::NotReady);
}

#[test]
fn prime_waits_for_an_agent_that_is_still_starting() {
    let dir = tempfile::tempdir().unwrap();
    let run_dir = dir.path().to_str().unwrap().to_owned();
    let prime = std::thread::spawn(move || weave(&FakeBackend::default(), &["--run-dir", &run_dir, "prime"]));
    // Long enough for the first request to fail.
    std::thread::sleep(prime::POLL_INTERVAL / 2);
    let _node = Node::serving_at(dir, FakeAgent::new(sample()));
    let output = prime.join().unwrap();
    assert_eq!((output.exit, output.err.as_str()), (Exit::Done, ""));
}

#[test]
fn version_shows_both_programs() {
    let node = node();
    assert_eq!(node.weave(&["version"]).out, format!("weave {VERSION}\nagent 0.6.0\n"));
    assert_eq!(
        node.weave(&["version", "--json"]).out,
        format!("{{\"agent\":\"0.6.0\",\"weave\":\"{VERSION}\"}}\n")
    );
    let dir = tempfile::tempdir().unwrap();
    let output = weave(&FakeBackend::default(), &["version", "--run-dir", dir.path().to_str().unwrap()]);
    assert_eq!((output.exit, output.out), (Exit::Done, format!("weave {VERSION}\nagent not running\n")));
}

/// A pipe without a reader.
struct ClosedPipe;

impl Write for ClosedPipe {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        Err(io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn closed_output_pipe_does_not_hide_a_failure() {
    let node = node();
    let args = ["weave", "--run-dir", node.run_dir(), "status", "--strict"];
    let mut terminal = Terminal {
        out: &mut ClosedPipe,
        err: &mut ClosedPipe,
        is_err_terminal: false,
        is_interactive: false,
    };
    assert_eq!(run_on(args.map(OsString::from), &FakeBackend::default(), &mut terminal), Exit::Problems);
}

#[test]
fn closed_output_pipe_is_not_an_error() {
    let node = node();
    for args in [
        &["status"][..],
        &["status", "--watch"],
        &["report"],
        &["ps"],
        &["--help"],
        &["completion", "bash"],
        &["version"],
    ] {
        let args: Vec<_> = [&["weave", "--run-dir", node.run_dir()], args].concat();
        let mut err = Vec::new();
        let mut terminal =
            Terminal { out: &mut ClosedPipe, err: &mut err, is_err_terminal: false, is_interactive: false };
        let exit = run_on(args.iter().map(OsString::from), &FakeBackend::default(), &mut terminal);
        assert_eq!((exit, err.as_slice()), (Exit::Done, &b""[..]), "{args:?}");
    }
}

#[test]
fn launch_passes_settings_and_run_dir_to_the_backend() {
    let backend = FakeBackend::default();
    let output = weave(&backend, &["launch", "--run-dir", "/tmp/r", "--port", "7000", "10.0.0.2"]);
    assert_eq!(output.exit, Exit::Done, "{}", output.err);
    let launched = backend.launched.borrow();
    assert_eq!(launched[0].paths.run_dir, Path::new("/tmp/r"));
    assert_eq!(launched[0].mesh.port.get(), 7000);
}

#[test]
fn logged_options_contain_no_password() {
    let given = |args: &[&str]| Invocation::parse(args).unwrap().summary();
    let line = given(&["--resume", "--conn-limit", "7", "--password", "hunter2", "10.0.0.2", "node3"]);
    for part in ["resume=true", "conn-limit=7", "peers=10.0.0.2,node3"] {
        assert!(line.contains(part), "{line}");
    }
    assert!(!line.contains("hunter2") && !line.contains("port") && !line.contains("Settings"), "{line}");
}

#[test]
fn failed_launch_prints_its_reason_on_one_line() {
    let backend = FakeBackend { fails: true, ..FakeBackend::default() };
    let output = weave(&backend, &["launch"]);
    assert_eq!(output.exit, Exit::Failed);
    assert_eq!(output.err, "weave: cannot listen on 0.0.0.0:6783: address in use\n");
}

#[test]
fn contradictory_settings_prevent_the_launch() {
    let backend = FakeBackend::default();
    let output = weave(&backend, &["launch", "--password", "hunter2", "--methods", "fastdp"]);
    assert_eq!(output.exit, Exit::Usage);
    assert!(output.err.contains("add sleeve") && !output.err.contains("hunter2"), "{}", output.err);
    assert!(backend.launched.borrow().is_empty());
}

/// Returns the settings of an agent that is launched with these environment variables.
fn launched_with(variables: &[(&str, &str)]) -> String {
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "tests::print_settings", "--ignored", "--nocapture"])
        .env_clear()
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    String::from_utf8(child.stdout).unwrap()
}

#[test]
#[ignore = "not a test: launched_with runs this in another process"]
fn print_settings() {
    let backend = FakeBackend::default();
    let output = weave(&backend, &["launch"]);
    println!("{:?} {} {:?}", output.exit, output.err, backend.launched.borrow().first());
}

#[test]
fn environment_variables_of_weave_net_are_applied() {
    let settings = launched_with(&[
        ("WEAVE_SECRET_FILE", "/s"),
        ("CONN_LIMIT", "0"),
        ("IPALLOC_RANGE", "10.128.0.0/16"),
        ("IPALLOC_INIT", "consensus=3"),
        ("WEAVE_MTU", "1400"),
        ("NO_MASQ_LOCAL", "1"),
        ("EXPECT_NPC", "0"),
        ("WEAVE_HTTP_ADDR", "127.0.0.1:7784"),
        ("WEAVE_METRICS_ADDR", "0.0.0.0:6782"),
        ("WEAVE_DATA_DIR", "/d"),
        ("WEAVE_PROC_SYS", "/p"),
        ("WEAVE_RUN_DIR", "/r"),
    ]);
    for part in [
        "secret_file: Some(\"/s\")",
        "ConnLimit(None)",
        "range: 10.128.0.0/16, ipv6_prefix: None",
        "ipv6_only: false, init: Consensus(Some(3))",
        "Mtu(Some(1400))",
        "no_masq_local: Some(true)",
        "expect_npc: false",
        "Tcp(127.0.0.1:7784), metrics_addr: Tcp(0.0.0.0:6782)",
        "data_dir: \"/d\", proc_sys: \"/p\", handover: false, run_dir: \"/r\"",
    ] {
        assert!(settings.contains(part), "{part:?} is not in {settings}");
    }
}

#[test]
fn empty_environment_variables_are_ignored() {
    let names = [
        "CONN_LIMIT",
        "IPALLOC_RANGE",
        "IPALLOC_INIT",
        "WEAVE_MTU",
        "NO_MASQ_LOCAL",
        "EXPECT_NPC",
        "WEAVE_PASSWORD",
        "WEAVE_IPV6_PREFIX",
    ];
    let settings = launched_with(&names.map(|name| (name, "")));
    for part in ["Done", "ConnLimit(Some(200))", "10.32.0.0/12", "no_masq_local: None", "expect_npc: true"] {
        assert!(settings.contains(part), "{part:?} is not in {settings}");
    }
}

#[test]
fn error_of_an_option_with_optional_value_names_the_variable() {
    let refused = launched_with(&[("WEAVE_NO_DNS", "flase")]);
    assert!(refused.contains("--no-dns[=<SWITCH>]"), "{refused}");
    assert!(refused.contains("comes from the environment variable WEAVE_NO_DNS"), "{refused}");
}

#[test]
fn variable_0_disables_a_switch_and_errors_name_the_variable() {
    assert!(launched_with(&[("NO_MASQ_LOCAL", "0")]).contains("no_masq_local: Some(false)"));
    let refused = launched_with(&[("IPALLOC_RANGE", "10.32.0.0")]);
    assert!(refused.contains("Usage") && refused.contains("--ipalloc-range"), "{refused}");
    assert!(refused.contains("comes from the environment variable IPALLOC_RANGE"), "{refused}");
    let launched = launched_with(&[("WEAVE_PASSWORD", "hunter2")]);
    assert!(launched.contains("Done") && launched.contains("Some((not shown))"), "{launched}");
    assert!(!launched.contains("hunter2"), "{launched}");
}

#[test]
fn usage_errors_name_the_invalid_argument() {
    for (args, parts) in [
        (&["stauts"][..], &["stauts", "status"][..]),
        (&["status", "pods"], &["pods", "connections"]),
        (&["connect"], &["PEER"]),
        (&["connect", "10.0.0.300"], &["10.0.0.300", "neither an IP address"]),
        (&["rmpeer"], &["PEER"]),
        (&["launch", "--ipalloc-range", "10.32.0.1/12"], &["host bits"]),
        (&[], &["Usage"]),
    ] {
        let output = weave(&FakeBackend::default(), args);
        assert_eq!((output.exit, output.out.as_str()), (Exit::Usage, ""), "{args:?}");
        for part in parts {
            assert!(output.err.contains(part), "{args:?}: {part:?} is not in {}", output.err);
        }
    }
}

#[test]
fn check_shows_its_progress_on_a_terminal_and_fails_for_a_missing_node() {
    let node = node();
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let args = ["weave", "--run-dir", node.run_dir(), "check"].map(OsString::from);
    let mut terminal =
        Terminal { out: &mut out, err: &mut err, is_err_terminal: true, is_interactive: false };
    assert_eq!(run_on(args, &FakeBackend::default(), &mut terminal), Exit::Failed);
    let (out, err) = (String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap());
    assert!(err.contains("2 of 3 nodes have finished") && err.ends_with("\r\x1b[K"), "{err:?}");
    assert!(out.contains("FAILED node3 "), "{out}");
    assert_eq!(node.weave(&["check", "node9"]).exit, Exit::Failed);
}

#[test]
fn clap_accepts_the_command_definition() {
    command().debug_assert();
}

#[test]
fn every_command_has_help_that_fits_a_terminal() {
    let names: Vec<_> = command().get_subcommands().map(|it| it.get_name().to_owned()).collect();
    for name in names {
        let output = weave(&FakeBackend::default(), &[&name, "--help"]);
        assert_eq!(output.exit, Exit::Done, "{name}");
        let usage = if name == "change-secret" { "Usage: kubectl weave" } else { "Usage: weave" };
        assert!(output.out.contains(usage), "{name}: {}", output.out);
        let long = output.out.lines().find(|line| line.chars().count() > 100);
        assert_eq!(long, None, "{name}");
    }
    let help = weave(&FakeBackend::default(), &["--help"]).out;
    assert!(help.contains("Exit status:") && help.contains("launch --token"), "{help}");
}

#[test]
fn first_screen_of_help_has_every_command() {
    let help = weave(&FakeBackend::default(), &["--help"]).out;
    assert!(help.starts_with("Start here:") && help.lines().count() <= 52, "{help}");
    assert!(help.lines().all(|line| line.chars().count() <= 100), "{help}");
    for listed in command().get_subcommands().filter(|it| !it.is_hide_set()) {
        assert!(help.contains(&format!("\n  {} ", listed.get_name())), "{}", listed.get_name());
    }
}

#[test]
fn short_help_of_launch_has_only_the_common_options() {
    let [short, long] = ["-h", "--help"].map(|flag| weave(&FakeBackend::default(), &["launch", flag]).out);
    assert_eq!(short.lines().filter(|line| line.starts_with("      --")).count(), 10, "{short}");
    assert!(!short.contains("--machine-id") && long.contains("--machine-id") && long.contains("--run-dir"));
}

#[test]
fn full_help_of_launch_has_the_summary_of_each_option() {
    let help = weave(&FakeBackend::default(), &["launch", "--help"]).out;
    let unwrapped = Vec::from_iter(help.split_whitespace()).join(" ");
    let command = command();
    let options = command.find_subcommand("launch").unwrap().get_opts().filter(|it| !it.is_hide_set());
    for option in options.filter(|it| !it.is_positional()) {
        let name = option.get_long().unwrap();
        assert!(help.contains(&format!("\n      --{name}")), "{name}: {help}");
        assert!(unwrapped.contains(&option.get_help().unwrap().to_string()), "{name}: {help}");
    }
    assert!(!help.contains("If a disk is cloned"), "{help}");
    assert!(help.find("--log-level <") < help.find("--machine-id <"), "{help}");
}

#[test]
fn man_pages_have_the_details_of_options() {
    let dir = tempfile::tempdir().unwrap();
    let output = weave(&FakeBackend::default(), &["man-pages", dir.path().to_str().unwrap()]);
    assert_eq!(output.exit, Exit::Done, "{}", output.err);
    let launch = fs::read_to_string(dir.path().join("weave-launch.1")).unwrap();
    assert!(launch.contains("If a disk is cloned") && launch.contains("WEAVE_TOKEN"), "{launch}");
    assert!(dir.path().join("weave.1").exists() && dir.path().join("weave-policy-why.1").exists());
    assert!(!dir.path().join("weave-man-pages.1").exists());
}

#[test]
fn completion_prints_the_names_with_the_prefix() {
    let output = weave(&FakeBackend::default(), &["completion", "bash", "--", "weave", "set", "mt"]);
    assert_eq!((output.out.as_str(), output.err.as_str()), ("mtu=\n", ""));
}

#[test]
fn completions_name_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let output = weave(&FakeBackend::default(), &["completion", shell]);
        assert!(output.out.contains("rmpeer") && output.out.contains("setup-cni"), "{shell}");
    }
}

#[test]
fn extra_args_apply_only_to_launch_with_kubernetes() {
    let args = |line: &str| line.split(' ').map(Into::into).collect::<Vec<OsString>>();
    let extra = |line: &str| args::with_extra(&args(line), " --log-level=debug  --conn-limit=9 ").unwrap();
    assert_eq!(
        extra("weave launch --kubernetes"),
        args("weave launch --kubernetes --log-level=debug --conn-limit=9")
    );
    assert_eq!(extra("weave launch"), args("weave launch"));
    assert_eq!(extra("weave status"), args("weave status"));
    for line in ["weave connect launch --kubernetes", "weave --run-dir launch reset --kubernetes"] {
        assert_eq!(extra(line), args(line));
    }
    assert!(extra("weave --local --run-dir /r launch --kubernetes").ends_with(&args("--conn-limit=9")));
    let launch = |extra| args::with_extra(&args("weave launch --kubernetes"), extra);
    assert_eq!(launch("--password 'two words'").unwrap().pop(), Some("two words".into()));
    assert!(launch("--password 'two words").is_err());
}

#[test]
fn bundle_has_the_state_of_every_node_or_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("weave.json");
    let output = node().weave(&["report", "--bundle", file.to_str().unwrap()]);
    assert_eq!(output.exit, Exit::Done, "{}", output.err);
    assert!(output.out.contains("log lines of 2 of 3 nodes"), "{}", output.out);
    assert!(output.err.contains("no answer from node3"), "{}", output.err);
    let document: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let nodes = document["nodes"].as_array().unwrap();
    for part in ["status", "log"] {
        assert_eq!(nodes.iter().filter(|node| node[part]["name"] == node["peer"]).count(), 2, "{part}");
    }
    assert_eq!(nodes.iter().filter(|node| node["failed"]["code"].is_string()).count(), 1);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let output = node().weave(&["report", "--bundle", "-"]);
    let printed: serde_json::Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(printed["nodes"], document["nodes"]);
    assert!(output.err.contains("log lines of 2 of 3 nodes"), "{}", output.err);
}
