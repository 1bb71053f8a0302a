use super::*;

fn hex(text: &str) -> Vec<u8> {
    let digits: String = text.split_whitespace().collect();
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

fn table(rules: Vec<Rule>) -> Table {
    let key = vec![
        KeyField::Raw { layer: Layer::Link, offset: 6, length: 8 },
        KeyField::Raw { layer: Layer::Network, offset: 12, length: 4 },
    ];
    let set = Set { size: Some(1024), ..Set::new("senders", key) };
    let chain = Chain { name: "input".into(), hook: None, rules };
    Table {
        table_family: TableFamily::Inet,
        name: "test",
        counters: vec!["dropped"],
        sets: vec![set],
        chains: vec![chain],
    }
}

#[test]
#[cfg(target_endian = "little")]
fn user_data_is_that_of_nft_1_0_6() {
    // Read from the kernel after nft 1.0.6 had created a set of `typeof @ll,48,64 . @nh,96,32`.
    let expected = hex("0004 00000000 0358 0004 0d000000 0150 \
         0026 0004 07000000 011e 0004 00000000 0104 00000000 0204 01000000 0304 30000000 0404 40000000 \
         0126 0004 07000000 011e 0004 00000000 0104 00000000 0204 02000000 0304 60000000 0404 20000000");
    let objects = table(Vec::new()).objects();
    let set = objects.iter().find(|object| object.kind == kind::SET).unwrap();
    assert_eq!(set.value(13), Some(&expected[..]));
    assert_eq!(set.value(4), Some(&[0, 0, 1, 4][..]));
    // The same for `type ifname`.
    let devices = Table {
        sets: vec![Set { key: vec![KeyField::Device], ..table(Vec::new()).sets[0].clone() }],
        ..table(Vec::new())
    };
    let objects = devices.objects();
    let set = objects.iter().find(|object| object.kind == kind::SET).unwrap();
    assert_eq!(set.value(13), Some(&hex("0004 01000000")[..]));
}

#[test]
fn additional_attributes_are_no_difference() {
    let rules = vec![Rule::new().udp().accept(), Rule::new().count("dropped").drop()];
    let desired = table(rules.clone()).objects();
    let mut found = desired.clone();
    for object in &mut found {
        // A handle, and an attribute of a future kernel.
        object.attributes.extend([12, 0, 99, 0, 1, 2, 3, 4, 5, 6, 7, 8]);
    }
    found.reverse();
    let (rest, mut of_chain): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|object| object.kind != kind::RULE);
    of_chain.reverse();
    let mut found = [rest, of_chain].concat();
    assert_eq!(difference(&desired, &found), None);

    found.swap(4, 5);
    assert_eq!(difference(&desired, &found).unwrap().to_string(), "rule in chain inet test input");
    let shorter = table(rules[..1].to_vec()).objects();
    assert!(difference(&desired, &shorter).is_some() && difference(&shorter, &desired).is_some());
    let longer = table(vec![rules[0].clone(), Rule::new().udp().count("dropped").drop()]).objects();
    assert!(difference(&desired, &longer).is_some() && difference(&longer, &desired).is_some());
}

#[test]
fn a_network_of_whole_bytes_needs_no_mask() {
    let address = Field::payload(Layer::Network, 12, 4);
    let (field, value) = address.clone().leading(&[10, 32, 0, 0], 16);
    assert_eq!((field, value), (Field::payload(Layer::Network, 12, 2), vec![10, 32]));
    let (field, value) = address.clone().leading(&[10, 47, 1, 2], 12);
    assert_eq!((field, value), (address.masked([255, 240, 0, 0]), vec![10, 32, 0, 0]));
}

const SET: SetId<'_> = SetId { table_family: TableFamily::Inet, table: "test", set: "any" };

#[test]
fn elements_are_decoded_as_they_were_encoded() {
    let plain = Element::new(vec![1, 2, 3, 4]);
    let range = Element { end: vec![1, 2, 3, 9], ..plain.clone() };
    let jump = Element { verdict: Some(Verdict::Goto("input".to_owned())), ..Element::new(vec![5; 4]) };
    let written = [plain, range, jump];
    let mut batch = Batch::new();
    batch.add_elements(SET, &written);
    let mut read = Vec::new();
    Element::decode_all(&batch.finish()[1][20..], |element| read.push(element));
    assert_eq!(read, written);
}

#[test]
fn largest_elements_are_split_into_messages_without_loss() {
    // The kernel allows keys of 64 bytes, and names of 255.
    let largest = |number: u32| Element {
        end: vec![u8::MAX; 64],
        verdict: Some(Verdict::Jump("c".repeat(255))),
        ..Element::new(number.to_be_bytes().repeat(16))
    };
    let written: Vec<_> = (0..1000).map(largest).collect();
    let mut batch = Batch::new();
    batch.add_elements(SET, &written);

    let mut read = Vec::new();
    for message in batch.finish() {
        Element::decode_all(&describe(&message).attributes, |element| read.push(element));
    }
    assert_eq!(read, written);
}

#[test]
fn a_transaction_has_begin_end_and_one_acknowledgement() {
    let elements: Vec<_> =
        (0..10_000_u32).map(|number| Element::new([number.to_be_bytes(); 9].concat())).collect();
    let mut batch = Batch::new();
    batch.remove_elements(SET, &elements[..1]);
    batch.add_elements(SET, &elements);
    let messages = batch.finish();
    let half = |message: &[u8], at: usize| u16::from_ne_bytes([message[at], message[at + 1]]);
    let kinds: Vec<u16> = messages.iter().map(|message| half(message, 4)).collect();
    assert_eq!((kinds[0], kinds[1], kinds[2], kinds[kinds.len() - 1]), (16, 0xa0e, 0xa0c, 17));
    assert_eq!(messages.iter().filter(|message| half(message, 6) & 4 != 0).count(), 1);
    let mut count = 0;
    for message in &messages {
        assert_eq!(u32::from_ne_bytes(message[..4].try_into().unwrap()) as usize, message.len());
        assert!(message.len() < usize::from(u16::MAX));
        if half(message, 4) == kind::ELEMENTS {
            Element::decode_all(&message[20..], |_| count += 1);
        }
    }
    assert_eq!(count, elements.len());
    assert_eq!(describe(&messages[1]).to_string(), "elements of set inet test any");
}
