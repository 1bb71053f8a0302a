//! Checks and commits the edits of the mesh's configuration: its settings, routes and policies.

use weave_exit_routes::{RouteError, RouteList, stored};
use weave_members::configuration::{self, EditError};
use weave_members::{ChangeError, MembersCommand, MembersView};
use weave_proto::Cidr;
use weave_proto::local::configuration::{Author, Configuration, Edit, Transition};
use weave_proto::local::control::Failure;
use weave_proto::peer::members::MemberList;
use weave_proto::routes::SETTING;
use weave_settings::shared;
use weave_settings::table::{IPV6_PREFIX, Values};
use weave_status::render::clean;

use super::{MemberCommands, invalid, refused};

/// Returns the configuration of a locked mesh.
pub(super) fn read(view: &MembersView) -> Result<Configuration, Failure> {
    configuration::read(locked_list(view)?).map_err(refused)
}

fn locked_list(view: &MembersView) -> Result<&MemberList, Failure> {
    view.list.as_deref().filter(|list| list.locked.value).ok_or_else(|| refused(ChangeError::NotLocked))
}

impl MemberCommands {
    /// Makes an edit. The log entries of its changes name the author.
    pub(super) async fn configure(&self, edit: Edit, author: &Author) -> Result<(), Failure> {
        // The field cannot be called `message`, which is the text of the entry.
        let comment = author.message.as_deref().map(clean);
        let span = tracing::info_span!("edit", user = clean(&author.user), comment);
        let commands = self.clone();
        let decide = move |view: &MembersView| {
            let (_, settings) = commands.check_edit(view, &edit)?;
            Ok(MembersCommand::Configure { settings, policies: edit.bundle().cloned() })
        };
        self.commit_with(decide, None, span).await
    }

    /// Returns the result of an edit, and the settings that the member list must get for it, with the routes.
    pub(super) fn check_edit(
        &self,
        view: &MembersView,
        edit: &Edit,
    ) -> Result<(Transition, Values), Failure> {
        let list = locked_list(view)?;
        let before = read(view)?;
        let after = configuration::apply(&before, edit).map_err(|error| match error {
            EditError::Conflict(_) => refused(error),
            EditError::Route(_) => invalid(error),
        })?;
        let transition = Transition { before, after };

        let mut settings = edit.settings.clone();
        self.check_settings(&transition, &settings)?;
        let routes = self.check_routes(list, &transition)?;
        if edit.routes.is_some() {
            settings.insert(SETTING.to_owned(), stored::write(&routes, list).map_err(refused)?);
        }

        // The control plane checks the limits too, but a dry run does not reach it.
        let mut result = list.clone();
        result.settings.value.extend(settings.clone());
        result.settings.value.retain(|_, value| !value.is_empty());
        if !result.has_valid_settings() {
            return Err(refused(ChangeError::SettingsTooLarge));
        }
        if edit.bundle().is_some_and(|bundle| !bundle.is_valid()) {
            return Err(refused(ChangeError::InvalidPolicies));
        }
        Ok((transition, settings))
    }

    fn check_settings(&self, Transition { before, .. }: &Transition, named: &Values) -> Result<(), Failure> {
        // A value that stays is not checked, because a later version may have stored it.
        let mut changes = named.clone();
        changes.retain(|key, value| before.settings.get(key) != Some(value));
        if changes.is_empty() {
            return Ok(());
        }
        let has_ipv6 = self.inviter.status.borrow().node.ipv6_range.is_some();
        shared::check_changes(&before.settings, &changes, has_ipv6).map_err(invalid)
    }

    /// Checks that new exit nodes are members, and that no route leads into a pod CIDR. Returns the new routes.
    fn check_routes(&self, list: &MemberList, transition: &Transition) -> Result<RouteList, Failure> {
        let Transition { before, after } = transition;
        stored::check_members(&after.routes, &before.routes, list).map_err(invalid)?;
        let routes = RouteList::new(after.routes.clone()).map_err(invalid)?;

        let ipv6_range = self.ipv6_pod_cidr(transition);
        let prefix = after.settings.get(IPV6_PREFIX.name);
        if let Some(text) = prefix.filter(|_| prefix != before.settings.get(IPV6_PREFIX.name))
            && let Err(RouteError::PodCidr { network, pod_cidr }) = routes.check_pod_cidrs(ipv6_range)
        {
            return Err(invalid(format!(
                "with ipv6-prefix={text}, the pod CIDR {pod_cidr} would overlap with the route to {network}: \
                 choose another prefix, or narrow that route first"
            )));
        }

        let is_new = |to| before.routes.iter().all(|old| old.to != to);
        let added = after.routes.iter().filter(|route| is_new(route.to)).cloned().collect();
        let pod_cidrs = [self.settings.network.range].into_iter().chain(ipv6_range);
        RouteList::new(added).and_then(|added| added.check_pod_cidrs(pod_cidrs)).map_err(invalid)?;
        Ok(routes)
    }

    /// Returns the IPv6 pod CIDR after an edit. `None` if there is none, or the edit leaves it to each node.
    fn ipv6_pod_cidr(&self, Transition { before, after }: &Transition) -> Option<Cidr> {
        // This agent may not have restarted with the stored prefix yet.
        let prefix = match after.settings.get(IPV6_PREFIX.name) {
            // `off` names no prefix.
            Some(text) => text.parse().ok()?,
            None if before.settings.contains_key(IPV6_PREFIX.name) => return None,
            None => self.settings.network.ipv6_prefix?,
        };
        let universe = self.inviter.status.borrow().ipam.as_ref().and_then(|ipam| ipam.universe);
        prefix.range(self.settings.network.range, universe).map(Cidr::from)
    }
}
