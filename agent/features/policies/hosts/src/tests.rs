mod releases;

use std::fs;

use weave_proto::containers::{ContainerRecord, Holder};

use super::*;
use weave_container_records::samples::container;

const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec: {podSelector: {}, ingress: [{ports: [{port: 5432}]}]}
";

#[test]
fn containers_with_one_name_keep_their_own_labels() {
    let [me, other] = [2, 6].map(|bits| PeerName::from_bits([bits; 6]));
    let mut objects = Objects::new(FolderPolicies::default(), me, None);
    objects.add_local(&container(1, "web", &[("role", "own")]));
    let identity = container(2, "web", &[("role", "other")]).identity.ok();
    let record = ContainerRecord { identity, ..ContainerRecord::default() }.into();
    objects.add_remote([10, 32, 0, 2].into(), &Holder { peer: other, record });
    for (number, name, role) in [(1, "web", "own"), (2, "web@10.32.0.2", "other")] {
        let pod = objects.cluster.endpoint([10, 32, 0, number].into()).pod.unwrap();
        assert_eq!(
            (&*pod.name, pod.workload.as_str(), pod.labels.get("role")),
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
    assert_eq!(hash("a.yaml", "{kind: Namespace, metadata: {name: shop}}"), FolderPolicies::default().hash());
    assert_ne!(hash("a.yaml", POLICY), hash("a.yaml", &POLICY.replace("5432", "5433")));
}

#[test]
fn first_start_with_a_faulty_folder_names_the_cause() {
    let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let error = |path: &std::path::Path| Folder::open(path, data.path()).hold_reason().unwrap();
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

#[test]
fn admin_network_policy_is_an_error_except_in_a_stored_bundle() {
    let (dir, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let admin =
        "{apiVersion: policy.networking.k8s.io/v1alpha1, kind: AdminNetworkPolicy, metadata: {name: a}}";
    let text = format!("{POLICY}---\n{admin}");
    fs::write(dir.path().join("db.yaml"), &text).unwrap();
    let reason = Folder::open(dir.path(), data.path()).hold_reason().unwrap();
    assert!(reason.contains("AdminNetworkPolicy a: weave does not enforce"), "{reason}");

    let bundle = weave_proto::peer::members::PolicyBundle { files: [("db.yaml".to_owned(), text)].into() };
    MeshPolicies::open(None, None).set(Some(Arc::new(bundle))).unwrap();
}
