//! Tests which pod gets the rights of an address.

use std::net::Ipv4Addr;

use super::cluster::{nine_pods, pod, pod_mut, restrict, yaml};
use crate::{Change, Compiler, ObjectName, Packet, Pod, Protocol, Update};

const SERVER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 1);
/// The address of `x/b`.
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 2);
const UNUSED: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 9);

/// Returns the compiler of a node with `x/a`, which admits only `x/b`.
fn node_of_server() -> Compiler {
    let mut cluster = nine_pods();
    pod_mut(&mut cluster, "x/b").uid = "first".into();
    let spec =
        "{podSelector: {matchLabels: {pod: a}}, ingress: [{from: [{podSelector: {matchLabels: {pod: b}}}]}]}";
    restrict(&mut cluster, spec);
    let mut compiler = Compiler::new(cluster);
    compiler.set_attached([(SERVER, ObjectName::new("x", "a"))].into());
    compiler
}

fn attach_client(compiler: &mut Compiler) {
    compiler.set_attached([(SERVER, ObjectName::new("x", "a")), (CLIENT, ObjectName::new("x", "b"))].into());
}

fn admits(compiler: &mut Compiler, source: Ipv4Addr) -> bool {
    compiler.compile().allows(&Packet {
        source: source.into(),
        destination: SERVER.into(),
        protocol: Protocol::Tcp,
        port: 80,
    })
}

fn report(compiler: &mut Compiler, pod: Pod) {
    compiler.update(Change::Pods(Update::One(pod.object_name(), Some(pod.into()))));
}

#[test]
fn old_sandbox_gets_no_rights_of_its_successor() {
    let mut compiler = node_of_server();
    attach_client(&mut compiler);
    compiler.set_sandbox_uid(CLIENT, Some("first".to_owned()));
    assert!(admits(&mut compiler, CLIENT));
    assert_eq!(compiler.unknown_pods().count(), 0);
    report(&mut compiler, Pod { uid: "second".into(), ..pod("x", "b", "10.1.0.9") });
    let mut restarted = Compiler::new(compiler.snapshot());
    attach_client(&mut restarted);
    for compiler in [&mut compiler, &mut restarted] {
        assert!(!admits(compiler, CLIENT) && admits(compiler, UNUSED));
        assert_eq!(compiler.unknown_pods().collect::<Vec<_>>(), [&ObjectName::new("x", "b")]);
    }
}

#[test]
fn reported_address_outweighs_an_outdated_uid() {
    let mut compiler = node_of_server();
    attach_client(&mut compiler);
    compiler.set_sandbox_uid(CLIENT, Some("outdated".to_owned()));
    assert!(admits(&mut compiler, CLIENT));
}

#[test]
fn static_pod_has_the_uid_of_its_annotation() {
    let object: crate::v1::Pod =
        yaml("{metadata: {uid: mirror, annotations: {kubernetes.io/config.mirror: hash}}}");
    assert_eq!(Pod::from(&object).uid, "hash".into());
}

#[test]
fn new_sandbox_is_admitted_while_the_old_address_is_reported() {
    let mut compiler = node_of_server();
    compiler.announce(UNUSED, ObjectName::new("x", "b"));
    report(&mut compiler, Pod { node: "node2".into(), ..pod("x", "b", "10.1.0.2") });
    compiler.update(Change::Namespaces(Update::One("other".to_owned(), Some(crate::Labels::default()))));
    assert!(admits(&mut compiler, UNUSED));
    report(&mut compiler, pod("x", "stranger", "10.1.0.9"));
    assert!(!admits(&mut compiler, UNUSED));
}

#[test]
fn shared_address_belongs_to_the_newer_or_not_terminating_pod() {
    for (created, is_old_terminating) in [(2, false), (0, true)] {
        let mut compiler = node_of_server();
        report(&mut compiler, Pod { created, ..pod("x", "another", "10.1.0.2") });
        report(
            &mut compiler,
            Pod { created: 1, terminating: is_old_terminating, ..pod("x", "b", "10.1.0.2") },
        );
        assert!(!admits(&mut compiler, CLIENT));
        let mut restarted = Compiler::new(compiler.cluster().clone());
        restarted.set_attached([(SERVER, ObjectName::new("x", "a"))].into());
        assert!(!admits(&mut restarted, CLIENT));
        assert_eq!(&*restarted.cluster().endpoint(CLIENT.into()).pod.unwrap().name, "another");
    }
}

