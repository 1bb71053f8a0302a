//! Opens the data directories that releases wrote (`tests/releases`).

use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};
use weave_cni_server::attachments::AttachmentFiles;
use weave_dns::NameRegistry;
use weave_ipam::{Config, Ipam, Mode};
use weave_lab::releases::{self, assert_contains};
use weave_links::{JoinToken, Secrets};
use weave_members::{Lists, Received, RequestState, StoredLists, check_request, policy_hash};
use weave_policy::ClusterState;
use weave_proto::local::cni::{HostPorts, PENDING_DELS, PendingDel};
use weave_proto::local::status::IpamStatus;
use weave_proto::name::bytes_to_hex;
use weave_proto::networks::Network;
use weave_reporting::notes::Notes;
use weave_state_files::data_dir::{self, DNS_NAMES, ENFORCED_POLICIES, SECRET};
use weave_state_files::identity::Identity;

use super::*;

/// The release whose stores have the unsigned ring.
const UNSIGNED_RING: &str = "43ffc2c";

/// A node's data directory, and what its agent reported last.
struct Golden {
    dir: TempDir,
    report: Value,
}

/// Unpacks the archives of the releases that `select` accepts.
fn unpack(select: impl Fn(&Path) -> bool) -> Vec<Golden> {
    let folders = releases::folders().into_iter().filter(|folder| select(folder));
    let files = folders.flat_map(|folder| files_below(&folder));
    let unpack = |archive: PathBuf| {
        let dir = TempDir::new().unwrap();
        let report = releases::unpack(&archive, dir.path());
        Golden { dir, report }
    };
    let nodes: Vec<_> = files.filter(|file| file.extension().unwrap() == "gz").map(unpack).collect();
    assert!(!nodes.is_empty());
    nodes
}

