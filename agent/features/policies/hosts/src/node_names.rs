//! Reads the nodes of the mesh and their host names.

use weave_control_plane::ControlPlane;
use weave_policy::NodeNaming;
use weave_proto::PeerName;

#[derive(PartialEq, Eq)]
pub(super) struct HostNames {
    pub(super) nicknames: Vec<(PeerName, String)>,
    pub(super) naming: NodeNaming,
}

pub(super) fn read(control_plane: &ControlPlane) -> HostNames {
    if let Some(list) = &control_plane.members().list
        && list.locked.value
    {
        let nicknames =
            list.members.iter().map(|member| (member.name, member.nickname.to_string())).collect();
        return HostNames { nicknames, naming: NodeNaming::Bound };
    }
    let nicknames = control_plane.nicknames().map(|(peer, name)| (peer, name.to_string())).collect();
    HostNames { nicknames, naming: NodeNaming::Advertised }
}
