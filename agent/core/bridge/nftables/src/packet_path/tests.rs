use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::*;
use crate::{Hook, HookType};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../../docs/development/packet-path.md");
const FIRST_GENERATED_HEADING: &str = "## Chains\n";

/// Returns a value by which stages sort in the order in which the kernel runs them.
fn position(stage: &Stage) -> (bool, u32, i32, i32) {
    let BaseHook { hook_type, hook, priority } = stage.hook;
    let runs_at = match (hook_type, hook) {
        (HookType::Filter, _) => priority,
        (HookType::Nat, Prerouting | Output) => DSTNAT,
        (HookType::Nat, Input | Forward | Postrouting) => SRCNAT,
    };
    (stage.table_family != Bridge, hook as u32, runs_at, priority)
}

#[test]
fn stages_are_listed_in_the_order_of_the_kernel_without_a_tie() {
    for pair in STAGES.windows(2) {
        assert!(position(&pair[0]) < position(&pair[1]), "{pair:#?}");
    }
}

#[test]
fn mark_bits_queues_and_routing_tables_do_not_overlap() {
    let bits: u32 = PACKET_MARKS.iter().map(|mark| mark.mask.count_ones()).sum();
    assert_eq!(PACKET_MARKS.iter().fold(0, |all, mark| all | mark.mask).count_ones(), bits);
    assert_eq!(FOREIGN_MARKS.count_ones() + bits, u32::BITS);
    assert_ne!(DNS_QUEUE, HOLD_QUEUE);

    let mut tables = BTreeSet::new();
    for group in RULE_GROUPS {
        assert!(PACKET_MARKS.contains(&group.mark) && group.tables.end <= FIRST_POD_TABLE, "{group:?}");
        assert!(
            group.tables.clone().chain(group.pod_tables.clone()).all(|table| tables.insert(table)),
            "{group:?}"
        );
    }
    for pair in RULE_GROUPS.windows(2) {
        assert!(pair[0].lead > pair[1].lead && pair[0].mark != pair[1].mark, "{pair:#?}");
    }
}

fn hook_name(hook: Hook) -> String {
    format!("{hook:?}").to_lowercase()
}

fn write_chains(page: &mut String) -> std::fmt::Result {
    for stages in STAGES.chunk_by(|a, b| (a.table_family, a.hook.hook) == (b.table_family, b.hook.hook)) {
        let (family, hook) = (stages[0].table_family.name(), hook_name(stages[0].hook.hook));
        writeln!(
            page,
            "\n### {family} {hook}\n\n| priority | table | chain | purpose and position |\n|---|---|---|---|"
        )?;
        for Stage { table, name, hook, reason, .. } in stages {
            let kind = if hook.hook_type == HookType::Nat { "nat " } else { "" };
            writeln!(page, "| {kind}{} | `{table}` | `{name}` | {reason} |", hook.priority)?;
        }
    }
    Ok(())
}

fn write_rules(page: &mut String) -> std::fmt::Result {
    writeln!(
        page,
        "\n## Routing rules\n\n| priority | mark | tables | purpose and position |\n|---|---|---|---|"
    )?;
    for RuleGroup { mark, tables, pod_tables, lead, reason, .. } in RULE_GROUPS {
        let ranges = [tables, pod_tables].into_iter().filter(|range| !range.is_empty()).map(|range| {
            let (first, last) = (range.start, range.end - 1);
            if first == last { first.to_string() } else { format!("{first} to {last}") }
        });
        let tables = Vec::from_iter(ranges).join(", ");
        writeln!(page, "| N − {lead} | `{:#010x}` | {tables} | {reason} |", mark.mask)?;
    }
    writeln!(
        page,
        "| N − {POD_CIDR_RULE_LEAD} | | main | Keeps other programs' rules from taking packets for the pod CIDR. \
         It exists only next to such rules. |\n\n\
         N is the priority of the first rule of another program, or that of the main table.\n\n\
         Inside a pod with several networks, each interface has a rule of priority {POD_RULE_PRIORITY} for its source \
         address, and the table {FIRST_POD_TABLE} plus its index."
    )
}

fn write_marks(page: &mut String) -> std::fmt::Result {
    writeln!(page, "\n## Marks and queues\n\n| kind | value | purpose |\n|---|---|---|")?;
    let packets = PACKET_MARKS.iter().map(|bits| ("packet", bits));
    for (kind, MarkBits { mask, purpose }) in packets.chain([("connection", &ROUTED_CONNECTION)]) {
        writeln!(page, "| {kind} mark | `{mask:#010x}` | {purpose} |")?;
    }
    writeln!(
        page,
        "| connection label | {FORBIDDEN_LABEL} | A change of the policies has forbidden the connection. |"
    )?;
    writeln!(page, "| queue | {DNS_QUEUE} | DNS packets for FQDN policies. |")?;
    writeln!(page, "| queue | {HOLD_QUEUE} | A new container's first packets. |")
}

/// After a change, set `WEAVE_UPDATE_DOCS=1`, and review the difference.
#[test]
#[expect(clippy::disallowed_methods, reason = "the test compares a page of the manual")]
fn manual_has_the_same_lists() {
    let before = std::fs::read_to_string(PAGE).unwrap();
    let (introduction, _) = before.split_once(FIRST_GENERATED_HEADING).unwrap();
    let mut page = format!("{introduction}{FIRST_GENERATED_HEADING}");
    for write in [write_chains, write_rules, write_marks] {
        write(&mut page).unwrap();
    }
    if std::env::var_os("WEAVE_UPDATE_DOCS").is_some() {
        std::fs::write(PAGE, page).unwrap();
    } else {
        assert_eq!(before, page);
    }
}
