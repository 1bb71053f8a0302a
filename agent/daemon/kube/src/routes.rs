//! Reads the routes through other nodes from their ConfigMap, and finds the peers of their exit nodes.
//!
//! Agents can neither create nor change the ConfigMap. A cluster without it has no routes. While it has an
//! error, the last good routes stay. That includes a ConfigMap without a list, which a failed template leaves.

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::watcher::Config;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::sleep;
use weave_exit_routes::{RouteError, RouteList};
use weave_os::task;
use weave_proto::Cidr;
use weave_proto::routes::{Destination, ExitNode, Route};

use super::Cluster;
use super::api::ApiErrorKind;
use super::context::AgentContext;
use super::nodes::Nodes;
use super::watcher::{ObjectCache, run_watcher};

/// The name of the ConfigMap, and its only key.
const NAME: &str = "weave-net-routes";
const KEY: &str = "routes.yaml";
/// Delay before a failed write of the routes is repeated.
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A route as the operator writes it. A mistyped field must not widen or narrow it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenRoute {
    to: Destination,
    via: Vec<String>,
    #[serde(default)]
    from: Vec<String>,
    #[serde(default)]
    except: Vec<Cidr>,
}

/// What is wrong with the ConfigMap.
#[derive(Debug, thiserror::Error)]
enum ContentError {
    #[error("its only key must be {KEY}, not {0}")]
    OtherKey(String),
    #[error(
        "its key {KEY} is missing or empty: to remove all routes, write [] there, or delete the ConfigMap"
    )]
    NoList,
    #[error("{0}")]
    Syntax(String),
    #[error(transparent)]
    Route(#[from] RouteError),
}

impl Cluster {
    /// Passes the routes of the ConfigMap to the agent, and saves them for a start without the API server.
    pub(super) async fn sync_routes(&self, context: &AgentContext) {
        let (sender, mut cache) = watch::channel(ObjectCache::<ConfigMap>::default());
        let selection = Config::default().fields(&format!("metadata.name={NAME}"));
        let _watcher =
            task::spawn("route watcher", run_watcher::<ConfigMap, _>(self.objects(), selection, sender));
        let mut nodes = self.nodes.clone();
        let feed = &context.routes;

        let mut wanted = feed.current();
        let mut saved = None;
        loop {
            let mut is_saved = true;
            if let Some(routes) = &wanted {
                let routes = with_peers(routes, nodes.borrow_and_update().objects.as_ref(), feed.current());
                feed.set(routes.clone());
                is_saved = saved.as_ref() == Some(&routes) || feed.save(&routes).await;
                saved = is_saved.then_some(routes);
            }

            let has_routes = wanted.as_ref().is_some_and(|routes| !routes.is_empty());
            if has_routes {
                self.needs_nodes.notify_one();
            }
            tokio::select! {
                Ok(()) = cache.changed() => {
                    let found = cache.borrow_and_update().clone();
                    wanted = self.read_routes(&found, context).or(wanted);
                }
                Ok(()) = nodes.changed(), if has_routes => {}
                () = sleep(SAVE_RETRY_INTERVAL), if !is_saved => {}
                else => return,
            }
        }
    }

    /// Returns the routes that the watcher has found. Without usable ones, the status says why.
    fn read_routes(&self, cache: &ObjectCache<ConfigMap>, context: &AgentContext) -> Option<RouteList> {
        let feed = &context.routes;
        if let Some(error) = &cache.last_error {
            // An outage of the API server has its own warning.
            if error.kind == ApiErrorKind::Forbidden || feed.current().is_none() {
                feed.report(Some(&error.to_string()));
            }
            return None;
        }

        let pod_cidrs = [self.range].into_iter().chain(self.ipv6_pod_cidr(context));
        let parsed = parse(cache.objects.as_ref()?.get(NAME), pod_cidrs);
        let error = parsed.as_ref().err().map(|error| format!("correct the ConfigMap {NAME}: {error}"));
        feed.report(error.as_deref());
        parsed.ok()
    }

    /// Derives the IPv6 pod CIDR. The status has it only once the bridge does, which may be after the routes
    /// are read.
    fn ipv6_pod_cidr(&self, context: &AgentContext) -> Option<Cidr> {
        let joined = context.status.borrow().ipam.as_ref().and_then(|ipam| ipam.universe);
        let founded = context.founding.as_ref().map(|founding| weave_ipam::universe_id(self.range, founding));
        self.ipv6_prefix?.range(self.range, joined.or(founded)).map(Cidr::from)
    }
}

