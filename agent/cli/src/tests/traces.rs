//! Tests the files that `weave setup-cni` creates and `weave reset` removes.

use super::*;

/// The query by which `weave reset` learns the agent's data directory.
const ASK_SETTINGS: &str = "ask 7a:3f:00:00:00:01 Settings";

#[test]
fn reset_is_refused_while_the_agent_runs() {
    let node = node();
    let output = node.weave(&["reset"]);
    assert_eq!(output.exit, Exit::Failed);
    assert!(output.err.contains("--force"), "{}", output.err);
    assert_eq!(node.agent.requests(), [ASK_SETTINGS]);
}

#[test]
fn dry_run_never_resets_the_node() {
    for option in ["--force", "--delete-admin-key"] {
        let node = node();
        let dir = node.dir.path().to_str().unwrap();
        let output = node.weave(&[
            "reset",
            "--dry-run",
            option,
            "--data-dir",
            dir,
            "--bin-dir",
            dir,
            "--conf-dir",
            dir,
        ]);
        assert_eq!(output.exit, Exit::Usage, "{}", output.out);
        assert!(node.agent.requests().is_empty());
    }
}

#[test]
fn forced_reset_stops_the_agent_and_names_the_next_step() {
    let node = node();
    let backend = FakeBackend::default();
    let data = node.dir.path().join("data");
    let cni = node.dir.path().join("cni");
    let args = |force: &'static [&'static str]| {
        let dirs = ["--data-dir", data.to_str().unwrap(), "--bin-dir", cni.to_str().unwrap(), "--conf-dir"];
        [&["--run-dir", node.run_dir(), "reset"], force, &dirs[..], &[cni.to_str().unwrap()]].concat()
    };
    let output = weave(&backend, &args(&["--force"]));
    assert_eq!((output.exit, output.err.as_str()), (Exit::Done, ""));
    assert!(output.out.contains("removed bridge weave\n"), "{}", output.out);
    assert!(output.out.contains("run `weave rmpeer 7a:3f:00:00:00:01` on one of them"), "{}", output.out);
    assert_eq!(node.agent.requests(), [ASK_SETTINGS, "leave", "shutdown"]);
    assert_eq!(backend.reset.borrow()[0].data_dir, data);
    // A second reset, without an agent, also succeeds.
    assert_eq!(weave(&backend, &args(&[])).exit, Exit::Done);
}

#[test]
fn forced_reset_of_a_lone_node_advises_no_removal() {
    let node = node();
    node.agent.change(|status| {
        let name = status.name;
        status.router.peers.retain(|peer| peer.name == name);
        status.router.absent_peers.clear();
        status.ipam.as_mut().unwrap().shares.retain(|share| share.peer == name);
        status.membership = None;
    });
    let folder = node.dir.path().join("absent");
    let mut args = vec!["reset", "--force"];
    for option in ["--data-dir", "--bin-dir", "--conf-dir", "--netavark-dir", "--docker-plugin-dir"] {
        args.extend([option, folder.to_str().unwrap()]);
    }
    let output = node.weave(&args);
    assert_eq!((output.exit, output.err.as_str()), (Exit::Done, ""));
    assert!(output.out.contains("knows no other peer") && !output.out.contains("rmpeer"), "{}", output.out);
}

#[test]
fn forced_reset_of_a_revoked_node_tries_no_handover() {
    let node = node();
    let refusal = weave_proto::peer::members::Denial::Revoked;
    node.agent.change(|status| status.waiting_for = vec![refusal.to_string()]);
    let folder = node.dir.path().join("absent");
    let mut args = vec!["reset", "--force", "--run-dir", node.run_dir()];
    for option in ["--data-dir", "--bin-dir", "--conf-dir", "--netavark-dir", "--docker-plugin-dir"] {
        args.extend([option, folder.to_str().unwrap()]);
    }
    let output = weave(&FakeBackend::default(), &args);
    assert_eq!((output.exit, output.err.as_str()), (Exit::Done, ""));
    assert!(output.out.ends_with("it has no addresses to hand over.\n"), "{}", output.out);
    assert_eq!(node.agent.requests(), [ASK_SETTINGS, "shutdown"]);
}

