//! Finds the namespace of a container.
//!
//! Its [identity](weave_proto::identity) has that. But podman reports the identity only through its API, which may be off. The
//! namespace is then derived from the name that Compose gives a container, `PROJECT-SERVICE-NUMBER`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use weave_proto::containers::{ContainerRecord, ContainerTable};

/// What joins the parts of a container's name: a hyphen since version 2 of Compose, and an underscore before.
const COMPOSE_SEPARATORS: [char; 2] = ['-', '_'];

/// Returns the namespace of a container. `None` if it is unknown.
pub(crate) fn namespace_of(record: &ContainerRecord) -> Option<Cow<'_, str>> {
    if let Some(identity) = &record.identity {
        return Some(Cow::Borrowed(&identity.namespace));
    }
    let project = record.names.iter().find_map(|own| compose_project(&own.name, record))?;
    // Unlike a project, a namespace has no underscores.
    Some(project.replace('_', "-").into())
}

/// Returns a name that containers of several namespaces have, if there is one.
pub fn name_in_several_namespaces(table: &ContainerTable) -> Option<String> {
    let mut first_namespaces = BTreeMap::new();
    for (name, named) in table.names() {
        let Some(namespace) = named.record.as_deref().and_then(namespace_of) else { continue };
        if *first_namespaces.entry(name).or_insert_with(|| namespace.clone()) != namespace {
            return Some(name.to_owned());
        }
    }
    None
}

/// Returns the project in a name such as `shop-db-1` or `shop_db_1`, if the container also has the name of
/// the service.
fn compose_project<'a>(name: &'a str, record: &ContainerRecord) -> Option<&'a str> {
    let (project_and_service, number) = name.rsplit_once(COMPOSE_SEPARATORS)?;
    if number.parse::<u32>().is_err() {
        return None;
    }

    // Both the project and the service may contain separators, so try each.
    for (index, separator) in project_and_service.match_indices(COMPOSE_SEPARATORS) {
        let service = &project_and_service[index + separator.len()..];
        if record.names.iter().any(|own| own.name == service) {
            return Some(&project_and_service[..index]);
        }
    }
    None
}
