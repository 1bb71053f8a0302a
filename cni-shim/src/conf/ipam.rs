//! Reads the section `ipam`, which says who assigns the pod's address.

use std::net::IpAddr;

use serde::Deserialize;
use serde_json::{Map, Value};
use weave_proto::Cidr;
use weave_proto::local::cni::{CniError, Route};

use super::cidr;
use super::section::Section;

/// The values of the section.
#[derive(Debug, Default)]
pub(super) struct Ipam {
    /// The name of another IPAM plugin. The other keys then belong to that plugin, and are not read.
    pub(super) delegate: Option<String>,
    pub(super) gateway: Option<IpAddr>,
    subnet: Option<String>,
    routes: Option<Vec<RawRoute>>,
}

impl Ipam {
    pub(super) fn parse(object: Map<String, Value>) -> Result<Self, CniError> {
        let mut section = Section::new("ipam.", object);
        let plugin: Option<String> = section.take("type")?;
        if let Some(name) = plugin
            && !name.is_empty()
            && name != "weave-ipam"
        {
            return Ok(Self { delegate: Some(name), ..Self::default() });
        }

        Ok(Self {
            delegate: None,
            subnet: section.take("subnet")?,
            gateway: section.take("gateway")?,
            routes: section.take("routes")?,
        })
    }

    /// Parses the key `subnet`. `None` if it is missing.
    pub(super) fn subnet(&self) -> Result<Option<Cidr>, CniError> {
        let Some(text) = &self.subnet else { return Ok(None) };
        Ok(Some(cidr("ipam.subnet", text)?))
    }

    /// Parses the key `routes`. `None` if it is missing.
    pub(super) fn routes(&self) -> Result<Option<Vec<Route>>, CniError> {
        let Some(raw) = &self.routes else { return Ok(None) };
        let mut routes = Vec::new();
        for route in raw {
            routes.push(Route { dst: cidr("ipam.routes", &route.dst)?, gw: route.gw });
        }
        Ok(Some(routes))
    }
}

#[derive(Debug, Deserialize)]
struct RawRoute {
    dst: String,
    gw: Option<IpAddr>,
}