#[test]
fn forced_reset_removes_nothing_if_the_agent_is_restarted() {
    let (node, backend) = (node(), FakeBackend::default());
    let socket = node.dir.path().join(SOCKET);
    let mut args = vec!["reset", "--force"];
    for option in
        ["--run-dir", "--data-dir", "--bin-dir", "--conf-dir", "--netavark-dir", "--docker-plugin-dir"]
    {
        args.extend([option, node.run_dir()]);
    }
    // As systemd does, this starts the agent again a second after its end.
    let restart = move || {
        while socket.exists() {
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        std::thread::sleep(std::time::Duration::from_secs(1));
        std::os::unix::net::UnixListener::bind(socket).unwrap()
    };
    let restarted = std::thread::spawn(restart);
    let output = weave(&backend, &args);
    assert_eq!((output.exit, output.out.as_str()), (Exit::Failed, ""), "{}", output.err);
    assert!(output.err.contains("half done") && output.err.contains("This peer was"), "{}", output.err);
    assert!(backend.reset.borrow().is_empty());
    restarted.join().unwrap();
}

#[test]
fn leftovers_of_weave_net_can_be_removed_while_the_agent_runs() {
    let node = node();
    let weave = |args: &[&str]| node.weave(&[&["reset", "--weave-net"], args].concat());
    assert_eq!(weave(&["--dry-run"]).out, "would remove device vethwe-bridge\n");
    assert_eq!(weave(&[]).out, "removed device vethwe-bridge\n");
    assert_eq!(node.agent.requests(), Vec::<String>::new());
    let failing = FakeBackend { fails: true, ..FakeBackend::default() };
    let output = super::weave(&failing, &["reset", "--weave-net"]);
    assert_eq!(output.exit, Exit::Failed);
    assert!(output.err.contains("cannot find out what Weave Net left"), "{}", output.err);
    assert_eq!(super::weave(&failing, &["reset", "--dry-run"]).exit, Exit::Usage);
}

#[test]
fn reset_continues_after_a_failure_and_reports_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    for name in ["run", "data", "cni"] {
        fs::create_dir(path(name)).unwrap();
    }
    fs::write(path("run/cni.sock"), "").unwrap();
    fs::write(path("data/precious"), "").unwrap();
    let backend = FakeBackend { fails: true, ..FakeBackend::default() };
    let args = [
        "reset",
        "--run-dir",
        &path("run"),
        "--data-dir",
        &path("data"),
        "--bin-dir",
        &path("cni"),
        "--conf-dir",
        &path("cni"),
    ];
    let output = weave(&backend, &args);
    assert_eq!(output.exit, Exit::Failed);
    assert!(output.err.contains("cannot remove bridge weave: device busy"), "{}", output.err);
    assert!(!Path::new(&path("run")).exists());
    assert!(Path::new(&path("data/precious")).exists());
}

/// Returns a directory with a plugin, and the options that install it there.
fn cni_dirs() -> (TempDir, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("plugin"), "the plugin").unwrap();
    let dirs = [
        ("--bin-dir", "bin"),
        ("--conf-dir", "conf"),
        ("--docker-plugin-dir", "docker"),
        ("--netavark-dir", "drivers"),
    ];
    let dirs = dirs.into_iter().flat_map(|(option, name)| [option.to_owned(), path(name)]).collect();
    (dir, dirs)
}

fn setup(dir: &TempDir, dirs: &[String]) -> Output {
    let plugin = dir.path().join("plugin");
    let mut args = vec!["setup-cni", "--plugin", plugin.to_str().unwrap()];
    args.extend(dirs.iter().map(String::as_str));
    weave(&FakeBackend::default(), &args)
}

#[test]
fn setup_cni_can_be_repeated() {
    let (dir, dirs) = cni_dirs();
    for again in [false, true] {
        let output = setup(&dir, &dirs);
        assert_eq!(output.exit, Exit::Done, "{}", output.err);
        assert_eq!(output.out.contains("is up to date"), again, "{}", output.out);
    }
    let program = dir.path().join("bin/weave-net");
    assert_eq!(fs::read_to_string(&program).unwrap(), "the plugin");
    assert_eq!(fs::metadata(&program).unwrap().permissions().mode() & 0o777, 0o755);
    assert_eq!(fs::read_link(dir.path().join("bin/weave-ipam")).unwrap(), Path::new("weave-net"));
    let network: serde_json::Value =
        serde_json::from_slice(&fs::read(dir.path().join("conf/10-weave.conflist")).unwrap()).unwrap();
    assert_eq!(network["plugins"][0]["type"], "weave-net");
    let left: Vec<_> =
        fs::read_dir(dir.path().join("bin")).unwrap().map(|it| it.unwrap().file_name()).collect();
    assert_eq!(left.len(), 3, "{left:?}");
}

#[test]
fn conflist_contains_the_directories_and_only_installed_plugins() {
    let (dir, mut dirs) = cni_dirs();
    fs::create_dir(dir.path().join("bin")).unwrap();
    fs::write(dir.path().join("bin/portmap"), "").unwrap();
    dirs.extend(["--run-dir", "/run/other", "--data-dir", "/data"].map(str::to_owned));
    let output = setup(&dir, &dirs);
    assert_eq!(output.exit, Exit::Done, "{}", output.err);
    assert!(output.err.contains("bandwidth is not in") && !output.err.contains("loopback"), "{}", output.err);
    let network: serde_json::Value =
        serde_json::from_slice(&fs::read(dir.path().join("conf/10-weave.conflist")).unwrap()).unwrap();
    let plugins = network["plugins"].as_array().unwrap();
    assert_eq!((&plugins[0]["runDir"], &plugins[0]["dataDir"]), (&"/run/other".into(), &"/data".into()));
    assert_eq!(plugins.iter().map(|plugin| &plugin["type"]).collect::<Vec<_>>(), ["weave-net", "portmap"]);
}

