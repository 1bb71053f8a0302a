mod releases;

use std::fs;

use weave_proto::local::cni::{AttachmentKey, ContainerDescription, PodPort};
use weave_proto::peer::directory::Content as _;
use weave_proto::peer::labels::NAMESPACE_LABEL;

use super::cluster::Unlabelled;
use super::*;

const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec: {podSelector: {}, ingress: [{ports: [{port: 5432}]}]}
";

fn container(number: u8, name: &str, labels: &[(&str, &str)]) -> AttachedContainer {
    let labels = labels.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
    AttachedContainer {
        key: AttachmentKey { container: "0123456789abcdef".to_owned(), interface: "eth0".to_owned() },
        port: PodPort {
            host_interface: format!("veth{number}"),
            mac: [2; 6],
            address: [10, 32, 0, number].into(),
            netns: String::new(),
            pod: None,
        },
        description: Some(ContainerDescription { name: Some(name.to_owned()), labels }),
    }
}

#[test]
fn namespace_comes_from_the_label_or_else_from_the_project_of_compose() {
    let namespace = |labels: &[_]| labelled(&container(1, "web", labels)).map(|it| it.namespace);
    let project = ("com.docker.compose.project", "my_shop");
    assert_eq!(namespace(&[]).unwrap(), "default");
    assert_eq!(namespace(&[project]).unwrap(), "my-shop");
    assert_eq!(namespace(&[project, (NAMESPACE_LABEL, "jobs")]).unwrap(), "jobs");
    for invalid in ["Jobs", "", &"n".repeat(64)] {
        assert_eq!(namespace(&[(NAMESPACE_LABEL, invalid)]), Err(Unlabelled::InvalidNamespace));
    }
}

#[test]
fn any_container_gives_a_valid_listing_or_is_isolated() {
    let long = "ü/".repeat(100);
    let labels = [("app", "web"), ("description", &long), ("com.docker.compose.config-hash", "1f")];
    let containers = [&*long, ""].map(|name| labelled(&container(1, name, &labels)).unwrap());
    assert_eq!(containers[0].labels.keys().collect::<Vec<_>>(), ["app"]);
    assert_eq!(containers[1].name, "0123456789ab");
    assert!(NodeLabels { containers: containers.into(), ..NodeLabels::default() }.is_valid());

    let keys: Vec<_> = (0..65).map(|number| number.to_string()).collect();
    let many: Vec<_> = keys.iter().map(|key| (key.as_str(), "")).collect();
    assert_eq!(labelled(&container(1, "web", &many)), Err(Unlabelled::TooManyLabels));
}

#[test]
fn containers_with_one_name_keep_their_own_labels() {
    let [me, other] = [2, 6].map(|bits| PeerName::from_bits([bits; 6]));
    let mut objects = Objects::new(FolderPolicies::default(), me, None);
    objects.add_local(&container(1, "web", &[("role", "own")]));
    objects.add_pod(other, &labelled(&container(2, "web", &[("role", "other")])).unwrap());
    for (number, name, role) in [(1, "web", "own"), (2, "web@10.32.0.2", "other")] {
        let pod = objects.cluster.endpoint([10, 32, 0, number].into()).pod.unwrap();
        assert_eq!(
            (&*pod.name, &*pod.workload, pod.labels.get("role")),
            (name, "web[Container]", Some(role))
        );
    }
}

#[test]
fn hash_of_the_policies_ignores_how_the_files_are_saved() {
    let hash = |file: &str, text: &str| {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(file), text).unwrap();
        content::Content::read(dir.path(), &BTreeSet::new()).unwrap().found.objects.hash()
    };
    let from_windows = format!("\u{feff}# The database\n{POLICY}").replace('\n', "\r\n");
    assert_eq!(hash("a.yaml", POLICY), hash("b.yml", &from_windows));
    assert_ne!(hash("a.yaml", POLICY), hash("a.yaml", &POLICY.replace("5432", "5433")));
}

#[test]
fn first_start_with_a_faulty_folder_names_the_cause() {
    let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let error = |path: &std::path::Path| format!("{:#}", Folder::open(path, data.path()).err().unwrap());
    fs::write(dir.path().join("db.yaml"), POLICY.replace("5432", "70000")).unwrap();
    let text = error(dir.path());
    assert!(text.contains("db.yaml") && text.contains("spec.ingress[0].ports[0]"), "{text}");
    fs::write(dir.path().join("db.yaml"), POLICY).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, dir.path().join("pipe.yaml"), rustix::fs::Mode::RUSR).unwrap();
    assert!(error(dir.path()).contains("pipe.yaml: it is neither a file nor a folder"));
}

#[test]
fn stamp_follows_links_and_ends_in_their_cycles() {
    let (dir, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    std::os::unix::fs::symlink(elsewhere.path(), dir.path().join("shared")).unwrap();
    std::os::unix::fs::symlink(dir.path(), elsewhere.path().join("back")).unwrap();
    let stamp = || stamp::stamp(dir.path(), &mut writers::Writers::default()).unwrap();
    let before = stamp();
    assert_eq!(stamp(), before);
    fs::write(elsewhere.path().join("db.yaml"), POLICY).unwrap();
    assert_ne!(stamp(), before);
}