#[test]
fn older_pod_gets_no_rights_with_the_address_of_a_lost_sandbox() {
    for (has_sandbox, is_admitted) in [("True", true), ("False", false)] {
        let object: crate::v1::Pod = yaml(&format!(
            "{{metadata: {{namespace: x, name: b, labels: {{pod: b}}, creationTimestamp: '2027-01-01T00:00:00Z'}}, \
             status: {{podIP: {CLIENT}, conditions: [{{type: Ready, status: 'False'}}, \
             {{type: PodReadyToStartContainers, status: '{has_sandbox}'}}]}}}}"
        ));
        let mut compiler = node_of_server();
        report(&mut compiler, Pod::from(&object));
        report(&mut compiler, pod("y", "older", "10.1.0.2"));
        assert_eq!(admits(&mut compiler, CLIENT), is_admitted, "{has_sandbox}");
    }
}

#[test]
fn shared_address_belongs_to_the_pod_with_the_newer_sandbox() {
    let with_sandbox = |metadata: &str, created: u8, started: u8| {
        let object: crate::v1::Pod = yaml(&format!(
            "{{metadata: {{{metadata}, creationTimestamp: '2027-01-0{created}T00:00:00Z'}}, \
             status: {{podIP: {CLIENT}, conditions: [{{type: PodReadyToStartContainers, status: 'True', \
             lastTransitionTime: '2027-01-0{started}T00:00:00Z'}}]}}}}"
        ));
        Pod::from(&object)
    };
    let older = "namespace: y, name: older";
    let terminating = "namespace: y, name: terminating, deletionTimestamp: '2027-01-09T00:00:00Z'";
    for (stranger, started, is_admitted) in [(older, 4, false), (terminating, 4, false), (older, 1, true)] {
        let mut compiler = node_of_server();
        report(&mut compiler, with_sandbox("namespace: x, name: b, labels: {pod: b}", 2, 3));
        report(&mut compiler, with_sandbox(stranger, 1, started));
        assert_eq!(admits(&mut compiler, CLIENT), is_admitted, "{stranger} {started}");
    }
}

#[test]
fn change_of_a_pod_affects_only_its_addresses() {
    let mut compiler = node_of_server();
    assert_eq!(compiler.take_affected(), crate::Affected::All);
    report(&mut compiler, pod("x", "b", "10.1.0.9"));
    assert_eq!(compiler.take_affected(), crate::Affected::Pods([CLIENT, UNUSED].into()));
    assert_eq!(compiler.take_affected(), crate::Affected::NONE);

    compiler.update(Change::NetworkPolicies(Update::All([].into())));
    report(&mut compiler, pod("x", "b", "10.1.0.2"));
    assert_eq!(compiler.take_affected(), crate::Affected::All);
}

#[test]
fn early_condition_does_not_revive_the_former_address() {
    let version = |has_sandbox: &str, address: Ipv4Addr, container: &str| -> crate::v1::Pod {
        yaml(&format!(
            "{{metadata: {{namespace: x, name: b, labels: {{pod: b}}}}, status: {{podIP: {address}, \
             containerStatuses: [{{containerID: {container}}}], \
             conditions: [{{type: PodReadyToStartContainers, status: '{has_sandbox}'}}]}}}}"
        ))
    };
    // The new sandbox has another address, or gets the same again.
    for (address, container) in [(UNUSED, "first"), (CLIENT, "second")] {
        let (mut compiler, mut lost) = (node_of_server(), crate::LostSandboxes::default());
        report(&mut compiler, lost.convert(&version("False", CLIENT, "first")));
        compiler.announce(address, ObjectName::new("x", "b"));
        for _ in 0..2 {
            report(&mut compiler, lost.convert(&version("True", CLIENT, "first")));
            assert!(admits(&mut compiler, address));
            assert_eq!(admits(&mut compiler, CLIENT), address == CLIENT);
        }
        let started = lost.convert(&version("True", address, container));
        assert_eq!(*started.addresses, [std::net::IpAddr::from(address)]);
    }
}
