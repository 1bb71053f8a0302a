//! Tries each setting with all combinations of its sources, and each change from one combination to another.
//! The seed chooses the values of all other settings.

use proptest::prelude::*;

use super::*;
use crate::warnings::MeshChange;

/// Each setting accepts one of these texts, which is not its default.
const SAMPLES: [&str; 5] = ["1400", "10.64.0.0/16", "auto", "true", "shop.internal"];

fn sample(setting: &Setting) -> String {
    SAMPLES.into_iter().find_map(|text| (setting.normalise)(text).ok()).expect("a sample for each setting")
}

/// The values of one setting, from the weakest source to the strongest.
type Offers = Vec<SourcedValue>;

fn combinations(setting: &Setting) -> Vec<Offers> {
    let is_shared = setting.sharing == Sharing::Restart;
    let precedence = [
        (Source::Token, setting.must_agree),
        (Source::UnlockedMesh, is_shared),
        (Source::Variable, true),
        (Source::Option, true),
        (Source::Mesh, is_shared),
    ];
    let mut choices = vec![sample(setting)];
    // No folder stands for the default.
    choices.extend((setting.name != POLICY_DIR.name).then(|| setting.default.to_owned()));
    let mut all = vec![Offers::new()];
    for (source, _) in precedence.into_iter().filter(|(_, is_possible)| *is_possible) {
        for offers in all.clone() {
            all.extend(
                choices.iter().map(|value| [offers.clone(), vec![SourcedValue::new(value, source)]].concat()),
            );
        }
    }
    all.retain(|offers| offered(offers, Source::Mesh).zip(offered(offers, Source::UnlockedMesh)).is_none());
    all
}

fn offered(offers: &Offers, source: Source) -> Option<&str> {
    offers.iter().find(|it| it.source == source).map(|it| it.value.as_str())
}

fn add(sources: &mut Sources, setting: &Setting, offer: &SourcedValue) {
    let name = setting.name.to_owned();
    if offer.source.is_explicit() {
        (setting.write)(&mut sources.own.settings, &offer.value).unwrap();
        let first = Decision::new(setting.default, Some(setting.variable));
        sources.own.options.entry(name).or_insert(first).add(&offer.value, offer.source);
    } else if offer.source == Source::Token {
        sources.token.insert(name, offer.value.clone());
    } else {
        let values = [(name, offer.value.clone())].into();
        sources.mesh = Some(MeshValues { source: offer.source, values, has_policies: false });
    }
}

fn check_precedence(setting: &Setting, offers: &Offers, found: &Resolved) {
    let all = [vec![SourcedValue::new(setting.default, Source::Default)], offers.clone()].concat();
    assert_eq!((setting.read)(&found.settings), all.last().unwrap().value, "{offers:?}");
    assert!(offers.is_empty() || found.decisions[setting.name].all().eq(all.iter().rev()), "{offers:?}");
}

/// The first rule: an explicit option that has no effect is named.
fn check_ignored(setting: &Setting, offers: &Offers, found: &Resolved) {
    let chosen = found.chosen(setting);
    let warnings = found.ignored_options().concat();
    for SourcedValue { value, source } in offers.iter().filter(|it| it.source.is_explicit()) {
        let name = if *source == Source::Option { setting.name } else { setting.variable };
        let only_repeats_default = chosen.source == Source::Option && value == setting.default;
        let is_named = warnings.contains(&format!("{name}={value} has no effect"));
        assert_eq!(is_named, *value != chosen.value && !only_repeats_default, "{offers:?}: {warnings}");
    }
}

/// The second rule: a protection ends by the node's own option, by a command that names the node, or with a lasting warning.
fn check_protection(setting: &Setting, before: &(Offers, Resolved), after: &(Offers, Resolved)) {
    let Some(loss) = setting.loss else { return };
    let safe = setting.protection.map_or_else(|| sample(setting), str::to_owned);
    if before.1.chosen(setting).value != safe {
        return;
    }
    let chosen = after.1.chosen(setting);
    let ends = chosen.value != safe;
    let context = format!("{}: from {:?} to {:?}", setting.name, before.0, after.0);
    let is_own = |it: &&SourcedValue| ![Source::Mesh, Source::UnlockedMesh].contains(&it.source);
    let is_command = before.0.iter().filter(is_own).eq(after.0.iter().filter(is_own))
        && offered(&before.0, Source::UnlockedMesh).is_none();
    if is_command && setting.protection.is_some() {
        let source = offered(&after.0, Source::UnlockedMesh).map_or(Source::Mesh, |_| Source::UnlockedMesh);
        let change =
            MeshChange { before: offered(&before.0, Source::Mesh), after: offered(&after.0, source), source };
        assert_eq!(
            change.notes(setting, before.1.decisions.get(setting.name)).concat().contains(loss),
            ends,
            "{context}"
        );
        assert!(!ends || change.notes(setting, None).concat().contains(loss), "an absent node; {context}");
    }
    if setting.protection.is_some() || is_own(&&before.1.chosen(setting)) {
        let mut expected = Values::new();
        before.1.lost_values(&mut expected, Deployment::Manual);
        let is_unchosen = [Source::Default, Source::Token].contains(&chosen.source);
        for _ in 0..2 {
            let warnings = after.1.lost_values(&mut expected, Deployment::Manual).concat();
            assert_eq!(warnings.contains(loss), ends && is_unchosen, "{context}");
        }
    }
}

/// The third rule: a token overrules nothing, and keeps no value alive that `weave set` takes back.
fn check_token(setting: &Setting, offers: &Offers, found: &Resolved) {
    assert!(found.chosen(setting).source != Source::Token || offers.len() == 1, "{offers:?}");
    let passed = token_options::parse(&token_options::line(&found.token_values())).unwrap();
    if let Some(value) = passed.get(setting.name).filter(|_| setting.protection.is_none()) {
        assert!(offers.iter().any(|it| it.value == *value && it.source != Source::Mesh), "{offers:?}");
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
                check_precedence(setting, &offers, &found);
                check_ignored(setting, &offers, &found);
                check_token(setting, &offers, &found);
                cases.push((offers, found));
            }
            for before in &cases {
                cases.iter().for_each(|after| check_protection(setting, before, after));
            }
        }
    }
}
