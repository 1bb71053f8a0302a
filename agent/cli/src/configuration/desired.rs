//! Turns `mesh.yaml` into the settings and routes that the member list must have.

use std::collections::BTreeSet;
use std::error::Error;

use weave_exit_routes::RouteList;
use weave_os::text::trim;
use weave_proto::local::configuration::Configuration;
use weave_proto::local::status::MembershipStatus;
use weave_proto::routes::{ALL, Destination, Route};
use weave_proto::{Cidr, PeerName};
use weave_settings::table::{Setting, Sharing, Values};

use super::document::{self, Document, DocumentError, PER_NODE, Value, WrittenRoute};
use super::names::{exit_node, listed_peers};

/// The reason why a value is refused. The caller adds its line.
type ValueResult<T> = Result<T, Box<dyn Error>>;

/// Returns a value for every setting of the file, also for the omitted ones. An empty value removes its key.
pub(super) fn settings(
    document: &Document,
    mesh: &MembershipStatus,
    present: &Configuration,
) -> Result<Values, DocumentError> {
    let mut values = Values::new();
    for setting in document::settings() {
        let written = document.settings.iter().find(|written| written.setting.name == setting.name);
        let stored = present.settings.get(setting.name).map_or("", String::as_str);
        let value = written.map(|written| &written.value);
        let result = match setting.sharing {
            Sharing::Members(keywords) => members_value(setting, keywords, value, stored, mesh),
            Sharing::Restart | Sharing::Never | Sharing::Policies => option_value(setting, value, stored),
        };
        let line = written.map_or(0, |written| written.line);
        let value =
            result.map_err(|error| DocumentError::Line(line, format!("{}: {error}", setting.name)))?;
        values.insert(setting.name.to_owned(), value);
    }
    Ok(values)
}

/// Returns the value of a setting that is also an option of the agent. An omitted one is as in a new mesh.
fn option_value(setting: &Setting, value: Option<&Value>, stored: &str) -> ValueResult<String> {
    let text = match value {
        None => return Ok(setting.protection.unwrap_or_default().to_owned()),
        Some(Value::List(items)) if items.is_empty() => return Ok(setting.default.to_owned()),
        Some(Value::List(items)) => items.join(","),
        Some(Value::Text(text)) => trim(text).to_owned(),
    };
    if text.eq_ignore_ascii_case(PER_NODE) {
        return Ok(String::new());
    }
    // A later version may have stored a value that this one cannot parse.
    if text == stored && !text.is_empty() { Ok(text) } else { Ok((setting.normalise)(&text)?) }
}

/// Returns the value of a setting that lists members. It keeps the invitations that the `stored` one has.
fn members_value(
    setting: &Setting,
    keywords: &[&str],
    value: Option<&Value>,
    stored: &str,
    mesh: &MembershipStatus,
) -> ValueResult<String> {
    let keyword = match value {
        Some(Value::Text(text)) => keywords.iter().find(|keyword| trim(text).eq_ignore_ascii_case(keyword)),
        // In a list, `admin` is a node with that name.
        Some(Value::List(_)) | None => None,
    };
    let stored_items = Vec::from_iter(stored.split(',').filter(|item| !["", setting.default].contains(item)));

    let mut items = Vec::new();
    if let Some(&keyword) = keyword {
        items.extend((keyword != setting.default).then(|| keyword.to_owned()));
    } else if let Some(value) = value {
        let present = Vec::from_iter(stored_items.iter().filter_map(|item| item.parse().ok()));
        let peers = listed_peers(mesh, &value.items(), &present, !setting.marks_members)?;
        items.extend(peers.iter().map(PeerName::to_string));
    }
    let invitations =
        stored_items.iter().filter(|item| setting.marks_members && item.parse::<PeerName>().is_err());
    items.extend(invitations.map(|&item| item.to_owned()));

    let is_same = BTreeSet::from_iter(items.iter().map(String::as_str)) == BTreeSet::from_iter(stored_items);
    Ok(if is_same { stored.to_owned() } else { items.join(",") })
}

pub(super) fn routes(
    document: &Document,
    mesh: &MembershipStatus,
    present: &Configuration,
) -> Result<Vec<Route>, DocumentError> {
    let mut routes = Vec::new();
    for written in &document.routes {
        // Each route is checked with the earlier ones, so that the error has the line of the later one.
        let mut add = || -> ValueResult<()> {
            routes.push(route(&written.value, mesh, &present.routes)?);
            routes = RouteList::new(std::mem::take(&mut routes))?.into();
            Ok(())
        };
        add().map_err(|error| DocumentError::Line(written.referenced.line(), error.to_string()))?;
    }
    Ok(routes)
}

fn route(written: &WrittenRoute, mesh: &MembershipStatus, present: &[Route]) -> ValueResult<Route> {
    let to: Destination = trim(&written.to).to_ascii_lowercase().parse()?;
    let from = BTreeSet::from_iter(written.from.items().into_iter().map(namespace));
    if from.contains(ALL) {
        return Err("leave out `from` for all containers".into());
    }
    let except = written.except.items().into_iter().map(parse_exception).collect::<Result<_, _>>()?;

    let mut route = Route { to, via: Vec::new(), from: Vec::from_iter(from), except };
    for name in written.via.items() {
        route.via.push(exit_node(mesh, name, &route, present)?);
    }
    Ok(route)
}

/// Returns the namespace, or that of a Compose project with this name.
pub(crate) fn namespace(name: &str) -> String {
    name.to_ascii_lowercase().replace('_', "-")
}

/// Parses a network or a single address.
pub(crate) fn parse_exception(text: &str) -> Result<Cidr, weave_proto::CidrError> {
    let text = trim(text);
    text.parse().map(Cidr::host).or_else(|_| text.parse())
}
