use proptest::collection::vec;
use proptest::prelude::*;
use weave_lab::damage::{Edit, damaged};

use super::*;
use crate::conntrack::samples::{attributes_of, entry};

proptest! {
    #[test]
    fn connection_has_the_values_of_its_entry(entry in entry()) {
        let connection = Connection::read(&entry.to_bytes()).unwrap();
        prop_assert_eq!((connection.original, connection.replies), (entry.original, entry.replies));
        prop_assert_eq!(connection.tcp.map(|tcp| (tcp.state, tcp.flags)), entry.tcp);
        let is_open = entry.tcp.is_none_or(|(state, _)| state == TCP_CONNTRACK_ESTABLISHED);
        prop_assert_eq!(connection.is_plain, is_open && entry.mark == 0);
    }

    // A request to delete that has no tuple would delete all connections.
    #[test]
    fn request_for_a_damaged_entry_names_its_tuple(
        first in entry(),
        second in entry(),
        edits in vec(any::<Edit>(), 1..3),
    ) {
        let bytes = damaged(&first.to_bytes(), &second.to_bytes(), &edits);
        if let Some(connection) = Connection::read(&bytes) {
            let request = attributes_of(request_for(&bytes, connection.original, IPCTNL_MSG_CT_NEW));
            prop_assert!(attribute(&request, CTA_TUPLE_ORIG).is_some());
            prop_assert_eq!(attribute(&request, CTA_TUPLE_ORIG), attribute(&bytes, CTA_TUPLE_ORIG));
        }
    }
}
