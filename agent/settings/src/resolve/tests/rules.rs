//! Tries each setting with all combinations of its sources, and each change from one combination to another.
//! The seed chooses the values of all other settings.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::table::NO_GATEWAY;
use crate::warnings::MeshChange;

/// Each setting accepts one of these texts, which is not its default.
const SAMPLES: [&str; 7] = ["1400", "10.64.0.0/16", "auto", "true", "false", "shop.internal", "never"];

fn sample(setting: &Setting) -> String {
    let mut accepted = SAMPLES.into_iter().filter_map(|text| (setting.normalise)(text).ok());
    accepted.find(|value| value != setting.default).expect("a sample for each setting")
}

/// The values of one setting, from the weakest source to the strongest.
type Offers = Vec<SourcedValue>;

/// The ranks that the values of a mesh can have. A node has one of them at a time.
const OF_MESH: [Source; 4] = [Source::UnlockedMesh, Source::Joining, Source::LastGood, Source::Mesh];
const PRECEDENCE: [Source; 9] = [
    Source::Token,
    Source::UnlockedMesh,
    Source::Variable,
    Source::Option,
    Source::Joining,
    Source::LastGood,
    Source::Mesh,
    Source::Password,
    Source::Cluster,
];

/// One combination of sources, and its result.
struct Case {
    offers: Offers,
    /// The offers that no command for the mesh changes.
    own: Offers,
    mesh: Option<SourcedValue>,
    sources: Sources,
    found: Resolved,
}

/// Returns the values that a source can have for a setting.
fn choices(setting: &Setting, source: Source) -> Vec<String> {
    let both = vec![sample(setting), setting.default.to_owned()];
    match source {
        Source::Variable | Source::Option => both,
        Source::Token if setting.must_agree => both,
        Source::Password if setting.name == ENCRYPT.name => vec![sample(setting)],
        Source::Cluster if setting.name == OUTSIDE_CLUSTER.name => vec![sample(setting)],
        Source::Joining => Vec::from_iter(MeshValues::joining().values.remove(setting.name)),
        Source::UnlockedMesh | Source::LastGood | Source::Mesh => match setting.sharing {
            Sharing::Restart => both,
            Sharing::Policies => vec![MESH_POLICIES.to_owned()],
            Sharing::Never | Sharing::Members(_) => Vec::new(),
        },
        Source::Default | Source::Token | Source::Saved | Source::Password | Source::Cluster => Vec::new(),
    }
}

fn is_no_policies(setting: &Setting, value: &str) -> bool {
    setting.name == POLICY_DIR.name && value == setting.default
}

fn combinations(setting: &Setting) -> Vec<Offers> {
    let mut all = vec![Offers::new()];
    for source in PRECEDENCE {
        let earlier = all.clone();
        for value in choices(setting, source) {
            all.extend(
                earlier
                    .iter()
                    .map(|offers| [offers.clone(), vec![SourcedValue::new(&value, source)]].concat()),
            );
        }
    }
    all.retain(|offers| offers.iter().filter(|it| OF_MESH.contains(&it.source)).count() <= 1);
    // `--no-policies` is an option of its own, and no rival of a folder.
    all.retain(|offers| {
        let explicit = offers.iter().filter(|it| it.source.is_explicit()).count();
        explicit == 1 || !offers.iter().any(|it| is_no_policies(setting, &it.value))
    });
    all
}

fn add(sources: &mut Sources, setting: &Setting, offer: &SourcedValue) {
    let name = setting.name.to_owned();
    let SourcedValue { value, source } = offer.clone();
    match source {
        Source::Default | Source::Saved => {}
        Source::Variable | Source::Option if is_no_policies(setting, &value) => {
            sources.own.settings.policies.no_policies = true;
            sources.own.options.get_mut(OptionSpec::NO_POLICIES.name).unwrap().add("true", source);
        }
        Source::Variable | Source::Option => {
            (setting.option.unwrap().write)(&mut sources.own.settings, &value).unwrap();
            let first = Decision::new(setting.default, setting.variable());
            sources.own.options.entry(name).or_insert(first).add(&value, source);
        }
        Source::Token => drop(sources.token.insert(name, value)),
        Source::Password => {
            sources.own.settings.tunnels = Invocation::parse(&["--password=p"]).unwrap().settings.tunnels
        }
        Source::Cluster => sources.is_outside = true,
        Source::Joining => sources.mesh = Some(MeshValues::joining()),
        Source::UnlockedMesh | Source::LastGood | Source::Mesh => {
            let has_policies = value == MESH_POLICIES;
            let values = if has_policies { Values::new() } else { [(name, value)].into() };
            sources.mesh = Some(MeshValues { source, values, has_policies });
        }
    }
}

fn check_precedence(setting: &Setting, Case { offers, mesh, found, .. }: &Case) {
    let mut all = [vec![SourcedValue::new(setting.default, Source::Default)], offers.clone()].concat();
    let strongest = all.last().unwrap().clone();
    let refused =
        mesh.as_ref().filter(|it| strongest.source == Source::Password && it.value != strongest.value);
    all.retain(|it| Some(it) != refused);
    assert_eq!(found.refusals.is_empty(), refused.is_none_or(|it| !it.source.is_locked_mesh()), "{offers:?}");
    let in_force = if found.settings.has_mesh_policies {
        MESH_POLICIES.to_owned()
    } else {
        setting.read(&found.settings).unwrap()
    };
    assert_eq!(in_force, strongest.value, "{offers:?}");
    assert!(offers.is_empty() || found.decisions[setting.name].all().eq(all.iter().rev()), "{offers:?}");
}