#[test]
fn edited_conflist_is_kept_and_that_of_weave_net_removed() {
    let (dir, dirs) = cni_dirs();
    let conf = dir.path().join("conf");
    fs::create_dir(&conf).unwrap();
    fs::write(conf.join("10-weave.conflist"), "{\"mine\":true}").unwrap();
    fs::write(conf.join("10-weave.conf"), "{\"type\":\"weave-net\"}").unwrap();
    let output = setup(&dir, &dirs);
    assert_eq!(output.exit, Exit::Done);
    assert!(output.out.contains("stays as it is"), "{}", output.out);
    assert_eq!(fs::read_to_string(conf.join("10-weave.conflist")).unwrap(), "{\"mine\":true}");
    assert!(!conf.join("10-weave.conf").exists());
}

#[test]
fn repeated_setup_adds_new_plugins_to_the_conflist() {
    let (dir, dirs) = cni_dirs();
    setup(&dir, &dirs);
    for plugins in [&["portmap"][..], &["portmap", "bandwidth"]] {
        plugins.iter().for_each(|plugin| fs::write(dir.path().join("bin").join(plugin), "").unwrap());
        let output = setup(&dir, &dirs);
        assert!(output.out.contains("updated") && !output.out.contains("stays as it is"), "{}", output.out);
        let network = fs::read_to_string(dir.path().join("conf/10-weave.conflist")).unwrap();
        assert!(plugins.iter().all(|plugin| network.contains(plugin)), "{network}");
    }
}

#[test]
fn setup_warns_about_a_conflist_that_sorts_first() {
    let (dir, dirs) = cni_dirs();
    let conf = dir.path().join("conf");
    fs::create_dir(&conf).unwrap();
    for other in ["10-flannel.conflist.old", "87-podman.conflist"] {
        fs::write(conf.join(other), "{}").unwrap();
    }
    fs::write(conf.join("05-ours.conflist"), r#"{"plugins":[{"type":"weave-net"}]}"#).unwrap();
    assert!(!setup(&dir, &dirs).err.contains("sorts before"));
    fs::write(conf.join("00-flannel.conflist"), r#"{"plugins":[{"type":"flannel"}]}"#).unwrap();
    let output = setup(&dir, &dirs);
    assert!(
        output.err.contains("00-flannel.conflist") && output.err.contains("remove that file"),
        "{}",
        output.err
    );
}

#[test]
fn missing_plugin_is_reported_and_nothing_is_installed() {
    let (dir, dirs) = cni_dirs();
    fs::remove_file(dir.path().join("plugin")).unwrap();
    let output = setup(&dir, &dirs);
    assert_eq!(output.exit, Exit::Failed);
    assert!(
        output.err.contains("cannot read the CNI plugin") && output.err.contains("/plugin"),
        "{}",
        output.err
    );
    assert!(!dir.path().join("conf/10-weave.conflist").exists());
}

#[test]
fn reset_removes_only_its_own_cni_files() {
    let (dir, dirs) = cni_dirs();
    setup(&dir, &dirs);
    assert_eq!(fs::read(dir.path().join("drivers/weave")).unwrap(), b"the plugin");
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (run, data) = (path("run"), path("data"));
    let mut args = vec!["reset", "--run-dir", &run, "--data-dir", &data];
    args.extend(dirs.iter().map(String::as_str));
    let output = weave(&FakeBackend::default(), &args);
    assert!(output.out.contains("10-weave.conflist") && output.out.contains("weave-ipam"), "{}", output.out);
    for emptied in ["bin", "conf", "drivers"] {
        assert_eq!(fs::read_dir(dir.path().join(emptied)).unwrap().count(), 0, "{emptied}");
    }
    setup(&dir, &dirs);
    fs::write(dir.path().join("conf/05-cilium.conflist"), "{\"type\":\"cilium-cni\"}").unwrap();
    weave(&FakeBackend::default(), &args);
    assert_eq!(fs::read(dir.path().join("bin/loopback")).unwrap(), b"the plugin");
    assert_eq!(fs::read_dir(dir.path().join("bin")).unwrap().count(), 1);
    fs::write(dir.path().join("conf/10-weave.conflist"), "{\"type\":\"other\"}").unwrap();
    fs::write(dir.path().join("bin/loopback"), "the standard plugin").unwrap();
    setup(&dir, &dirs);
    weave(&FakeBackend::default(), &args);
    assert!(dir.path().join("bin/loopback").exists());
    assert!(dir.path().join("conf/10-weave.conflist").exists());
}
