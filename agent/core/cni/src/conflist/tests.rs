use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use weave_proto::names::USUAL;

use super::plugins::LOOPBACK;
use super::*;

fn conflist(chained: Vec<ChainedPlugin>) -> Conflist {
    Conflist { paths: Paths::default(), chained }
}

const fn old(plugin: StandardPlugin) -> ChainedPlugin {
    ChainedPlugin { plugin, supports_newest: false }
}

fn for_kubelet(bin_dir: &Path) -> KubeletConflist {
    KubeletConflist { paths: Paths::default(), bin_dir: bin_dir.to_owned() }
}

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test]
fn configuration_with_default_directories() {
    let document = conflist(vec![old(StandardPlugin::Portmap), old(StandardPlugin::Bandwidth)]).render();
    let expected = json!({
        "cniVersion": "1.0.0",
        "cniVersions": ["0.3.1", "0.4.0", "1.0.0"],
        "name": "weave",
        "plugins": [
            { "type": "weave-net", "hairpinMode": true },
            { "type": "portmap", "capabilities": { "portMappings": true }, "snat": true },
            { "type": "bandwidth", "capabilities": { "bandwidth": true } },
        ],
    });
    assert_eq!(document, expected);
}

#[test]
fn version_1_1_0_is_listed_only_if_all_plugins_support_it() {
    let dir = tempfile::tempdir().unwrap();
    let put = |name: &str, script: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    };
    let offers = || {
        conflist(find_standard_plugins(dir.path()).0).render()["cniVersions"].to_string().contains("1.1.0")
    };
    let new = r#"test "$CNI_COMMAND" = VERSION && echo '{"cniVersion":"1.1.0","supportedVersions":["1.0.0","1.1.0"]}'"#;
    put("portmap", new);
    assert!(offers());
    put("bandwidth", r#"echo '{"cniVersion":"1.0.0","supportedVersions":["0.4.0","1.0.0"]}'"#);
    assert!(!offers());
    put("bandwidth", new);
    assert!(offers());
    for broken in ["exit 1", "echo nonsense", "exec sleep 60"] {
        put("bandwidth", broken);
        assert!(!offers(), "{broken}");
    }
}

#[test]
fn directories_other_than_the_default_are_written() {
    let paths = Paths { run_dir: "/run/other".into(), data_dir: "/data".into(), names: &USUAL };
    let document = Conflist { paths, chained: vec![] }.render();
    let shim = json!({
        "type": "weave-net", "hairpinMode": true, "runDir": "/run/other", "dataDir": "/data",
        "capabilities": { "portMappings": true },
    });
    assert_eq!(document["plugins"], json!([shim]));
}

#[test]
fn shim_gets_the_host_ports_unless_the_node_has_its_own_portmap() {
    let dir = tempfile::tempdir().unwrap();
    let (own, path) = (for_kubelet(dir.path()), dir.path().join(FILE));
    let mapper = || {
        own.install(&path).unwrap();
        assert_eq!(omitted_plugins(&path), [StandardPlugin::Bandwidth]);
        let network = read(&path).unwrap();
        let mappers = plugins_of(&network).filter(|plugin| plugin["capabilities"]["portMappings"] == true);
        mappers.filter_map(type_of).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(mapper(), "weave-net");
    std::fs::write(dir.path().join("portmap"), "the node's own").unwrap();
    assert_eq!(mapper(), "portmap");
}

#[test]
fn configuration_of_an_earlier_release_counts_as_unchanged() {
    let mut released = conflist(vec![]).render();
    released["plugins"] = json!([{ "type": "weave-net", "hairpinMode": true }]);
    assert!(conflist(vec![]).matches_except_standard_plugins(&released));
}

#[test]
fn configuration_is_renamed_within_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let watch = rustix::fs::inotify::init(rustix::fs::inotify::CreateFlags::NONBLOCK).unwrap();
    let flags = rustix::fs::inotify::WatchFlags::ALL_EVENTS;
    rustix::fs::inotify::add_watch(&watch, dir.path(), flags).unwrap();
    conflist(vec![]).install(dir.path()).unwrap();

    let mut space = [std::mem::MaybeUninit::uninit(); 4096];
    let mut events = rustix::fs::inotify::Reader::new(&watch, &mut space);
    let mut seen = Vec::new();
    while let Ok(event) = events.next() {
        seen.push((event.events(), event.file_name().map(|name| name.to_string_lossy().into_owned())));
    }
    let name = Some(FILE.to_owned());
    assert!(seen.contains(&(rustix::fs::inotify::ReadFlags::MOVED_TO, name)), "{seen:?}");
    let from = seen.iter().find(|(flags, _)| flags.contains(rustix::fs::inotify::ReadFlags::MOVED_FROM));
    let from = from.expect("renamed within the folder").1.clone().unwrap();
    for extension in [".conflist", ".conf", ".json"] {
        assert!(!from.ends_with(extension), "a runtime would read {from}");
    }
    assert_eq!(names(dir.path()), [FILE]);
}