/// Checks that `gateways` gives a node the same result as `no-gateway` does. So the rules hold for that setting, too.
fn check_gateways(mut sources: Sources, found: &Resolved) {
    let Some(mesh) = &mut sources.mesh else { return };
    let Some(value) = mesh.values.get(NO_GATEWAY.name) else { return };
    let [first, second, closed] = [2, 6, 10].map(|byte| PeerName::from_bits([byte; 6]));
    let node = if value == "true" { closed } else { second };
    mesh.values = options_of_member(&values(&format!("no-gateway=true gateways={first},{second}")), node);
    assert_eq!(resolve(&sources).unwrap().decisions, found.decisions);
}

/// The first rule: an explicit option that has no effect is named. A joining node knows that only with the member list.
fn check_ignored(setting: &Setting, offers: &Offers, found: &Resolved) {
    let chosen = found.chosen(setting);
    let warnings = found.ignored_options().concat();
    for SourcedValue { value, source } in offers.iter().filter(|it| it.source.is_explicit()) {
        let name = if *source == Source::Option { setting.name } else { setting.variable().unwrap() };
        let given = if is_no_policies(setting, value) {
            OptionSpec::NO_POLICIES.name.to_owned()
        } else {
            format!("{name}={value}")
        };
        let only_repeats_default = chosen.source == Source::Option && value == setting.default;
        let is_ignored = *value != chosen.value && !only_repeats_default && chosen.source != Source::Joining;
        assert_eq!(
            warnings.contains(&format!("{given} has no effect")),
            is_ignored,
            "{offers:?}: {warnings}"
        );
    }
}

fn is_safe(setting: &Setting, case: &Case) -> bool {
    let value = case.found.chosen(setting).value;
    setting.protection.map_or(value != setting.default, |safe| value == safe)
}

/// The second rule, for commands: `weave set` and `weave unlock` name the nodes on which a protection ends.
fn check_commands(setting: &Setting, loss: &str, cases: &[Case]) {
    let rank = |case: &Case| case.mesh.as_ref().map_or(Source::Mesh, |it| it.source);
    for before in cases.iter().filter(|it| rank(it).is_locked_mesh() && is_safe(setting, it)) {
        let results = cases.iter().filter(|it| matches!(rank(it), Source::Mesh | Source::UnlockedMesh));
        for after in results.filter(|it| it.own == before.own) {
            let change = MeshChange {
                before: before.mesh.as_ref().map(|it| it.value.as_str()),
                after: after.mesh.as_ref().map(|it| it.value.as_str()),
                source: rank(after),
            };
            let is_named = |present| change.notes(setting, present).concat().contains(loss);
            let ends = !is_safe(setting, after);
            let context = format!("{}: from {:?} to {:?}", setting.name, before.offers, after.offers);
            assert_eq!(is_named(before.found.decisions.get(setting.name)), ends, "{context}");
            assert!(!ends || is_named(None), "an absent node; {context}");
        }
    }
}

/// The second rule, for starts: a value stays in force until the operator chooses another.
fn check_kept(setting: &Setting, cases: &[Case]) {
    let mut files = BTreeSet::new();
    for before in cases.iter().filter(|it| is_safe(setting, it)) {
        let SourcedValue { value, source } = before.found.chosen(setting);
        if setting.protection.is_some() || source.is_explicit() {
            let saved = before.found.values_to_save();
            assert_eq!(saved.get(setting.name), Some(&value), "{:?}", before.offers);
            files.insert(saved);
        }
    }
    for file in files {
        for after in cases {
            let alone = after.found.chosen(setting);
            let is_choice = ![Source::Default, Source::Token, Source::UnlockedMesh].contains(&alone.source);
            let expected = if is_choice { &alone.value } else { &file[setting.name] };
            let mut saved = file.clone();
            for _ in 0..2 {
                let found = resolve(&Sources { saved, ..after.sources.clone() }).unwrap();
                assert_eq!(found.chosen(setting).value, *expected, "from {file:?} to {:?}", after.offers);
                saved = found.values_to_save();
            }
        }
    }
}

/// The third rule: a token overrules nothing, and keeps no value alive that `weave set` takes back.
fn check_token(setting: &Setting, offers: &Offers, found: &Resolved) {
    assert!(found.chosen(setting).source != Source::Token || offers.len() == 1, "{offers:?}");
    let passed = token_options::parse(&token_options::line(&found.token_values())).unwrap();
    if let Some(value) = passed.get(setting.name).filter(|_| setting.protection.is_none()) {
        assert!(offers.iter().any(|it| it.value == *value && !it.source.is_locked_mesh()), "{offers:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn each_setting_keeps_the_rules_with_all_sources(are_set in proptest::collection::vec(any::<bool>(), TABLE.len())) {
        for setting in TABLE.iter().filter(|setting| setting.has_option()) {
            let mut others = sources(&[]);
            for (other, &is_set) in TABLE.iter().zip(&are_set) {
                if is_set && other.has_option() && other.name != setting.name {
                    add(&mut others, other, &SourcedValue::new(&sample(other), Source::Option));
                }
            }
            let mut cases = Vec::new();
            for offers in combinations(setting) {
                let mut all = others.clone();
                offers.iter().for_each(|offer| add(&mut all, setting, offer));
                let found = resolve(&all).unwrap();
                check_ignored(setting, &offers, &found);
                check_token(setting, &offers, &found);
                check_gateways(all.clone(), &found);
                let (mut mesh, own): (Offers, Offers) = offers.iter().cloned().partition(|it| OF_MESH.contains(&it.source));
                let case = Case { offers, own, mesh: mesh.pop(), sources: all, found };
                check_precedence(setting, &case);
                cases.push(case);
            }
            if setting.is_kept {
                check_kept(setting, &cases);
            }
            if let Some(loss) = setting.loss {
                check_commands(setting, loss, &cases);
            }
        }
    }
}
