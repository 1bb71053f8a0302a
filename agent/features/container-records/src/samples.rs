//! A container for the tests of this crate and of others.

use weave_proto::local::cni::{AttachmentKey, ContainerDescription, PodPort, Runtime};

use crate::{AttachedContainer, LocalContainer};

pub fn container(number: u8, name: &str, labels: &[(&str, &str)]) -> LocalContainer {
    let labels = labels.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
    LocalContainer::new(AttachedContainer {
        runtime: Runtime::Other,
        has_lost_interface: false,
        has_assumed_networks: false,
        has_lost_file: false,
        networks: Vec::new(),
        key: AttachmentKey { container: "0123456789abcdef".to_owned(), interface: "eth0".to_owned() },
        port: PodPort {
            host_interface: format!("veth{number}"),
            mac: [2; 6],
            address: [10, 32, 0, number].into(),
            netns: "/run/netns/test".to_owned(),
            pod: None,
        },
        description: Some(ContainerDescription { name: Some(name.to_owned()), labels, ..Default::default() }),
    })
}
