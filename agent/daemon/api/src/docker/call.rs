//! The calls of Docker to its drivers. The path of a request names the call, as in `/NetworkDriver.Join`.

/// A call that weave knows.
pub(super) enum Call {
    /// Asks which drivers the plugin has.
    Activate,
    Ipam(IpamCall),
    Network(NetworkCall),
}

/// A call of libnetwork's `ipam.md`.
pub(super) enum IpamCall {
    GetCapabilities,
    GetDefaultAddressSpaces,
    RequestPool,
    ReleasePool,
    RequestAddress,
    ReleaseAddress,
}

/// A call of libnetwork's `remote.md`.
pub(super) enum NetworkCall {
    GetCapabilities,
    CreateNetwork,
    DeleteNetwork,
    CreateEndpoint,
    EndpointOperInfo,
    Join,
    /// Docker calls it for the endpoint that has become its container's gateway, possibly several times.
    ProgramExternalConnectivity,
    RevokeExternalConnectivity,
    Leave,
    DeleteEndpoint,
    /// A call that needs no action, but must succeed.
    Notification,
}

impl Call {
    /// Parses a path without its slash. Returns `None` for an unknown call.
    pub(super) fn parse(name: &str) -> Option<Self> {
        match name.split_once('.')? {
            ("Plugin", "Activate") => Some(Self::Activate),
            ("IpamDriver", method) => IpamCall::parse(method).map(Self::Ipam),
            ("NetworkDriver", method) => NetworkCall::parse(method).map(Self::Network),
            _ => None,
        }
    }
}

impl IpamCall {
    fn parse(method: &str) -> Option<Self> {
        match method {
            "GetCapabilities" => Some(Self::GetCapabilities),
            "GetDefaultAddressSpaces" => Some(Self::GetDefaultAddressSpaces),
            "RequestPool" => Some(Self::RequestPool),
            "ReleasePool" => Some(Self::ReleasePool),
            "RequestAddress" => Some(Self::RequestAddress),
            "ReleaseAddress" => Some(Self::ReleaseAddress),
            _ => None,
        }
    }
}

impl NetworkCall {
    fn parse(method: &str) -> Option<Self> {
        match method {
            "GetCapabilities" => Some(Self::GetCapabilities),
            "CreateNetwork" => Some(Self::CreateNetwork),
            "CreateEndpoint" => Some(Self::CreateEndpoint),
            "EndpointOperInfo" => Some(Self::EndpointOperInfo),
            "Join" => Some(Self::Join),
            "Leave" => Some(Self::Leave),
            "DeleteEndpoint" => Some(Self::DeleteEndpoint),
            "DeleteNetwork" => Some(Self::DeleteNetwork),
            "ProgramExternalConnectivity" => Some(Self::ProgramExternalConnectivity),
            "RevokeExternalConnectivity" => Some(Self::RevokeExternalConnectivity),
            "DiscoverNew" | "DiscoverDelete" => Some(Self::Notification),
            _ => None,
        }
    }
}