#[test]
fn unchanged_configuration_is_not_written_again() {
    let dir = tempfile::tempdir().unwrap();
    conflist(vec![]).install(dir.path()).unwrap();
    let before = std::fs::metadata(dir.path().join(FILE)).unwrap().modified().unwrap();
    conflist(vec![]).install(dir.path()).unwrap();
    assert_eq!(std::fs::metadata(dir.path().join(FILE)).unwrap().modified().unwrap(), before);
    conflist(vec![old(StandardPlugin::Portmap)]).install(dir.path()).unwrap();
    assert!(std::fs::read_to_string(dir.path().join(FILE)).unwrap().contains("portmap"));
}

#[test]
fn missing_plugins_are_reported_and_not_chained() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("portmap"), "").unwrap();
    let (chained, missing) = find_standard_plugins(dir.path());
    assert_eq!(chained, [old(StandardPlugin::Portmap)]);
    let plugins: Vec<_> = missing.iter().map(|missing| missing.plugin).collect();
    assert_eq!(plugins, ["bandwidth", "loopback"]);
    std::fs::write(dir.path().join("bandwidth"), "").unwrap();
    std::fs::write(dir.path().join("loopback"), "").unwrap();
    assert_eq!(
        find_standard_plugins(dir.path()),
        (vec![old(StandardPlugin::Portmap), old(StandardPlugin::Bandwidth)], vec![])
    );
}

#[test]
fn plugin_in_the_directory_of_debian_is_mentioned() {
    let missing = |is_in_debian_dir| {
        let dir = "/opt/cni/bin".into();
        MissingPlugin { plugin: "loopback", dir, consequence: "no pod starts", is_in_debian_dir }.to_string()
    };
    assert_eq!(
        missing(false),
        "the CNI plugin loopback is not in /opt/cni/bin: no pod starts; install it there (Debian's package \
         containernetworking-plugins has it)"
    );
    assert!(missing(true).contains("--bin-dir /usr/lib/cni"), "{}", missing(true));
}

#[test]
fn running_shim_can_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let bin = dir.path().join("bin");
    install_shim(&USUAL, Path::new("/bin/sleep"), &bin).unwrap();
    let mut running = Command::new(bin.join("weave-net")).arg("60").spawn().unwrap();
    let old = std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(bin.join("weave-net")).unwrap());
    let installed = install_shim(&USUAL, Path::new("/bin/cat"), &bin);
    running.kill().unwrap();
    running.wait().unwrap();
    installed.unwrap();
    assert_ne!(std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(bin.join("weave-net")).unwrap()), old);
    assert_eq!(names(&bin), ["loopback", "weave-ipam", "weave-net"]);
    assert_eq!(std::fs::read_link(bin.join("weave-ipam")).unwrap(), Path::new("weave-net"));
    assert_eq!(std::fs::read(bin.join("weave-ipam")).unwrap(), std::fs::read("/bin/cat").unwrap());
    install_shim(&USUAL, Path::new("/bin/cat"), &bin).unwrap();
}

#[test]
fn runtime_of_a_kubelet_sends_neither_status_nor_check() {
    let dir = tempfile::tempdir().unwrap();
    conflist(vec![]).install(dir.path()).unwrap();
    for_kubelet(dir.path()).install(&dir.path().join(FILE)).unwrap();
    let written = read(&dir.path().join(FILE)).unwrap();
    assert_eq!(written["cniVersions"], json!(["0.3.1", "0.4.0", "1.0.0"]));
    assert_eq!(written["disableCheck"], true);
}

