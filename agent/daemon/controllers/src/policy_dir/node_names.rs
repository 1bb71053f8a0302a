//! Reads the nodes of the mesh and their host names.

use weave_policy::NodeNaming;
use weave_proto::PeerName;
use weave_router::Router;

#[derive(PartialEq, Eq)]
pub(super) struct HostNames {
    pub(super) nicknames: Vec<(PeerName, String)>,
    pub(super) naming: NodeNaming,
}

pub(super) fn read(router: &Router) -> HostNames {
    if let Some(list) = &router.members().list
        && list.locked.value
    {
        let nicknames =
            list.members.iter().map(|member| (member.name, member.nickname.to_string())).collect();
        return HostNames { nicknames, naming: NodeNaming::Bound };
    }
    let nicknames = router.nicknames().map(|(peer, name)| (peer, name.to_string())).collect();
    HostNames { nicknames, naming: NodeNaming::Advertised }
}
