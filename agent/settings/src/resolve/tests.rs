mod rules;

use weave_lab::releases::stored_texts;
use weave_proto::PeerName;
use weave_state_files::data_dir::{EXPECTED_OPTIONS, MESH_OPTIONS};

use super::*;
use crate::advice::{DaemonSet, Deployment};
use crate::sources::{Invocation, options_of_member};
use crate::table::{MTU, MULTICAST, TABLE};
use crate::token_options;

fn values(words: &str) -> Values {
    let pairs = words.split(' ').filter_map(|word| word.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn sources(options: &[&str]) -> Sources {
    let own = Invocation::parse(options).unwrap();
    Sources { own, token: Values::new(), saved: Values::new(), is_outside: false, mesh: None }
}

pub(crate) fn resolved(options: &[&str], mesh: Option<(Source, &str)>) -> Resolved {
    let mesh = mesh.map(|(source, words)| MeshValues { source, values: values(words), has_policies: false });
    resolve(&Sources { mesh, ..sources(options) }).unwrap()
}

#[test]
fn shared_values_replace_own_options_only_while_locked() {
    let all = "encrypt=true trusted-subnets=10.1.0.0/16,10.2.0.0/16 no-gateway=true multicast=true mtu=1300 ipv6-prefix=auto dns-domain=a.b";
    let own = ["--methods=fastdp", "--mtu=1400"];
    let locked = resolved(&own, Some((Source::Mesh, all)));
    assert!(locked.refusals.is_empty() && locked.settings.tunnels.allows(Method::Sleeve));
    for (name, value) in values(all) {
        assert_eq!(Setting::named(&name).unwrap().read(&locked.settings).unwrap(), value);
    }
    assert_eq!(locked.ignored_options().len(), own.len());

    let unlocked = resolved(&own, Some((Source::UnlockedMesh, all)));
    assert!(unlocked.refusals.is_empty() && unlocked.settings.network.encrypt.is_always());
    assert_eq!(MTU.read(&unlocked.settings).unwrap(), "1400");
    assert_eq!(unlocked.changes_for_lock(values(all), false), values("mtu= trusted-subnets="));
    assert_eq!(
        unlocked.changes_for_lock(values("gateways=a no-gateway=true encrypt=false"), false),
        values("gateways= encrypt=")
    );
}

#[test]
fn shared_values_that_a_node_cannot_have_are_named() {
    let own = ["--password=secret", "--ipv6-prefix=auto", "--ipv6-only"];
    let found = resolved(&own, Some((Source::Mesh, "encrypt=false ipv6-prefix=off later=1 multicast=true")));
    assert_eq!(found.refusals.len(), 3, "{:?}", found.refusals);
    assert_eq!(found.values_from(Source::Mesh), values("multicast=true"));
}

#[test]
fn new_locked_mesh_is_protected_unless_options_say_otherwise() {
    let mesh = MeshValues::founding(&sources(&["--encrypt=false"]).own);
    assert_eq!(mesh.values, values("encrypt=false no-gateway=true trusted-subnets=off"));
}

#[test]
fn only_the_named_members_are_gateways() {
    let [gateway, other] = [2, 6].map(|byte| PeerName::from_bits([byte; 6]));
    let shared = values(&format!("no-gateway=true gateways={gateway} flow-readers=all"));
    assert_eq!(options_of_member(&shared, gateway), values("no-gateway=false"));
    assert_eq!(options_of_member(&shared, other), values("no-gateway=true"));
}

#[test]
fn released_options_of_tokens_are_all_inherited() {
    for text in stored_texts(MESH_OPTIONS.name) {
        let inherited =
            resolve(&Sources { token: token_options::parse(&text).unwrap(), ..sources(&[]) }).unwrap();
        let typed = resolved(&Vec::from_iter(text.split_whitespace()), None);
        assert_eq!(inherited.settings.network, typed.settings.network);
        assert_eq!(inherited.token_values(), typed.token_values());
        assert_eq!(inherited.settings.kubernetes.outside_cluster, typed.settings.kubernetes.outside_cluster);
        assert!(inherited.settings.notes.is_empty(), "{text}");
    }
}

/// Returns the settings of the last of these starts.
fn after_starts(starts: &[&[&str]]) -> Result<Resolved, ResolveError> {
    let mut last = resolved(&[], None);
    for options in starts {
        last = resolve(&Sources { saved: last.values_to_save(), ..sources(options) })?;
    }
    Ok(last)
}

#[test]
fn plain_start_keeps_each_option_that_a_release_has_saved() {
    for text in stored_texts(EXPECTED_OPTIONS.name) {
        let saved: Values = serde_json::from_str(&text).unwrap();
        let found = resolve(&Sources { saved: saved.clone(), ..sources(&[]) }).unwrap();
        for (name, value) in saved {
            assert_eq!(Setting::named(&name).unwrap().read(&found.settings), Some(value), "{text}");
        }
    }
}

#[test]
fn cluster_keeps_only_its_protections() {
    let first = ["--kubernetes", "--password=p", "--tcp-port=443", "--forward-accept=never"];
    let found = after_starts(&[&first, &["--kubernetes"]]).unwrap();
    assert_eq!(found.values_to_save(), values("encrypt=true forward-accept=never"));
    let lines = found.describe_saved(Deployment::Helm);
    assert!(lines[0].contains("--set encryption.enabled=false,env.WEAVE_ENCRYPT=auto"), "{lines:?}");
}

#[test]
fn transports_without_vxlan_are_kept_until_others_are_chosen() {
    let has_vxlan = |starts| after_starts(starts).unwrap().settings.tunnels.allows(Method::FastDp);
    assert!(!has_vxlan(&[&["--methods=sleeve"], &[], &[]]));
    assert!(has_vxlan(&[&["--methods=sleeve"], &["--no-fastdp=false"], &[]]));
    assert!(has_vxlan(&[&["--no-fastdp"], &["--methods=fastdp"], &[]]));
}

#[test]
fn no_policies_is_kept_until_the_node_gets_policies() {
    let has_none = |starts| after_starts(starts).unwrap().settings.policies.no_policies;
    assert!(has_none(&[&["--policy-dir=/p"], &["--no-policies"], &[], &[]]));
    assert!(!has_none(&[&["--no-policies"], &["--policy-dir=/p"], &[]]));
}

#[test]
fn option_that_would_end_saved_encryption_is_refused() {
    for option in ["--methods=fastdp", "--open-to-anyone"] {
        let refusal = after_starts(&[&["--encrypt"], &[option]]).unwrap_err().to_string();
        assert!(refusal.contains("`--encrypt=auto`"), "{refusal}");
        after_starts(&[&["--encrypt"], &[option, "--encrypt=auto"]]).unwrap();
    }
}

#[test]
fn option_that_another_makes_useless_is_named() {
    for own in [
        ["--encrypt=false", "--password=p"],
        ["--no-policies", "--policy-dir=/p"],
        ["--multicast-rate=5", "--resume"],
    ] {
        let warnings = resolved(&own, None).ignored_options();
        assert!(matches!(&warnings[..], [only] if only.starts_with(&own[0][..9])), "{warnings:?}");
    }
}

#[test]
fn locked_option_is_named_only_after_an_unlock() {
    let warnings = |source| resolved(&["--locked"], Some((source, ""))).ignored_options().concat();
    assert_eq!(warnings(Source::Mesh), "");
    assert!(warnings(Source::UnlockedMesh).starts_with("--locked=true has no effect"));
}

#[test]
fn decisions_have_no_secret() {
    let own =
        ["--password=hunter2", "--https-proxy=a:hunter2@proxy:1", "--lower-https-proxy=a:hunter2@proxy:1"];
    assert!(!format!("{:?}", resolved(&own, None).decisions).contains("hunter2"));
}

#[test]
fn advice_names_the_place_that_decides() {
    let by_default = &resolved(&[], None).decisions[MULTICAST.name];
    let by_option = &resolved(&["--multicast"], None).decisions[MULTICAST.name];
    for (deployment, decision, is_locked, text) in [
        (Deployment::Manual, by_default, false, "`--multicast=VALUE`"),
        (Deployment::Unit, by_default, false, "`WEAVE_MULTICAST=VALUE` in /etc/weave/weave.env"),
        (Deployment::Unit, by_option, false, "systemctl edit"),
        (Deployment::Unit, by_option, true, "`weave set multicast=VALUE`"),
        (Deployment::Manifest(DaemonSet::Usual), by_default, false, "set env daemonset/weave-net"),
        (Deployment::Helm, by_default, false, "--set multicast=VALUE"),
        (Deployment::Helm, by_option, false, "env.EXTRA_ARGS"),
    ] {
        let advice = deployment.how_to_change(MULTICAST.name, decision, is_locked);
        assert!(advice.contains(text), "{advice}");
    }
}

#[test]
fn plain_manifest_is_advised_only_where_it_was_applied() {
    assert_eq!(Deployment::Manifest(DaemonSet::Usual).manifest(), "weave-daemonset.yaml");
    assert!(Deployment::Manifest(DaemonSet::Second).manifest().contains("migration"));
    assert!(Deployment::Helm.manifest().contains("helm upgrade"));
}
