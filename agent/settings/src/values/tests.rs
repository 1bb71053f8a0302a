use weave_policy::Protocol;

use super::*;

/// 2027-01-15 08:00:00 UTC.
const NOW: u64 = 1_800_000_000;

#[test]
fn durations_are_read_as_people_write_them() {
    for text in ["5400", "+5400s", "1h30m", "1H 30M", " 90min\r", "1.5h", "1 hour, 30 minutes", "PT90M"] {
        assert_eq!(parse_seconds(text), Ok(5400), "{text}");
    }
    assert_eq!(["1w", "7d", "0"].map(parse_seconds), [Ok(604_800), Ok(604_800), Ok(0)]);
    for text in ["", "h", "-1h", "1h ago", "500ms", "1 month", "14:30:00", "99999999999999999999d"] {
        assert!(parse_seconds(text).is_err(), "{text}");
    }
    assert!(parse_seconds_in("2m", 1..=60).unwrap_err().to_string().contains("from 1 to 60"));
}

#[test]
fn dates_are_in_utc_unless_they_have_an_offset() {
    for (text, hours, assumes_utc) in [
        ("2027-01-15", 8, true),
        ("2027-01-15 06:00", 2, true),
        ("2027/01/15 06:00:00 UTC", 2, false),
        ("2027-01-15T06:00:00Z", 2, false),
        ("2027-01-15T06:00+01:00", 3, false),
        ("2027-01-15 06:00:00 -0100", 1, false),
        ("2h ago", 2, false),
    ] {
        assert_eq!(Since::parse(text, NOW), Ok(Since { seconds_ago: hours * 3600, assumes_utc }), "{text}");
    }
    assert!(
        Since::parse("2027-01-15 09:00", NOW)
            .unwrap_err()
            .to_string()
            .contains("09:00:00 UTC is in the future")
    );
    for text in ["10", "2026-02-30", "01/02/2027", "2027-01-15 06:00 CET", "2027-01-15T06:00[Asia/Tokyo]"] {
        assert!(Since::parse(text, NOW).is_err(), "{text}");
    }
}

#[test]
fn port_may_have_its_protocol_on_either_side() {
    for text in ["53/udp", "udp/53", " UDP 53"] {
        assert_eq!(text.parse(), Ok(PortArg { protocol: Protocol::Udp, number: 53, has_protocol: true }));
        assert!(parse_port_of(Protocol::Udp, text).is_ok() && parse_port_of(Protocol::Tcp, text).is_err());
    }
    for text in ["", "0", "65536", "tcp", "53/", "53/icmp", "53/54"] {
        assert!(text.parse::<PortArg>().is_err(), "{text}");
    }
}

#[test]
fn url_stands_for_its_host() {
    for text in ["API.Example", "api.example.", "https://api.example/", "redis://me:a@API.example:6379/0?b@c"]
    {
        assert_eq!(plain_name(text), "api.example");
    }
    assert_eq!(["http://[fd00::1]/", "http://[fd00::1]:80"].map(plain_name), ["fd00::1"; 2]);
    assert_eq!(parse_peer("https://hub.example/"), Ok("hub.example".parse().unwrap()));
    assert!(parse_peer("tcp://hub:443").unwrap().is_tcp());
    assert!(parse_peer("https://hub:443").unwrap_err().to_string().contains("tcp://hub:443"));
}

#[test]
fn only_a_clearly_nearest_name_is_offered() {
    let offer = |text| did_you_mean(text, ["shop", "shop", "node1", "node2"]);
    assert_eq!(["Shpo", "node8", "bank"].map(offer), [". Did you mean shop?", "", ""]);
}
