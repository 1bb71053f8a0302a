use super::*;
use crate::names::USUAL;

fn key(container: &str, interface: &str) -> AttachmentKey {
    AttachmentKey { container: container.to_owned(), interface: interface.to_owned() }
}

#[test]
fn interface_names_and_macs_of_an_attachment_never_change() {
    // If they did, the links that an older version created would be orphaned.
    let key = key("0123456789abcdef", "eth0");
    assert_eq!(key.host_interface(&USUAL, 0), "vethwepl5ca5360");
    assert_eq!(mac_to_text(key.pod_mac()), "8e:df:6c:67:cf:3a");
    assert_eq!(mac_to_text(key.host_mac()), "7a:df:a5:4d:9c:20");
}

#[test]
fn host_interface_names_fit_the_kernel_and_differ_by_attempt() {
    let names: BTreeSet<_> = (0..=255).map(|n| key("c", "eth0").host_interface(&USUAL, n)).collect();
    assert_eq!(names.len(), 256);
    assert!(names.iter().all(|name| name.len() == 15));
}

#[test]
fn keys_with_equal_concatenations_have_different_names() {
    assert_ne!(key("ab", "c").host_interface(&USUAL, 0), key("a", "bc").host_interface(&USUAL, 0));
    assert_ne!(PendingDel::file_name(&key("a-b", "c")), PendingDel::file_name(&key("a", "b-c")));
}

#[test]
fn mac_addresses_are_local_and_unicast() {
    for number in 0..200 {
        let key = key(&format!("container{number}"), "eth0");
        for mac in [key.pod_mac(), key.host_mac()] {
            assert_eq!(mac[0] & 0b11, 0b10, "{}", mac_to_text(mac));
        }
        assert_ne!(key.pod_mac(), key.host_mac());
    }
}

#[test]
fn pending_del_of_a_very_long_container_id_has_a_short_file_name() {
    assert!(PendingDel::file_name(&key(&"x".repeat(4000), "eth0")).len() < 255);
}

#[test]
fn requests_are_one_flat_object() {
    let begun = BootTime { boot: "b".to_owned(), nanoseconds: 7 };
    let call = Call::Del(Del { key: key("c", "eth0"), network: "weave".to_owned(), begun });
    let text = serde_json::to_string(&Request { protocol: PROTOCOL, call: call.clone() }).unwrap();
    assert_eq!(
        text,
        r#"{"protocol":1,"verb":"del","key":{"container":"c","interface":"eth0"},"network":"weave","begun":{"boot":"b","nanoseconds":7}}"#
    );
    assert_eq!(serde_json::from_str::<Request>(&text).unwrap().call, call);
}

#[test]
fn unknown_keys_of_a_newer_shim_are_ignored() {
    let text = r#"{"protocol":1,"verb":"status","colour":"blue"}"#;
    assert_eq!(serde_json::from_str::<Request>(text).unwrap().call, Call::Status);
}

#[test]
fn error_codes_keep_their_numbers() {
    for number in 0..1000 {
        assert_eq!(u32::from(ErrorCode::from(number)), number);
    }
}

#[test]
fn times_of_different_boots_are_never_later() {
    let time = |boot: &str, nanoseconds| BootTime { boot: boot.to_owned(), nanoseconds };
    assert!(time("a", 2).is_after(&time("a", 1)));
    assert!(!time("a", 1).is_after(&time("a", 1)));
    assert!(!time("b", 2).is_after(&time("a", 1)));
}

#[test]
fn only_six_bytes_are_a_mac_address() {
    assert_eq!(mac_from_text("02:00:00:00:00:0a"), Some([2, 0, 0, 0, 0, 10]));
    let wrong_digits = ["2:0:0:0:0:a", "002:00:00:00:00:0a", "zz:00:00:00:00:00", "+2:00:00:00:00:0a"];
    for wrong in ["", "02:00:00:00:00", "02:00:00:00:00:0a:0b"].into_iter().chain(wrong_digits) {
        assert_eq!(mac_from_text(wrong), None, "{wrong:?}");
    }
}
