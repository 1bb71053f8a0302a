//! Carries out `weave route add` and `remove`, and keeps a mesh with routes locked.

use std::sync::Arc;

use weave_members::ChangeError;
use weave_proto::Cidr;
use weave_proto::ipv6::Ipv6Prefix;
use weave_proto::local::control::Failure;
use weave_proto::local::members::MembersAnswer;
use weave_proto::peer::members::{Change, MemberList};
use weave_proto::routes::{Destination, Route, SETTING};
use weave_routes::{RouteError, RouteList, stored};
use weave_settings::table::{IPV6_PREFIX, Values};

use super::{MemberCommands, invalid, refused};

impl MemberCommands {
    /// Adds a route, or replaces the one with the same destination and namespaces.
    pub(super) async fn add_route(&self, route: Route) -> Result<MembersAnswer, Failure> {
        let _editing = self.marking.lock().await;
        let (list, before) = self.editable_routes()?;
        stored::check_members(&route, &list).map_err(invalid)?;
        let after = before.with(route).map_err(invalid)?;
        let ipv6_range = self.settings.network.ipv6_prefix.and_then(|prefix| self.ipv6_pod_cidr(prefix));
        after
            .check_pod_cidrs([self.settings.network.range].into_iter().chain(ipv6_range))
            .map_err(invalid)?;
        self.store_routes(&list, before, after).await
    }

    /// Removes the route of all containers to a destination, or takes namespaces out of the routes to it.
    pub(super) async fn remove_route(
        &self,
        to: Destination,
        from: &[String],
    ) -> Result<MembersAnswer, Failure> {
        let _editing = self.marking.lock().await;
        let (list, before) = self.editable_routes()?;
        let after = before.without(to, from).map_err(invalid)?;
        self.store_routes(&list, before, after).await
    }

    /// Unlocks the mesh, unless it has routes: they could no longer be changed, and any holder of the secret
    /// could use them.
    pub(super) async fn unlock(&self) -> Result<(), Failure> {
        let _editing = self.marking.lock().await;
        let view = self.members.borrow().clone();
        if view.is_admin
            && let Some(list) = view.list
            && list.locked.value
            && list.settings.value.contains_key(SETTING)
        {
            return Err(refused(RouteError::NeedsLock));
        }
        self.change(Change::Unlock).await
    }

    /// Refuses a new IPv6 prefix whose pods would be in the destination of a route.
    pub(super) fn check_new_prefix(&self, list: &MemberList, changes: &Values) -> Result<(), Failure> {
        let Some(text) = changes.get(IPV6_PREFIX.name) else { return Ok(()) };
        // `off` and an empty value name no prefix.
        let Ok(prefix) = text.parse() else { return Ok(()) };

        match stored::read(list).map_err(refused)?.check_pod_cidrs(self.ipv6_pod_cidr(prefix)) {
            Err(RouteError::PodCidr { network, pod_cidr }) => Err(invalid(format!(
                "with ipv6-prefix={text}, the pod CIDR {pod_cidr} would overlap with the route to {network}: \
                 choose another prefix, or narrow that route first"
            ))),
            result => result.map_err(invalid),
        }
    }

    fn ipv6_pod_cidr(&self, prefix: Ipv6Prefix) -> Option<Cidr> {
        let universe = self.inviter.status.borrow().ipam.as_ref().and_then(|ipam| ipam.universe);
        prefix.range(self.settings.network.range, universe).map(Cidr::from)
    }

    /// Returns the present member list and its routes.
    fn editable_routes(&self) -> Result<(Arc<MemberList>, RouteList), Failure> {
        let list = self.members.borrow().list.clone();
        let list = list.filter(|list| list.locked.value).ok_or_else(|| refused(ChangeError::NotLocked))?;
        let routes = stored::read(&list).map_err(refused)?;
        Ok((list, routes))
    }

    /// Signs the routes `after`. The router also checks that this is the admin node if they are unchanged.
    async fn store_routes(
        &self,
        list: &MemberList,
        before: RouteList,
        after: RouteList,
    ) -> Result<MembersAnswer, Failure> {
        let value = stored::write(&after, list).map_err(refused)?;
        self.change(Change::Set([(SETTING.to_owned(), value)].into())).await?;
        Ok(MembersAnswer::Routes { before: before.into(), after: after.into() })
    }
}
