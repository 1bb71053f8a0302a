//! Edits of the configuration that start from the same base.

use proptest::prelude::*;
use weave_proto::local::configuration::{Configuration, Edit, PolicyEdit, RouteEdit};
use weave_proto::peer::members::PolicyBundle;
use weave_proto::routes::{Destination, ExitNode, Route};

use crate::configuration::{EditError, apply};

fn route(to: &str, via: &str, from: &[&str]) -> Route {
    Route {
        to: to.parse().unwrap(),
        via: vec![ExitNode { node: via.to_owned(), peer: None }],
        from: from.iter().map(|&name| name.to_owned()).collect(),
        except: Vec::new(),
    }
}

fn base() -> Configuration {
    let settings = [("mtu".to_owned(), "1300".to_owned())].into();
    Configuration { settings, routes: vec![route("default", "hub", &["blog", "shop"])], policies: None }
}

fn set(key: &str, value: &str) -> Edit {
    Edit { base: base(), settings: [(key.to_owned(), value.to_owned())].into(), ..Edit::default() }
}

fn edit_routes(edit: RouteEdit) -> Edit {
    Edit { base: base(), routes: Some(edit), ..Edit::default() }
}

fn add(to: &str, via: &str, from: &[&str]) -> Edit {
    edit_routes(RouteEdit::Add(route(to, via, from)))
}

fn remove(from: &[&str]) -> Edit {
    edit_routes(RouteEdit::Remove { to: Destination::Default, from: route("default", "hub", from).from })
}

fn policies(text: &str) -> Edit {
    let bundle = PolicyBundle { files: [("a.yaml".to_owned(), text.to_owned())].into() };
    Edit { base: base(), policies: Some(PolicyEdit::Replace(bundle)), ..Edit::default() }
}

/// Returns an edit that names every part, and changes only the MTU.
fn whole() -> Edit {
    let mut edit = edit_routes(RouteEdit::Replace(base().routes));
    edit.settings =
        [("mtu", "1280"), ("multicast", "")].map(|(key, value)| (key.into(), value.into())).into();
    edit.policies = Some(PolicyEdit::Keep);
    edit
}

/// Returns edits of which no two name the same part.
fn independent_edits() -> Vec<Edit> {
    vec![
        set("mtu", ""),
        set("multicast", "true"),
        add("192.168.7.0/24", "shop", &[]),
        add("default", "depot", &["stock"]),
        remove(&["blog"]),
        remove(&["shop"]),
        policies("one"),
    ]
}

fn one_after_the_other(first: &Edit, second: &Edit) -> Result<Configuration, EditError> {
    apply(&apply(&base(), first)?, second)
}

#[test]
fn later_edit_of_the_same_part_fails() {
    for (first, second, part) in [
        (set("mtu", "1400"), set("mtu", ""), "mtu"),
        (policies("one"), policies("other"), "the policies"),
        (add("192.168.7.0/24", "a", &[]), add("192.168.7.0/24", "b", &[]), "the routes"),
        (add("default", "depot", &["blog", "shop"]), remove(&["shop"]), "the routes"),
        (remove(&["shop"]), add("default", "depot", &["blog", "shop"]), "the routes"),
    ] {
        assert_eq!(one_after_the_other(&first, &second), Err(EditError::Conflict(part.to_owned())));
    }
}

#[test]
fn edit_of_the_whole_fails_after_any_other() {
    for first in independent_edits() {
        assert!(matches!(one_after_the_other(&first, &whole()), Err(EditError::Conflict(_))), "{first:?}");
    }
}

#[test]
fn repeated_edit_succeeds_and_changes_nothing() {
    for edit in independent_edits().into_iter().chain([whole()]) {
        let once = apply(&base(), &edit).unwrap();
        assert_ne!(once, base());
        assert_eq!(apply(&once, &edit), Ok(once));
    }
}

proptest! {
    #[test]
    fn independent_edits_all_succeed_in_any_order(edits in Just(independent_edits()).prop_shuffle()) {
        let result = edits.iter().try_fold(base(), |present, edit| apply(&present, edit));
        let expected = Configuration {
            settings: set("multicast", "true").settings,
            routes: vec![route("192.168.7.0/24", "shop", &[]), route("default", "depot", &["stock"])],
            policies: apply(&base(), &policies("one")).unwrap().policies,
        };
        prop_assert_eq!(result, Ok(expected));
    }
}