/// Returns the routes of the ConfigMap, without the peers of their exit nodes.
fn parse(
    found: Option<&ConfigMap>,
    pod_cidrs: impl IntoIterator<Item = Cidr>,
) -> Result<RouteList, ContentError> {
    let Some(found) = found else { return Ok(RouteList::default()) };
    let data = found.data.as_ref();
    if let Some(key) = data.into_iter().flat_map(|data| data.keys()).find(|key| *key != KEY) {
        return Err(ContentError::OtherKey(key.clone()));
    }
    let text = data.and_then(|data| data.get(KEY)).ok_or(ContentError::NoList)?;

    // The error's further lines draw the place in the text.
    let written: Option<Vec<WrittenRoute>> = serde_saphyr::from_str(text)
        .map_err(|error| ContentError::Syntax(error.to_string().lines().take(1).collect()))?;
    let routes =
        written.ok_or(ContentError::NoList)?.into_iter().map(|WrittenRoute { to, via, from, except }| {
            let via = via.into_iter().map(|node| ExitNode { node, peer: None }).collect();
            Route { to, via, from, except }
        });
    let routes = RouteList::new(routes.collect())?;
    routes.check_pod_cidrs(pod_cidrs)?;
    Ok(routes)
}

/// Gives each exit node the peer that its Node names. Until the Nodes are listed, it keeps its `earlier` peer.
fn with_peers(routes: &RouteList, nodes: Option<&Nodes>, earlier: Option<RouteList>) -> RouteList {
    let earlier = earlier.unwrap_or_default();
    routes.with_peers(|name| match nodes {
        Some(nodes) => nodes.get(name)?.peer,
        None => earlier.iter().flat_map(|route| &route.via).find(|exit| exit.node == name)?.peer,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes::samples::cluster;

    fn parsed(key: &str, text: &str) -> Result<RouteList, String> {
        let found =
            ConfigMap { data: Some([(key.to_owned(), text.to_owned())].into()), ..ConfigMap::default() };
        parse(Some(&found), [Cidr::DEFAULT_POD_CIDR]).map_err(|error| error.to_string())
    }

    #[test]
    fn only_deletion_or_an_empty_list_removes_all_routes() {
        assert!(parse(None, []).unwrap().is_empty());
        assert_eq!(parsed(KEY, "[]"), Ok(RouteList::default()));
        assert!(matches!(parse(Some(&ConfigMap::default()), []), Err(ContentError::NoList)));
        for text in ["", "null", "# none\n"] {
            assert_eq!(parsed(KEY, text), Err(ContentError::NoList.to_string()), "{text:?}");
        }
    }

    #[test]
    fn mistakes_are_explained_in_one_line() {
        for (key, text, reason) in [
            ("routes.yml", "[]", "must be routes.yaml"),
            (KEY, "- {to: default, via: [a], form: [billing]}", "form"),
            (KEY, "- {to: 192.168.7.1/24, via: [a]}", "did you mean 192.168.7.0/24"),
            (KEY, "- {to: 10.33.0.0/16, via: [a]}", "pod CIDR"),
            (KEY, "- {to: default, via: []}", "needs an exit node"),
            (KEY, "- {to: default, via: [a]}\n- {to: default, via: [b]}", "both apply"),
        ] {
            let error = parsed(key, text).unwrap_err();
            assert!(error.contains(reason) && !error.contains('\n'), "{text}: {error}");
        }
    }

    #[test]
    fn exit_nodes_keep_their_peers_until_nodes_are_listed() {
        let peers = |routes: &RouteList| Vec::from_iter(routes[0].via.iter().map(|exit| exit.peer));
        let wanted = parsed(KEY, r#"- {to: default, via: ["1", "7"], from: [billing]}"#).unwrap();
        let listed = with_peers(&wanted, Some(&cluster("up up")), None);
        assert_eq!(peers(&listed), [Some(weave_status::samples::peer(1)), None]);
        assert_eq!(with_peers(&wanted, None, Some(listed.clone())), listed);
        assert_eq!(peers(&with_peers(&listed, Some(&cluster("up")), Some(listed.clone()))), [None, None]);
    }
}