#[test]
fn plugins_of_other_programs_keep_their_place() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE);
    std::fs::write(dir.path().join("portmap"), "").unwrap();
    let own = for_kubelet(dir.path());
    let repaired = |found: &str| {
        let plugins: Vec<_> = found.split(' ').map(|kind| json!({ "type": kind, "edited": true })).collect();
        std::fs::write(&path, json!({ "plugins": plugins }).to_string()).unwrap();
        own.install(&path).unwrap();
        let name = |plugin: &Value| {
            format!("{}{}", plugin["type"].as_str().unwrap(), if plugin["edited"] == true { "*" } else { "" })
        };
        read(&path).unwrap()["plugins"].as_array().unwrap().iter().map(name).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(repaired("flannel tuning"), "weave-net portmap");
    assert_eq!(repaired("weave-net sbr"), "weave-net sbr* portmap");
    assert_eq!(repaired("early weave-net tuning tuning portmap"), "early* weave-net tuning* tuning* portmap");
    assert_eq!(repaired("weave-net portmap bandwidth istio-cni"), "weave-net portmap istio-cni*");

    // Istio installs itself again whenever the file changes.
    let compact = read(&path).unwrap().to_string();
    std::fs::write(&path, &compact).unwrap();
    own.install(&path).unwrap();
    assert_eq!(std::fs::read_to_string(&path).unwrap(), compact);

    for invalid in ["{", "[]", r#"{"plugins": [{"type": "weave-net"}, 7, {}]}"#] {
        std::fs::write(&path, invalid).unwrap();
        own.install(&path).unwrap();
        let expected = conflist(vec![old(StandardPlugin::Portmap)]).render();
        assert_eq!(read(&path).unwrap()["plugins"], expected["plugins"], "{invalid}");
    }
}

#[test]
fn unreadable_configuration_is_an_error_and_stays() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE);
    // Permissions do not stop root, but a link to itself does.
    std::os::unix::fs::symlink(FILE, &path).unwrap();

    let error = for_kubelet(dir.path()).install(&path).unwrap_err();
    assert!(error.to_string().starts_with("cannot read"), "{error}");
    assert!(path.is_symlink());
}

#[test]
fn link_to_an_invisible_plugin_is_chained_once_it_exists() {
    let dir = tempfile::tempdir().unwrap();
    let (own, path) = (for_kubelet(dir.path()), dir.path().join(FILE));
    let is_chained = || {
        own.install(&path).unwrap();
        std::fs::read_to_string(&path).unwrap().contains("portmap")
    };
    assert!(!is_chained());
    std::os::unix::fs::symlink("/only/on/the/node", dir.path().join("portmap")).unwrap();
    assert!(is_chained());
    std::fs::remove_file(dir.path().join("portmap")).unwrap();
    assert!(!is_chained());
}

#[test]
fn own_loopback_is_updated_and_another_one_stays() {
    let dir = tempfile::tempdir().unwrap();
    let (shim, bin) = (dir.path().join("shim"), dir.path().join("bin"));
    let loopback = bin.join(LOOPBACK);
    let install = |version: &str| {
        std::fs::write(&shim, version).unwrap();
        install_shim(&USUAL, &shim, &bin).unwrap();
        (std::fs::read_to_string(&loopback).unwrap_or_default(), own_loopback(&USUAL, &bin).is_some())
    };
    assert_eq!(install("first"), ("first".to_owned(), true));
    assert_eq!(install("second"), ("second".to_owned(), true));
    std::fs::write(&loopback, "standard").unwrap();
    assert_eq!(std::fs::read_to_string(bin.join("weave-net")).unwrap(), "second");
    assert_eq!(install("third"), ("standard".to_owned(), false));
    weave_files::replace_with_link(&loopback, Path::new("/only/on/the/node")).unwrap();
    assert_eq!(install("fourth"), (String::new(), false));
}

#[test]
fn multus_hides_weave_only_if_it_delegates_to_another_network() {
    let dir = tempfile::tempdir().unwrap();
    for (file, name, plugin, is_hidden) in
        [(FILE, "weave", USUAL.plugin, false), ("20-flannel.conflist", "cbr0", "flannel", true)]
    {
        let network = json!({ "name": name, "plugins": [{ "type": plugin }] });
        std::fs::write(dir.path().join(file), network.to_string()).unwrap();
        for multus in [
            json!({ "plugins": [{ "type": "multus", "delegates": [network] }] }),
            json!({ "type": "multus-shim", "clusterNetwork": format!("/host/etc/cni/net.d/{file}") }),
            json!({ "type": "multus", "clusterNetwork": name }),
        ] {
            let first = dir.path().join("00-multus.conf");
            std::fs::write(&first, multus.to_string()).unwrap();
            assert_eq!(preferred_network(&USUAL, dir.path()).is_some(), is_hidden, "{multus}");
            assert!(!uses_shim(&USUAL, &first), "{multus}");
        }
    }
}
