use std::net::Ipv4Addr;

use super::*;

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 32, 0, 9));

fn open(dir: &Path, notes: &Notes) -> NameRegistry {
    NameRegistry::open(dir, "weave.local".parse().unwrap(), notes.clone())
}

fn key(container: &str) -> AttachmentKey {
    AttachmentKey { container: container.to_owned(), interface: "eth0".to_owned() }
}

fn selection(names: &[&str]) -> NameSelection {
    NameSelection {
        attachment: None,
        addresses: vec![ADDRESS],
        names: names.iter().map(|&name| name.to_owned()).collect(),
    }
}

fn names(registry: &NameRegistry) -> Vec<String> {
    registry.names.borrow().iter().map(|known| known.name.clone()).collect()
}

#[tokio::test]
async fn names_survive_a_restart_and_end_with_their_container() {
    let (dir, notes) = (tempfile::tempdir().unwrap(), Notes::default());
    let registry = open(dir.path(), &notes);
    let (stop, shutdown) = watch::channel(false);
    let saving = registry.clone().keep_saved(shutdown);
    registry.add(&selection(&["printer"])).unwrap();
    registry.set_container(&key("a"), &[ADDRESS], &selection(&["Web", "no name", "web.example."]).names);
    registry.set_container(&key("b"), &[ADDRESS], &selection(&["db.weave.local."]).names);
    stop.send_replace(true);
    saving.await;
    let registry = open(dir.path(), &notes);
    assert_eq!(names(&registry), ["db", "printer", "web"]);
    assert_eq!(registry.containers(), [key("a"), key("b")].into());
    registry.remove_container(&key("b"));
    assert_eq!(registry.remove(&selection(&["web"])), Ok(false), "it belongs to a container");
    registry.remove_container(&key("a"));
    assert_eq!(names(&registry), ["printer"]);
}

#[test]
fn file_of_this_version_stays_readable() {
    let dir = tempfile::tempdir().unwrap();
    let text = r#"[{"name":"web","address":"10.32.0.9","attachment":{"container":"0123456789abcdef","interface":"eth0"}},
        {"name":"printer","address":"fd00::1","attachment":null}]"#;
    std::fs::write(dir.path().join(DNS_NAMES.name), text).unwrap();
    let found = open(dir.path(), &Notes::default()).by_interface(|_| true);
    assert_eq!(Vec::from_iter(found.into_keys()), [None, Some(key("0123456789abcdef"))]);
}

#[test]
fn damaged_file_is_kept_and_named() {
    for text in ["[{", r#"[{"name":"No Name","address":"10.0.0.1","attachment":null}]"#] {
        let (dir, (notes, shown)) = (tempfile::tempdir().unwrap(), Notes::with_reader());
        std::fs::write(dir.path().join(DNS_NAMES.name), text).unwrap();
        assert!(names(&open(dir.path(), &notes)).is_empty());
        assert!(shown.borrow().contains_key(&ProblemKind::UnreadNames));
        assert_eq!(std::fs::read_to_string(dir.path().join("dns-names.damaged")).unwrap(), text);
    }
}

#[tokio::test]
async fn full_registry_and_failed_write_are_warnings() {
    let (dir, (notes, shown)) = (tempfile::tempdir().unwrap(), Notes::with_reader());
    let registry = open(&dir.path().join("missing"), &notes);
    let many = NameSelection {
        names: (1..MAX_NAMES).map(|number| format!("n{number}")).collect(),
        ..selection(&[])
    };
    registry.add(&many).unwrap();
    assert_eq!(registry.add(&selection(&["a", "b"])), Err(NameError::TooMany));
    registry.set_container(&key("a"), &[ADDRESS], &selection(&["web", "db"]).names);
    assert!(shown.borrow().contains_key(&ProblemKind::TooManyNames) && names(&registry).len() == MAX_NAMES);
    registry.remove_container(&key("a"));
    assert!(
        registry.save().await.is_err()
            && shown.borrow().contains_key(&ProblemKind::UnsavedNames)
            && !shown.borrow().contains_key(&ProblemKind::TooManyNames)
    );
}

#[test]
fn invalid_name_is_a_warning_until_its_container_ends() {
    let (dir, (notes, shown)) = (tempfile::tempdir().unwrap(), Notes::with_reader());
    let registry = open(dir.path(), &notes);
    registry.set_container(&key("a"), &[ADDRESS], &["a".repeat(64)]);
    registry.set_container(&key("b"), &[ADDRESS], &selection(&["web", "web.example.", "host.", "."]).names);
    assert!(shown.borrow().contains_key(&ProblemKind::InvalidName));
    registry.remove_container(&key("a"));
    assert!(!shown.borrow().contains_key(&ProblemKind::InvalidName));
}