fn files_below(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(path) else { return vec![path.to_owned()] };
    entries.flat_map(|entry| files_below(&entry.unwrap().path())).collect()
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// Fails if a row of the table, or a field of one, is missing in `loaded`.
fn assert_rows(store: &Store, table: Table, loaded: &impl Serialize) {
    let rows = store.read(table).unwrap();
    let rows = rows.iter().map(|(_, value)| serde_json::from_slice::<Value>(value).unwrap());
    assert_contains(&json!(loaded), &rows.collect());
}

#[test]
fn released_stores_open_with_identity_ring_and_pods() {
    for Golden { dir, report } in unpack(|release| !release.ends_with(UNSIGNED_RING)) {
        let (store, loaded) = Store::open(dir.path(), &Machine::named("golden")).unwrap();

        assert_eq!(json!(loaded.identity.name()), report["name"]);
        let ipam = json!({
            "generation": loaded.ipam.generation, "state": loaded.ipam.state,
            "unsaved": loaded.ipam.unsaved, "outside": loaded.outside,
        });
        for (key, value) in store.read(Table::Ipam).unwrap() {
            assert_contains(&ipam[key], &serde_json::from_slice(&value).unwrap());
        }
        for (_, value) in store.read(Table::Identity).unwrap().iter().filter(|(key, _)| key != "self") {
            assert_contains(&json!(loaded.trust), &serde_json::from_slice(value).unwrap());
        }
        assert_rows(&store, Table::Allocations, &loaded.ipam.allocations);
        assert_rows(&store, Table::Lost, &loaded.ipam.lost);
        assert_rows(&store, Table::Freed, &loaded.ipam.freed);
        assert_rows(&store, Table::Targets, &loaded.targets.as_slice());
        assert_rows(&store, Table::Peers, &loaded.peers);
        assert_rows(&store, Table::Paths, &loaded.paths);

        // The allocator checks the signatures, and must compute the ring that the release reported.
        let mut before: IpamStatus = serde_json::from_value(report["ipam"].clone()).unwrap();
        // The report has these fields from the files next to the store.
        for allocation in &mut before.allocations {
            (allocation.runtime_id, allocation.names, allocation.identity) = Default::default();
            (allocation.host_ports, allocation.other_interfaces, allocation.networks) = Default::default();
        }
        let now = Instant::now();
        let after = allocator(loaded, &before, now).status(now);
        assert_eq!(
            (after.universe, after.checkpoint_number, after.entries),
            (before.universe, before.checkpoint_number, before.entries)
        );
        assert_eq!((after.allocations, after.removed), (before.allocations, before.removed));
    }
}

#[test]
fn released_member_lists_are_read_whole_and_their_signatures_hold() {
    for archive in releases::archives_with(data_dir::LOCKED.name) {
        let dir = TempDir::new().unwrap();
        let report = releases::unpack(&archive, dir.path());
        let (store, loaded) = Store::open(dir.path(), &Machine::named("golden")).unwrap();
        let saved = &loaded.members;
        let rows = json!({
            "lists": saved.lists, "policies": saved.policies, "request": saved.request,
            "previous-policies": Store::previous_policies(dir.path()).unwrap(),
        });
        for (key, value) in store.read(Table::Members).unwrap() {
            assert_contains(&rows[key], &serde_json::from_slice(&value).unwrap());
        }

        // An agent verifies only the lists that it receives.
        let invited = StoredLists { admin_key: saved.lists.admin_key, ..Default::default() };
        let mut lists = Lists::new(Arc::new(loaded.identity.clone()), invited);
        for signed in &saved.lists.lists {
            assert_eq!(lists.receive(signed.clone()), Ok(Received::New));
        }
        let list = lists.current().unwrap();
        assert!(saved.is_locked() && list.admits(loaded.identity.name(), &loaded.identity.key()));
        assert_eq!(list.policies.value, saved.policies.as_deref().map(policy_hash));
        if let Some(joined) = &saved.request {
            let state = check_request(list, &joined.request, &loaded.identity);
            assert_eq!(state.ok(), Some(RequestState::Fulfilled));
        }
        let names: Vec<_> = list.members.iter().map(|member| json!({ "name": member.name })).collect();
        let found =
            json!({ "admin": list.admin_node.value, "members": names, "settings": list.settings.value });
        assert_contains(&report["membership"], &found);
    }
}

#[tokio::test]
async fn released_files_next_to_the_store_are_read_whole() {
    let empty = [data_dir::HIDDEN, data_dir::EXPOSED, data_dir::OUTSIDE, data_dir::LOCKED];
    let tested_elsewhere = [
        data_dir::RESOLUTIONS,
        data_dir::FOLDER_POLICIES,
        data_dir::POLICY_REFERENCES,
        data_dir::PEER_LABELS,
        data_dir::FLOW_LOG,
        data_dir::ADMIN_KEY,
        data_dir::MESH_OPTIONS,
        data_dir::EXPECTED_OPTIONS,
        data_dir::LAST_SEEN,
        data_dir::IPV6_RANGES,
        data_dir::DNS_SERVICES,
        data_dir::DOCKER_NETWORKS,
        data_dir::SECRET_HISTORY,
        data_dir::USED_TOKENS,
        data_dir::RESTORE,
        data_dir::ROUTES,
        data_dir::UPLINKS,
    ];
    for Golden { dir, .. } in unpack(|_| true) {
        let attachments: Vec<_> =
            AttachmentFiles::new(dir.path()).list().iter().map(|attachment| json!(**attachment)).collect();
        for path in files_below(dir.path()) {
            let read = match path.strip_prefix(&dir).unwrap().to_str().unwrap() {
                FILE_NAME | "report.json" | "roster.json" | "settings.json" | "admin-key.backup" => continue,
                name if empty.iter().chain(&tested_elsewhere).any(|file| file.name == name) => continue,
                name if name == SECRET.name => {
                    Secrets::from_file(&path).unwrap();
                    continue;
                }
                name if name == DNS_NAMES.name => {
                    let stored = read_json(&path);
                    let names =
                        NameRegistry::open(dir.path(), "weave.local".parse().unwrap(), Notes::default());
                    names.save().await.unwrap();
                    assert_contains(&read_json(&path), &stored);
                    continue;
                }
                name if name == ENFORCED_POLICIES.name => {
                    json!(ENFORCED_POLICIES.at(dir.path()).load(data_dir::json::<ClusterState>).unwrap())
                }
                name if name.starts_with(PENDING_DELS) => {
                    json!(serde_json::from_value::<PendingDel>(read_json(&path)).unwrap())
                }
                name => {
                    let attachment =
                        attachments.iter().find(|attachment| attachment["key"] == read_json(&path)["key"]);
                    attachment.unwrap_or_else(|| panic!("no module reads {name}")).clone()
                }
            };
            assert_contains(&read, &read_json(&path));
        }
    }
}

#[test]
fn released_host_ports_lead_to_their_pods() {
    let mut pairs = Vec::new();
    for Golden { dir, report } in unpack(|_| true) {
        for attachment in AttachmentFiles::new(dir.path()).list() {
            let ports = serde_json::from_value::<Option<HostPorts>>(json!(attachment)["host_ports"].take());
            let Some(ports) = ports.unwrap() else { continue };
            let allocations = report["ipam"]["allocations"].as_array().unwrap();
            assert!(allocations.iter().any(|allocation| allocation["address"] == json!(ports.addresses[0])));
            for mapping in &ports.mappings {
                pairs.extend(mapping.port_pairs().map(|pair| (mapping.host_address, pair)));
            }
        }
    }
    assert!(pairs.contains(&(None, (8080, 80))), "{pairs:?}");
    assert!(pairs.contains(&(Some([127, 0, 0, 1].into()), (5353, 53))), "{pairs:?}");
    // Docker's containers have published the first two, and podman's the others. Each range ends with its pair.
    let local = Some([127, 0, 0, 1].into());
    for published in [(None, (8081, 80)), (local, (9002, 9002)), (None, (8083, 80)), (None, (20009, 30009))] {
        assert!(pairs.contains(&published), "{published:?}: {pairs:?}");
    }
}

#[test]
fn released_containers_keep_their_networks() {
    let mut networks = Vec::new();
    for Golden { dir, .. } in unpack(|_| true) {
        for attachment in AttachmentFiles::new(dir.path()).list() {
            let network = serde_json::from_value::<Option<Network>>(json!(attachment)["member_of"].take());
            networks.extend(network.unwrap());
        }
    }
    // The first two are networks of Docker, and the others of podman.
    for (name, is_internal) in [("shop_front", false), ("shop_back", true), ("front", false), ("back", true)]
    {
        assert!(networks.contains(&Network { name: name.to_owned(), is_internal }), "{name}: {networks:?}");
    }
}

#[test]
fn released_tokens_are_read_whole() {
    let files = releases::folders().into_iter().map(|folder| folder.join("tokens.json"));
    let lists: Vec<_> = files.filter(|file| file.exists()).map(|file| read_json(&file)).collect();
    assert!(!lists.is_empty());
    for released in lists.iter().flat_map(|list| list.as_array().unwrap()) {
        let command = released["command"].as_str().unwrap();
        let bare = command.rsplit(' ').next().unwrap();
        let options = bare.parse::<JoinToken>().unwrap().options;
        assert_eq!(options, released["options"].as_str().unwrap_or_default());
        for text in [command, bare] {
            let token: JoinToken = text.parse().unwrap();
            assert_eq!(released["universe"], format!("{:x}", token.universe.0));
            assert_eq!(released["peers"], Value::from_iter(token.peers.iter().map(ToString::to_string)));
            assert_eq!(released["secrets"], Value::from_iter(token.secrets.to_lines().lines()));
            assert_eq!(released["outside"], token.is_outside);
            let keys = token.invitation.as_ref();
            assert_eq!(released["admin_key"], json!(keys.map(|keys| bytes_to_hex(&keys.admin_key.0))));
            assert_eq!(released["seed"], json!(keys.map(|keys| bytes_to_hex(&keys.seed))));
        }
    }
}

#[test]
fn stores_with_the_unsigned_ring_open_and_their_peers_work_together() {
    let now = Instant::now();
    let mut peers = Vec::new();
    for Golden { dir, report } in unpack(|release| release.ends_with(UNSIGNED_RING)) {
        let (store, loaded) = Store::open(dir.path(), &Machine::named("golden")).unwrap();

        assert_eq!(json!(loaded.identity.name()), report["name"]);
        assert_rows(&store, Table::Allocations, &loaded.ipam.allocations);
        assert_rows(&store, Table::Freed, &loaded.ipam.freed);
        assert_rows(&store, Table::Targets, &loaded.targets.as_slice());
        assert_rows(&store, Table::Peers, &loaded.peers);
        assert_rows(&store, Table::Paths, &loaded.paths);
        let before: IpamStatus = serde_json::from_value(report["ipam"].clone()).unwrap();
        let ipam = allocator(loaded, &before, now);
        for entry in &before.entries {
            let owners = [entry.span.first(), entry.span.last()].map(|address| ipam.owner_of(address));
            assert_eq!(owners, [Some(entry.owner); 2]);
        }
        assert_eq!(ipam.status(now).allocations, before.allocations);

        store.commit(vec![StoreOp::Ipam(weave_ipam::StoreOp::PutState(Box::new(ipam.state())))]).unwrap();
        drop(store);
        let (_, again) = Store::open(dir.path(), &Machine::named("golden")).unwrap();
        assert_eq!(again.ipam.state, Some(ipam.state()));
        peers.push((again.identity.name(), ipam));
    }

    let [(_, one), (name, other)] = &mut peers[..] else { panic!("the release has two stores") };
    one.handle_gossip(*name, other.state(), now).unwrap();
    assert_eq!(one.ranges(), other.ranges());

    // A new node in Kubernetes starts from the first split.
    let (state, identity) = (other.state(), Identity::generate(PeerUid(1)).unwrap());
    let (me, mode) = (identity.name(), Mode::Decided(state.universe_state().unwrap().founding.clone()));
    let config = Config { me, signer: Arc::new(identity), range: state.range, mode, alone: false };
    let mut new = Ipam::new(config, weave_ipam::Restored::default(), 1, now).unwrap();
    new.handle_gossip(*name, state, now).unwrap();
    assert_eq!(new.ranges(), other.ranges());
}

fn allocator(loaded: Loaded, before: &IpamStatus, now: Instant) -> Ipam {
    let (me, signer) = (loaded.identity.name(), Arc::new(loaded.identity));
    let config = Config { me, signer, range: before.range, mode: Mode::Observer, alone: false };
    Ipam::new(config, loaded.ipam, 1, now).unwrap()
}
