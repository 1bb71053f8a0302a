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
    assert_ne!(DNS_QUEUE, HOLD_QUEUE);

    assert_eq!(EXIT_RULES.mask & OBSOLETE_RULES.mask, 0);
    let tables = [EXIT_RULES.tables, OBSOLETE_RULES.tables, EXIT_RULES.pod_tables, FIRST_POD_TABLE..u32::MAX];
    assert!(tables.windows(2).all(|pair| pair[0].end <= pair[1].start), "{tables:?}");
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
    let RuleGroup { mask, tables, pod_tables } = EXIT_RULES;
    let tables = [tables, pod_tables].map(|range| format!("{} to {}", range.start, range.end - 1)).join(", ");
    writeln!(
        page,
        "\n## Routing rules\n\n| mark | tables | purpose |\n|---|---|---|\n\
         | `{mask:#010x}` | {tables} | Lead marked packets to their exit node. Discard unmarked ones from a pod to the destinations \
         of its routes, and unmarked replies. They exist only while the mesh has a route. |\n\
         | | main | Keeps other programs' rules from taking packets for the pod CIDR. It exists only next to such rules. |\n\n\
         Their priority is just before that of the first rule of another program, or of the main table, but never below \
         {LOWEST_RULE_PRIORITY}.\n\n\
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
    let (major, minor) = (GATE_TAG >> 16, GATE_TAG & 0xffff);
    writeln!(page, "| packet priority | `{major:x}:{minor:x}` | The tag for the gates, which remove it. |")?;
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
