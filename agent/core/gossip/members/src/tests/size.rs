//! Measures the sizes in docs/development/simulations.md.

use weave_proto::codec::{encode_list, list_difference};
use weave_proto::peer::MAX_PEERS;

use super::*;

fn bytes(node: &Node) -> Vec<u8> {
    encode_list(&node.lists.signed()[0]).unwrap()
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_list_size_does_not_grow_with_10000_replacements() {
    let mut admin = Node::locked(50);
    let mut sizes = vec![bytes(&admin).len()];
    for replaced in 1..=10_000 {
        if replaced % 10 == 0 {
            admin = admin.restarted(replaced.into());
        }
        admin.replace(replaced, replaced + 49);
        if replaced % 1000 == 0 {
            sizes.push(bytes(&admin).len());
        }
    }

    println!("bytes of a list of 50 members, new and after each 1,000 replacements: {sizes:?}");
    assert_eq!(admin.list().members.len(), 50);
    // Numbers above 65,535 take two more bytes.
    assert!(sizes[10] < sizes[1] + 500 && sizes[10] < 9000, "{sizes:?}");
}

#[test]
fn list_size_at_5000_members_is_below_400_kb() {
    let last = u32::try_from(MAX_PEERS).unwrap() - 1;
    let mut admin = Node::locked(last);
    // This gives the same entries as thousands of joins, which would take long.
    let mut stored = admin.lists.stored().clone();
    stored.lists[0].list.members.iter_mut().for_each(|member| member.invitation = Some(id(0)));
    admin.lists = Lists::new(Arc::clone(&admin.admin.signer), stored);
    admin.invite(1, 2).unwrap();
    let before = bytes(&admin);

    admin.join(last, 1).unwrap();

    let whole = bytes(&admin.peer(1));
    let difference = list_difference(&before, &whole).unwrap().len();
    println!("bytes of a list of 5,000 members: {}; of its last join: {difference}", whole.len());
    assert!(whole.len() < 400_000 && difference < 1000);
    assert_eq!(admin.join(last + 1, 1), denied(Denial::Full));
}
