//! Finds the protections that new settings and routes lift. Each is an *opening*, like a connection that new
//! policies allow.

use weave_exit_routes::selects;
use weave_proto::Cidr;
use weave_proto::local::configuration::Transition;
use weave_proto::local::status::Status;
use weave_proto::routes::Route;
use weave_settings::table::{FLOW_READERS, GATEWAYS, Setting, TRUSTED_SUBNETS, Values};
use weave_settings::values::SWITCH_OFF;

use super::difference::{changed_settings, shown_value};

/// Returns a sentence for each opening.
pub(super) fn of_settings_and_routes(status: &Status, transition: &Transition) -> Vec<String> {
    let Transition { before, after } = transition;
    let mut openings = Vec::new();
    for setting in changed_settings(transition) {
        if let Some(effect) = lifted_protection(setting, &before.settings, &after.settings) {
            let value = shown_value(status, &after.settings, setting);
            openings.push(format!("with {}={value}, {effect}", setting.name));
        }
    }
    for route in before.routes.iter().filter(|route| !is_kept(route, &after.routes)) {
        openings.push(format!("traffic of the route to {route} is no longer bound to its exit nodes"));
    }
    openings
}

/// Returns what a changed setting exposes. `None` if it protects at least as well as before.
fn lifted_protection(setting: &Setting, before: &Values, after: &Values) -> Option<&'static str> {
    let [old, new] = [before, after].map(|values| values.get(setting.name).map(String::as_str));
    let is_listed = |item| old.is_some_and(|old| old.split(',').any(|listed| listed == item));
    let has_new_item = new.is_some_and(|new| new != setting.default && !new.split(',').all(is_listed));

    if setting.name == GATEWAYS.name {
        return has_new_item.then_some("the hosts in a new gateway's network can reach all containers");
    }
    if setting.name == FLOW_READERS.name {
        return (has_new_item && old != Some("all")).then_some("more nodes can read the logs of all others");
    }

    // A value that is left to the nodes can be any. So it counts as the safest before, and as the weakest after.
    let is_safer = if setting.name == TRUSTED_SUBNETS.name {
        old.zip(new).is_some_and(|(old, new)| are_within(&networks(new), &networks(old)))
    } else {
        // The other protections are switches, and nothing is weaker than off.
        old == Some(SWITCH_OFF)
    };
    if is_safer || new == Some(setting.protection?) { None } else { setting.loss }
}

/// Returns the networks in a list. The word `off` is none.
fn networks(value: &str) -> Vec<Cidr> {
    value.split(',').filter_map(|item| item.parse().ok()).collect()
}

fn are_within(inner: &[Cidr], outer: &[Cidr]) -> bool {
    inner
        .iter()
        .all(|part| outer.iter().any(|whole| whole.contains(part.first()) && whole.contains(part.last())))
}

/// Returns whether all containers of a route still have one to its destination, without further exceptions.
fn is_kept(old: &Route, routes: &[Route]) -> bool {
    let has_route = |namespace: &str| {
        routes
            .iter()
            .any(|new| new.to == old.to && selects(new, namespace) && are_within(&new.except, &old.except))
    };
    // Only a route of all containers selects the empty namespace.
    if old.from.is_empty() { has_route("") } else { old.from.iter().all(|namespace| has_route(namespace)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_weaker_settings_are_openings() {
        for (key, old, new, is_opening) in [
            ("encrypt", "true", "auto", true),
            ("encrypt", "auto", "false", true),
            ("encrypt", "auto", "", true),
            ("encrypt", "", "auto", true),
            ("encrypt", "false", "auto", false),
            ("encrypt", "", "true", false),
            ("no-gateway", "true", "", true),
            ("no-gateway", "", "false", true),
            ("no-gateway", "false", "true", false),
            ("trusted-subnets", "off", "10.0.0.0/24", true),
            ("trusted-subnets", "10.0.0.0/24", "10.0.0.0/16", true),
            ("trusted-subnets", "10.0.0.0/24", "", true),
            ("trusted-subnets", "10.0.0.0/16,10.1.0.0/16", "10.0.0.0/24", false),
            ("trusted-subnets", "", "off", false),
            ("gateways", "", "a", true),
            ("gateways", "a", "b", true),
            ("gateways", "a,b", "b", false),
            ("flow-readers", "a", "all", true),
            ("flow-readers", "all", "a", false),
            ("flow-readers", "a", "admin", false),
            ("multicast", "true", "false", false),
            ("often-off", "", "a", false),
        ] {
            let values = |value: &str| {
                Values::from_iter((!value.is_empty()).then(|| (key.to_owned(), value.to_owned())))
            };
            let effect = lifted_protection(Setting::named(key).unwrap(), &values(old), &values(new));
            assert_eq!(effect.is_some(), is_opening, "{key}: {old} -> {new}");
        }
    }

    #[test]
    fn route_that_loses_containers_or_addresses_is_an_opening() {
        let route = |from: &[&str], except: &str| Route {
            to: "default".parse().unwrap(),
            via: Vec::new(),
            from: from.iter().map(|&name| name.to_owned()).collect(),
            except: networks(except),
        };
        let old = route(&["blog", "shop"], "192.168.0.0/16");
        assert!(is_kept(&old, &[route(&[], "")]));
        assert!(is_kept(&old, &[route(&["blog"], "192.168.7.0/24"), route(&["shop"], "")]));
        assert!(!is_kept(&old, &[route(&["blog"], "")]));
        assert!(!is_kept(&old, &[route(&[], "10.0.0.0/8")]));
        assert!(!is_kept(&route(&[], ""), &[old]));
    }
}
