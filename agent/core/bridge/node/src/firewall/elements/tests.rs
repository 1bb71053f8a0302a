use super::*;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn keys_have_the_layout_of_nft() {
    // From `nft --debug=netlink list set`, which prints numbers in host byte order.
    let pod = Element::Pod {
        port: "vethwepl1234567".to_owned(),
        mac: Mac([0x5e, 0, 0, 0, 0, 1]),
        address: [10, 32, 0, 2].into(),
    };
    assert_eq!(
        hex(&pod.encode().key),
        "7665746877 65706c3132333435363700 5e0000000001 0000 0a200002".replace(' ', "")
    );
    let frame = Element::Frame {
        port: "vethweone".to_owned(),
        gateway: Mac([0x7a, 0, 0, 0, 0, 1]),
        mac: Mac([0x5e, 0, 0, 0, 0, 9]),
        address: Ipv4Addr::new(10, 33, 0, 2),
    };
    assert_eq!(
        hex(&frame.encode().key),
        "7665746877656f6e6500000000000000 7a0000000001 5e0000000009 0800 0000 0a210002".replace(' ', "")
    );
    let block = Element::Block { mac: Mac([0x7a, 0, 0, 0, 0, 2]), first: Ipv4Addr::new(10, 34, 16, 0) };
    assert_eq!(hex(&block.encode().key), "7a0000000002 0800 0a221000".replace(' ', ""));
    let source = Element::Source {
        mac: Mac([0x7a, 0, 0, 0, 0, 2]),
        first: Ipv4Addr::new(10, 33, 0, 0),
        last: Ipv4Addr::new(10, 33, 255, 255),
    };
    assert_eq!(hex(&source.encode().key), "7a0000000002 0800 0a210000 0a21ffff".replace(' ', ""));
}

#[test]
fn an_ipv4_mapped_underlay_address_is_ipv4() {
    let peer = Element::peer("::ffff:192.0.2.1".parse().unwrap());
    assert_eq!(peer, Element::Peer4(Ipv4Addr::new(192, 0, 2, 1)));
}
