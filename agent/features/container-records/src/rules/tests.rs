use super::*;
use crate::LocalContainer;
use crate::samples::container;

#[test]
fn namespace_comes_from_the_label_or_else_from_the_project_of_compose() {
    let namespace = |labels: &[_]| container(1, "web", labels).identity.map(|it| it.namespace);
    let project = ("com.docker.compose.project", "my_shop");
    assert_eq!(namespace(&[]).unwrap(), "default");
    assert_eq!(namespace(&[project]).unwrap(), "my-shop");
    assert_eq!(namespace(&[project, (NAMESPACE_LABEL, "jobs")]).unwrap(), "jobs");
    for invalid in ["Jobs", "", &"n".repeat(64)] {
        assert_eq!(namespace(&[(NAMESPACE_LABEL, invalid)]), Err(Unidentified::InvalidNamespace));
    }
}

#[test]
fn any_container_gives_a_valid_listing_or_is_isolated() {
    let long = "ü/".repeat(100);
    let labels = [("app", "web"), ("description", &long), ("com.docker.compose.config-hash", "1f")];
    let containers = [&*long, ""].map(|name| container(1, name, &labels).identity.unwrap());
    assert_eq!(containers[0].labels.keys().collect::<Vec<_>>(), ["app"]);
    assert_eq!(containers[1].name, "0123456789ab");
    assert!(containers.iter().all(Identity::is_valid));

    let keys = Vec::from_iter(
        (0..=MAX_LABELS).map(|it| format!("traefik.http.routers.service-{it}.tls.certresolver")),
    );
    let many = Vec::from_iter(keys.iter().map(|key| (key.as_str(), "letsencrypt-production")));
    assert!(container(1, "web", &many[1..]).identity.unwrap().is_valid());
    assert_eq!(container(1, "web", &many).identity, Err(Unidentified::TooManyLabels));
}

#[test]
fn labels_of_compose_count_unless_only_the_image_has_them() {
    let workload = |further: &[_]| {
        let service = [("com.docker.compose.project", "shop"), ("com.docker.compose.service", "web")];
        let identity = container(1, "job", &[&service, further].concat()).identity.unwrap();
        format!("{}/{}", identity.namespace, identity.workload_name())
    };
    let version = ("com.docker.compose.version", "2.26.1");
    assert_eq!(workload(&[version]), "default/job");
    assert_eq!(workload(&[version, ("com.docker.compose.config-hash", "1f")]), "shop/web");
    assert_eq!(workload(&[version, ("com.docker.compose.container-number", "1")]), "shop/web");
    assert_eq!(workload(&[]), "shop/web");
}

#[test]
fn allocation_of_nomad_without_its_namespace_is_recognised() {
    let lacks_namespace = |id: &str, labels: &[_]| {
        let mut allocation = container(1, "", labels);
        allocation.attached.key.container = id.to_owned();
        allocation.attached.port.netns = format!("/var/run/netns/{id}");
        allocation.lacks_nomad_namespace()
    };
    let id = "3e0f5669-8dc1-4c2e-9a55-0123456789ab";
    assert!(lacks_namespace(id, &[]));
    assert!(!lacks_namespace(id, &[("com.hashicorp.nomad.namespace", "default")]));
    assert!(!lacks_namespace("blue", &[]));
}

#[test]
fn labels_of_an_image_choose_no_namespace() {
    let namespace = |own: &[(&str, &str)], of_image: &[(&str, &str)]| {
        let mut attached = container(1, "job", &[own, of_image].concat()).attached;
        attached.description.as_mut().unwrap().of_image = of_image.iter().map(|it| it.0.to_owned()).collect();
        LocalContainer::new(attached).identity.map(|it| it.namespace)
    };
    let (project, hash) = ("com.docker.compose.project", "com.docker.compose.config-hash");
    let shop = (NAMESPACE_LABEL, "shop");
    assert_eq!(namespace(&[(project, "sandbox"), (hash, "1f")], &[shop]).unwrap(), "sandbox");
    assert_eq!(
        namespace(&[(hash, "1f")], &[(project, "shop")]).unwrap(),
        "shop",
        "built and started by Compose"
    );
    assert_eq!(namespace(&[], &[(project, "shop"), (hash, "1f")]).unwrap(), "default");
    for label in [shop, ("com.hashicorp.nomad.namespace", "shop")] {
        assert_eq!(namespace(&[], &[label]), Err(Unidentified::NamespaceOfImage));
    }
}

#[test]
fn labels_choose_no_network() {
    let identity = container(1, "web", &[("works.weave.network/shop_back", "true")]).identity.unwrap();
    let pod = to_pod(&identity, &[Network::default()]);
    assert_eq!(weave_proto::networks::Membership::new(pod.labels.iter()).names, ["weave"].into());
}

#[test]
fn names_from_users_stay_on_one_line() {
    let identity = container(1, "a\nb", &[("com.docker.compose.service", "web\nFORGED")]).identity.unwrap();
    assert_eq!((identity.workload_name().as_str(), identity.name.as_str()), ("web?FORGED", "a-b"));
    let separated = weave_policy::Separated::Internal(["net\nFORGED".to_owned()].into());
    assert!(separated.to_string().ends_with("net?FORGED"));
}
