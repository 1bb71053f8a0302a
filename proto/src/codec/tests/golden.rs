//! Compares the bytes of every message with golden files.
//!
//! Older peers must be able to read new messages. So an existing file in `proto/golden/` is never changed: a changed message
//! gets a new wire version and new files.

use std::path::{Path, PathBuf};

use super::samples::{labels, listing, pinned};
use super::*;
use crate::peer::AnnouncementNumber;

#[test]
fn messages_match_their_golden_files() {
    for (name, message) in pinned() {
        let path = golden(name);
        let bytes = std::fs::read(&path).unwrap_or_else(|error| {
            panic!(
                "{}: {error}: make it with `cargo test -p weave-proto -- --ignored golden`",
                path.display()
            )
        });

        assert_eq!(hex(&encode(&message, V1).unwrap()), hex(&bytes), "{name} is encoded differently");
        let mut framer = v1_framer();
        framer.feed(&bytes);
        assert_eq!(framer.poll(), Ok(Some(message)), "{name} is decoded differently");
        assert_eq!(framer.buffered(), 0);
    }
}

#[test]
fn difference_of_a_release_gives_the_state() {
    let state = |name| pinned().into_iter().find(|(pinned, _)| *pinned == name).unwrap().1;
    let mut framer = v1_framer();
    for name in ["ipam", "ipam_difference"] {
        framer.feed(&std::fs::read(golden(name)).unwrap());
    }
    assert_eq!([framer.poll(), framer.poll()], ["ipam", "ipam_checkpoint"].map(|name| Ok(Some(state(name)))));
    assert!(framer.frame_len() < framer.message_len());
}

#[test]
fn retired_messages_are_skipped() {
    let mut framer = v1_framer();
    for name in ["topology", "pod_addresses", "warning", "ipv6_range"] {
        framer.feed(&std::fs::read(golden(name)).unwrap());
    }
    assert_eq!((framer.poll(), framer.skipped()), (Ok(None), 4));
}

#[test]
fn signed_texts_never_change() {
    assert_eq!(hex(&signed_texts()), hex(&std::fs::read(golden("signed_texts")).unwrap()));
    assert_eq!(hex(&signed_listing()), hex(&std::fs::read(golden("signed_listing")).unwrap()));
    assert_eq!(hex(&members::signed_texts()), hex(&std::fs::read(golden("signed_members")).unwrap()));
    assert!(listing_text(labels().stamp(), &labels().entries).starts_with(b"weave labels"));
}

fn signed_listing() -> Vec<u8> {
    listing_text(listing().stamp(), &listing().entries)
}

#[test]
fn listing_with_invalid_entries_is_refused() {
    let changes: [fn(&mut crate::peer::directory::Entries); 5] = [
        |entries| entries.names[0].name = "Web".to_owned(),
        |entries| entries.names[0].name = "web..db".to_owned(),
        |entries| entries.names[0].container = "x".repeat(13),
        |entries| entries.names = vec![entries.names[0].clone(); 4097],
        |entries| entries.groups = Some([[10, 0, 0, 1].into()].into()),
    ];
    for change in changes {
        let mut listing = Box::new(listing());
        change(&mut listing.entries);
        let frame = encode(&Message::Directory(crate::peer::DirectoryMessage::Listing(listing)), V1).unwrap();
        assert!(matches!(decode_frame(V1, &frame), Err(DecodeError::Malformed { .. })));
    }
}

#[test]
fn labels_are_accepted_up_to_their_limits() {
    use crate::peer::labels::{MAX_CONTAINERS, MAX_LABEL_BYTES, MAX_LABELS};
    let is_accepted = |containers: usize, count: usize, name: &str| {
        let mut listing = Box::new(labels());
        let mut container = listing.entries.containers[0].clone();
        let width = MAX_LABEL_BYTES / MAX_LABELS;
        container.labels = (0..count).map(|number| (format!("{number:width$}"), String::new())).collect();
        (container.namespace, container.name) = ("n".repeat(63), name.to_owned());
        listing.entries.containers = vec![container; containers];
        let frame = encode(&Message::Labels(crate::peer::DirectoryMessage::Listing(listing)), V1).unwrap();
        decode_frame(V1, &frame).is_ok()
    };
    assert!(is_accepted(MAX_CONTAINERS, MAX_LABELS, &"n".repeat(127)));
    assert!(!is_accepted(MAX_CONTAINERS + 1, 1, "web"));
    assert!(!is_accepted(1, MAX_LABELS + 1, "web"));
    assert!(!is_accepted(1, 1, "shop/web"));
}

fn signed_texts() -> Vec<u8> {
    [
        advertisement_text(&advertisement(2), Some(([192, 168, 0, 1], 6783).into())),
        pods_text(&pods().pods, AnnouncementNumber { uid: PeerUid(3), count: 700 }),
    ]
    .concat()
}

#[test]
fn every_kind_has_a_golden_file() {
    let kinds: BTreeSet<Kind> = pinned().iter().map(|(_, message)| Kind::of(message)).collect();
    assert_eq!(kinds, BTreeSet::from(Kind::ALL));
    assert_eq!(SUPPORTED_VERSIONS, (V1, V1), "another version needs its own files");
}

#[test]
fn the_protocol_description_shows_the_actual_bytes() {
    let description = std::fs::read_to_string(root().join("../docs/development/wire.md")).unwrap();
    // Two blanks separate the bytes on the left from their meaning.
    let bytes = description.lines().filter_map(|line| line.split("  ").next());
    let shown: String = bytes.flat_map(str::split_whitespace).collect();

    let described = "hello refusal digest want directed terms offer routed handshake vxlan_source pod_addresses_sealed query introduction members_policies admission_denied";
    for (name, message) in pinned().iter().filter(|(name, _)| described.split(' ').any(|one| one == *name)) {
        let frame = hex(&encode(message, V1).unwrap());
        assert!(shown.contains(&frame), "docs/development/wire.md does not show {name}: {frame}");
    }
}

#[test]
#[ignore = "not a test: writes files that are missing; never changes one"]
fn golden_files_that_are_missing_are_written() {
    for (name, message) in pinned() {
        let frame = encode(&message, V1).unwrap();
        write_if_missing(&golden(name), &frame);
        // The first byte of this input is the size of the pieces in which the stream arrives.
        write_if_missing(&corpus("frames", name), &[&[7], &frame[..]].concat());
        // This input starts with the kind, which is the end of the header.
        write_if_missing(&corpus("message", name), &frame[HEADER_LEN - 2..]);
    }
    let mut encoder = Encoder::new(V1);
    write_if_missing(&golden("signed_texts"), &signed_texts());
    write_if_missing(&golden("signed_listing"), &signed_listing());
    write_if_missing(&golden("signed_members"), &members::signed_texts());
    for (name, input) in members::fuzz_inputs() {
        write_if_missing(&corpus("member_list", name), &input);
    }
    let states = pinned().into_iter().filter(|(name, _)| ["ipam", "ipam_checkpoint"].contains(name));
    let frames: Vec<_> = states.map(|(_, state)| encoder.encode(&state).unwrap()).collect();
    write_if_missing(&golden("ipam_difference"), &frames[1]);
    write_if_missing(&corpus("frames", "ipam_difference"), &[vec![7], frames.concat()].concat());
}

fn write_if_missing(path: &Path, bytes: &[u8]) {
    if !path.exists() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
}

fn golden(name: &str) -> PathBuf {
    root().join(format!("golden/v1/{name}.bin"))
}

fn corpus(target: &str, name: &str) -> PathBuf {
    root().join(format!("../tests/fuzz/corpus/{target}/{name}"))
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
