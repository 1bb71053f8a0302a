//! Creates malicious messages: copies of a valid message with extreme numbers.

use std::collections::BTreeSet;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use weave_proto::peer::Message;

/// The largest numbers of all types, in descending order.
const MAX_NUMBERS: [u64; 4] = [u64::MAX, u32::MAX as u64, u16::MAX as u64, u8::MAX as u64];

/// Returns two copies for each numeric field: with its largest number and with zero. Returns nothing for kinds that only
/// introduce the sender or are forwarded unchanged.
pub(super) fn variants(message: &Message) -> Vec<Message> {
    match message {
        Message::Topology(advertisements) => {
            extremes(advertisements).into_iter().map(Message::Topology).collect()
        }
        Message::Digest(digest) => extremes(digest).into_iter().map(Message::Digest).collect(),
        Message::News(versions) => extremes(versions).into_iter().map(Message::News).collect(),
        Message::Summary(summary) => extremes(summary).into_iter().map(Message::Summary).collect(),
        Message::Ipam(state) => extremes(state).into_iter().map(Message::Ipam).collect(),
        Message::Donations(donations) => extremes(donations).into_iter().map(Message::Donations).collect(),
        Message::Directed(directed) => extremes(directed).into_iter().map(Message::Directed).collect(),
        Message::Terms(terms) => extremes(terms).into_iter().map(Message::Terms).collect(),
        Message::Routed(routed) => extremes(routed).into_iter().map(Message::Routed).collect(),
        Message::PodAddresses(pods) => extremes(pods).into_iter().map(Message::PodAddresses).collect(),
        Message::Query(query) => extremes(query).into_iter().map(Message::Query).collect(),
        Message::Directory(message) => extremes(message).into_iter().map(Message::Directory).collect(),
        Message::Labels(message) => extremes(message).into_iter().map(Message::Labels).collect(),
        Message::Containers(message) => extremes(message).into_iter().map(Message::Containers).collect(),
        Message::Settings(message) => extremes(message).into_iter().map(Message::Settings).collect(),
        Message::Exits(message) => extremes(message).into_iter().map(Message::Exits).collect(),
        Message::Members(message) => extremes(message).into_iter().map(Message::Members).collect(),
        Message::AdvertisementRequest(_)
        | Message::Admission(_)
        | Message::Hello(_)
        | Message::Refusal(_)
        | Message::Offer(_)
        | Message::Handshake(_)
        | Message::Introduction(_)
        | Message::Reachability(_)
        | Message::RosterCheck(_)
        | Message::VxlanSource(_) => Vec::new(),
    }
}

fn extremes<T: Serialize + DeserializeOwned>(content: &T) -> Vec<T> {
    let Ok(original) = serde_json::to_value(content) else { return Vec::new() };
    let mut fields = BTreeSet::new();
    visit(&mut original.clone(), "", &mut |field, _| fields.extend([field.to_owned()]));
    let with = |field: &str, number: u64| {
        let mut changed = original.clone();
        visit(&mut changed, field, &mut |found, value| {
            if found == field {
                *value = number.into();
            }
        });
        serde_json::from_value(changed).ok()
    };
    let largest = fields.iter().filter_map(|field| MAX_NUMBERS.iter().find_map(|&max| with(field, max)));
    largest.chain(fields.iter().filter_map(|field| with(field, 0))).collect()
}

/// Calls `see` for every number, with the name of its field.
fn visit(value: &mut Value, field: &str, see: &mut impl FnMut(&str, &mut Value)) {
    match value {
        Value::Number(_) => see(field, value),
        Value::Array(items) => items.iter_mut().for_each(|item| visit(item, field, see)),
        Value::Object(fields) => fields.iter_mut().for_each(|(name, item)| visit(item, name, see)),
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
}
