//! Answers DNS queries from the table of containers. It has no socket and no clock.
//!
//! For the containers' domain and reverse queries about
//! their addresses, this module always answers, if only with NXDOMAIN. Other queries go to the host's
//! resolvers unless the table has the name.

use std::cmp::Reverse;
use std::net::IpAddr;

use hickory_proto::op::{Edns, Message, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{PTR, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use weave_proto::Cidr;
use weave_proto::addr::family_bits;
use weave_proto::containers::Named;

use crate::domain::Domain;
use crate::health::prefer_healthy;
use crate::scope::{HOST_NAME_SUFFIX, Meaning, Scope};

/// The longest answer by UDP with EDNS in bytes. It fits into the smallest packet of IPv6.
pub(crate) const MAX_UDP_ANSWER: u16 = 1232;

// The serial number of the SOA record, and its times in seconds. No server copies the zone, so they have no
// effect.
const SOA_SERIAL: u32 = 1;
const SOA_REFRESH: i32 = 3600;
const SOA_RETRY: i32 = 600;
const SOA_EXPIRE: i32 = 86400;

/// The settings of the containers' domain.
#[derive(Debug, Clone)]
pub struct Zone {
    /// The domain.
    pub domain: Domain,
    /// How many seconds a client may keep an answer.
    pub ttl: u32,
}

/// What the table has for a name.
struct Found {
    /// The DNS records of all types.
    records: Vec<RData>,
    /// Whether this server answers even without a DNS record of the requested type. If not, the host's
    /// resolvers are asked.
    is_authoritative: bool,
}

/// The name in a query, [`normalized`], by its relation to the containers' domain.
#[derive(Clone, Copy)]
enum QueryName<'a> {
    /// The domain itself.
    Apex,
    /// A name below the domain, without the domain.
    Relative(&'a str),
    Outside(&'a str),
}

impl<'a> QueryName<'a> {
    fn new(normalized: &'a str, domain: &Domain) -> Self {
        match domain.strip(normalized) {
            Some("") => Self::Apex,
            Some(relative) => Self::Relative(relative),
            None => Self::Outside(normalized),
        }
    }

    const fn is_in_domain(self) -> bool {
        matches!(self, Self::Apex | Self::Relative(_))
    }

    /// Returns whether this name is in the domain, and a parent of other names.
    fn has_names_below(self, scope: &Scope<'_>) -> bool {
        let parent = match self {
            Self::Apex => return true,
            Self::Relative(parent) => parent,
            Self::Outside(_) => return false,
        };
        scope.names().any(|(name, _)| name.strip_suffix(parent).is_some_and(|rest| rest.ends_with('.')))
    }
}

impl Zone {
    /// Returns whether it is too early to answer a request: see [`Scope::must_wait`].
    pub(crate) fn must_wait(&self, request: &Message, scope: &Scope<'_>) -> bool {
        let [query] = &request.queries[..] else { return false };
        let name = normalized(&query.name);
        match self.domain.strip(&name) {
            Some(relative) => scope.must_wait(relative),
            None => scope.must_wait(&name) || scope.needs_networks(&name),
        }
    }

    /// Returns the answer to a request. `None` if the host's resolvers must answer.
    /// `ranges` are the addresses of containers, which these resolvers do not know.
    pub(crate) fn answer(&self, request: &Message, scope: &Scope<'_>, ranges: &[Cidr]) -> Option<Message> {
        if request.metadata.op_code != OpCode::Query {
            return Some(response(request, ResponseCode::NotImp));
        }
        let [query] = &request.queries[..] else { return Some(response(request, ResponseCode::FormErr)) };
        if request.version() > 0 {
            // Only version 0 of EDNS is defined (RFC 6891 section 6.1.3).
            return Some(response(request, ResponseCode::BADVERS));
        }

        let text = normalized(&query.name);
        let name = QueryName::new(&text, &self.domain);
        let Found { records, is_authoritative } = match reverse_address(&query.name) {
            Some(address) => self.find_reverse(address, scope, ranges),
            None => self.find_forward(query, name, scope),
        };
        let answers = self.requested_records(query, &records);
        if answers.is_empty() && !is_authoritative && !scope.is_confined() {
            return None;
        }

        // NXDOMAIN says that no name below this one exists either (RFC 8020), so a parent gets an empty
        // answer. A namespace such as `shop` does not count as a parent. After an empty answer for
        // `shop.weave.local`, musl would not try its other search domains for a host `shop`.
        let exists = !records.is_empty() || name.has_names_below(scope);
        let code = if exists { ResponseCode::NoError } else { ResponseCode::NXDomain };

        let mut answer = response(request, code);
        if answers.is_empty() && name.is_in_domain() {
            // A caching resolver keeps a negative answer only with the SOA record (RFC 2308).
            answer.authorities.extend(self.soa());
        }
        answer.metadata.authoritative = true;
        answer.answers = answers;
        Some(answer)
    }

    /// Returns the DNS records that have the type and the class of the query.
    fn requested_records(&self, query: &Query, records: &[RData]) -> Vec<Record> {
        let mut answers = Vec::new();
        for data in records {
            let has_type = query.query_type == data.record_type() || query.query_type == RecordType::ANY;
            if has_type && query.query_class == DNSClass::IN {
                answers.push(Record::from_rdata(query.name.clone(), self.ttl, data.clone()));
            }
        }
        answers
    }

    /// Finds the addresses of a name, or the SOA record of the domain itself.
    fn find_forward(&self, query: &Query, name: QueryName<'_>, scope: &Scope<'_>) -> Found {
        let meaning = match name {
            QueryName::Apex => {
                let records = Vec::from_iter(self.soa().map(|soa| soa.data));
                return Found { records, is_authoritative: true };
            }
            QueryName::Relative(relative) => scope.resolve_in_domain(relative),
            // As in Weave Net, a single label is also found without a search domain.
            QueryName::Outside(label) if query.name.iter().count() == 1 => scope.resolve_in_domain(label),
            QueryName::Outside(outside) => scope.resolve_outside_domain(outside),
        };

        // A name that is down, or has only IPv4, must not get the address of another host from the host's
        // resolvers.
        let asks_for_address = matches!(query.query_type, RecordType::A | RecordType::AAAA);
        let is_authoritative = name.is_in_domain() || (asks_for_address && meaning.is_some());
        let addresses = meaning.map(Meaning::into_addresses).unwrap_or_default();
        let addresses = prefer_healthy(Vec::from_iter(addresses), scope.table);
        Found { records: addresses.into_iter().map(RData::from).collect(), is_authoritative }
    }

    /// Finds the name of a container's or a node's address.
    fn find_reverse(&self, address: IpAddr, scope: &Scope<'_>, ranges: &[Cidr]) -> Found {
        let node = scope.nodes.get(&address).map(String::as_str);
        let mut records = Vec::new();
        if let Some(name) = reverse_name(address, scope.names()).or(node)
            && let Some(name) = self.absolute(name)
        {
            records.push(RData::PTR(PTR(name)));
        }
        Found { records, is_authoritative: ranges.iter().any(|range| range.contains(address)) }
    }

    /// Returns the SOA record of the domain. [`Domain`] limits its length, so both names in it are valid.
    fn soa(&self) -> Option<Record> {
        let domain = Name::from_labels(self.domain.to_string().split('.').map(str::as_bytes)).ok()?;
        let mailbox = self.absolute("nobody")?;
        let soa = SOA::new(domain.clone(), mailbox, SOA_SERIAL, SOA_REFRESH, SOA_RETRY, SOA_EXPIRE, self.ttl);
        Some(Record::from_rdata(domain, self.ttl, RData::SOA(soa)))
    }

    /// Appends the domain to a name. `None` if the result is too long for DNS.
    fn absolute(&self, name: &str) -> Option<Name> {
        Name::from_labels(format!("{name}.{}", self.domain).split('.').map(str::as_bytes)).ok()
    }
}

/// Returns the address of a reverse query, such as `9.0.32.10.in-addr.arpa`. `None` unless the name has one
/// whole address.
fn reverse_address(name: &Name) -> Option<IpAddr> {
    match name.parse_arpa_name() {
        Ok(network) if network.prefix_len() == family_bits(network.addr()) => Some(network.addr()),
        Ok(_) | Err(_) => None,
    }
}

/// Returns the name for a reverse query. It is always the same one, because programs compare it with their
/// configuration.
///
/// Names of containers come first, and of these the longest. With Compose, that is the container's own:
/// `shop-db-1`, not `db`.
pub(crate) fn reverse_name<'a>(
    address: IpAddr,
    names: impl Iterator<Item = (&'a str, &'a Named)>,
) -> Option<&'a str> {
    let names = names.filter(|(name, named)| named.address == address && !name.ends_with(HOST_NAME_SUFFIX));
    names
        .min_by_key(|&(name, named)| (named.record.is_none(), Reverse(name.len()), name))
        .map(|(name, _)| name)
}

/// Returns a name in lower case and without the final dot. A dot inside a label becomes a character that no
/// name has.
fn normalized(name: &Name) -> String {
    let labels: Vec<_> = name
        .iter()
        .map(|label| String::from_utf8_lossy(label).replace('.', "?").to_ascii_lowercase())
        .collect();
    labels.join(".")
}

/// Returns a response without DNS records.
pub(crate) fn response(request: &Message, code: ResponseCode) -> Message {
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    response.metadata.response_code = code;
    response.metadata.recursion_available = true;
    response.queries.clone_from(&request.queries);
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_UDP_ANSWER);
        response.set_edns(edns);
    }
    response
}

#[cfg(test)]
mod tests;
