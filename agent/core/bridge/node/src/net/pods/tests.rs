use std::net::IpAddr;

use super::*;

fn pod(port: &str) -> PodPort {
    PodPort {
        host_interface: port.to_owned(),
        mac: [2, 0, 0, 0, 0, 1],
        address: IpAddr::from([10, 32, 0, 2]),
        netns: String::new(),
        pod: None,
    }
}

fn names(pods: &Pods) -> Vec<String> {
    pods.current().into_iter().map(|pod| pod.host_interface).collect()
}

fn now() -> Instant {
    Instant::now()
}

#[test]
fn an_attached_pod_stays_before_a_spec_lists_it() {
    let mut pods = Pods::default();
    pods.attach(&pod("vethwea"));
    pods.set_listed(&[pod("vethweb")], now());
    assert_eq!(names(&pods), ["vethwea", "vethweb"]);
}

#[test]
fn a_pod_is_removed_when_specs_stop_listing_it() {
    let mut pods = Pods::default();
    pods.attach(&pod("vethwea"));
    pods.set_listed(&[pod("vethwea")], now());
    assert_eq!(names(&pods), ["vethwea"]);
    pods.set_listed(&[], now());
    assert!(names(&pods).is_empty());
}

#[test]
fn a_detached_pod_stays_away_while_specs_still_list_it() {
    let mut pods = Pods::default();
    pods.set_listed(&[pod("vethwea")], now());
    pods.detach("vethwea", now());
    pods.set_listed(&[pod("vethwea")], now());
    assert!(names(&pods).is_empty());
    pods.set_listed(&[], now());
    pods.set_listed(&[pod("vethwea")], now());
    assert_eq!(names(&pods), ["vethwea"]);
}

#[test]
fn a_detached_pod_can_be_attached_again() {
    let mut pods = Pods::default();
    pods.set_listed(&[pod("vethwea")], now());
    pods.detach("vethwea", now());
    pods.attach(&pod("vethwea"));
    assert_eq!(names(&pods), ["vethwea"]);
}

#[test]
fn a_spec_from_before_the_detaching_does_not_restore_a_pod() {
    let mut pods = Pods::default();
    assert!(pods.detach("vethwea", now()).is_none());
    pods.set_listed(&[pod("vethwea")], now());
    assert!(names(&pods).is_empty());
    pods.attach(&pod("vethwea"));
    assert_eq!(names(&pods), ["vethwea"]);
}

#[test]
fn detached_pods_expire() {
    let (mut pods, start) = (Pods::default(), now());
    for number in 0..100 {
        pods.detach(&format!("vethwe{number}"), start + DETACHED_LIFETIME / 10 * number);
    }
    assert!(pods.detached.len() <= 10, "{}", pods.detached.len());
}
