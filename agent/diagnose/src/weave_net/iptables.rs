//! Finds the rules and chains of Weave Net in the output of `iptables-save`, and writes the input for
//! `iptables-restore` that removes them.
//!
//! Weave Net's chains have unique names. In other chains, its rules are those that jump there, and those in
//! [`RULES`]. So the administrator's own rules about the bridge are kept.

use std::fmt;

/// The rules and chains of Weave Net in one table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    name: String,
    rules: Vec<String>,
    chains: Vec<String>,
}

impl Table {
    /// Returns the input for `iptables-restore --noflush`. It is one transaction.
    pub(super) fn removal(&self) -> String {
        // A chain can be deleted only when it is empty, and no rule jumps to it.
        let flush_chains = self.chains.iter().map(|chain| format!("-F {chain}\n"));
        let delete_rules = self.rules.iter().map(|rule| format!("-D {rule}\n"));
        let delete_chains = self.chains.iter().map(|chain| format!("-X {chain}\n"));
        let lines: String = flush_chains.chain(delete_rules).chain(delete_chains).collect();
        format!("*{}\n{lines}COMMIT\n", self.name)
    }

    /// Returns whether the table has anything that only Weave Net writes, so more than [`DNS_RULES`].
    fn shows_weave_net(&self) -> bool {
        !self.chains.is_empty() || self.rules.iter().any(|rule| !DNS_RULES.contains(&rule.as_str()))
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "table {}: ", self.name)?;
        let chains = self.chains.iter().map(|chain| format!("chain {chain}"));
        let rules = self.rules.iter().map(|rule| format!("rule {rule}"));
        f.write_str(&chains.chain(rules).collect::<Vec<_>>().join(", "))
    }
}

/// Weave Net's rules in built-in chains that jump to none of its own chains: the chain, and the rule as
/// `iptables-save` writes it.
const RULES: [(&str, &str); 13] = [
    ("FORWARD", "-i docker0 -o weave -j DROP"),
    ("FORWARD", "-i weave -o weave -j ACCEPT"),
    ("FORWARD", "-i weave ! -o weave -j ACCEPT"),
    ("FORWARD", "-o weave -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"),
    ("FORWARD", "-o weave -m state --state NEW -j NFLOG --nflog-group 86"),
    ("FORWARD", "-o weave -m conntrack --ctstate NEW -j NFLOG --nflog-group 86"),
    ("FORWARD", "-o weave -j DROP"),
    (
        "INPUT",
        "-d 127.0.0.1/32 -p tcp -m tcp --dport 6784 -m addrtype ! --src-type LOCAL -m conntrack ! --ctstate \
         RELATED,ESTABLISHED -j DROP",
    ),
    ("INPUT", "-i docker0 -p tcp -m tcp --dport 6783 -j DROP"),
    ("INPUT", "-i docker0 -p udp -m udp --dport 6783 -j DROP"),
    ("INPUT", "-i docker0 -p udp -m udp --dport 6784 -j DROP"),
    ("OUTPUT", "! -p esp -m policy --dir out --pol none -m mark --mark 0x20000/0x20000 -j DROP"),
    ("OUTPUT", "! -p esp -m mark --mark 0x20000/0x20000 -m policy --dir out --pol none -j DROP"),
];

/// The rules for weaveDNS. An administrator may write the same, so they count only next to other rules of
/// Weave Net.
const DNS_RULES: [&str; 2] = [
    "INPUT -i docker0 -p udp -m udp --dport 53 -j ACCEPT",
    "INPUT -i docker0 -p tcp -m tcp --dport 53 -j ACCEPT",
];

/// Returns what belongs to Weave Net in the output of `iptables-save`.
pub(super) fn find(saved: &str) -> Vec<Table> {
    let mut tables: Vec<Table> = Vec::new();
    for line in saved.lines() {
        match (Line::parse(line), tables.last_mut()) {
            (Line::Table(name), _) => {
                tables.push(Table { name: name.to_owned(), rules: Vec::new(), chains: Vec::new() });
            }
            (Line::Chain(chain), Some(table)) if is_weave_net_chain(chain) => {
                table.chains.push(chain.to_owned())
            }
            (Line::Rule(rule), Some(table)) if is_weave_net_rule(rule) || DNS_RULES.contains(&rule) => {
                table.rules.push(rule.to_owned());
            }
            (Line::Chain(_) | Line::Rule(_) | Line::Other, _) => {}
        }
    }
    tables.retain(Table::shows_weave_net);
    tables
}

/// A line of the output of `iptables-save`.
enum Line<'a> {
    /// `*NAME` begins a table.
    Table(&'a str),
    /// `:NAME POLICY` declares a chain.
    Chain(&'a str),
    /// `-A CHAIN WORDS` is a rule. It stays a text, because its removal must repeat it exactly.
    Rule(&'a str),
    /// A comment, or the end of a table.
    Other,
}

impl<'a> Line<'a> {
    fn parse(line: &'a str) -> Self {
        if let Some(name) = line.strip_prefix('*') {
            Self::Table(name.trim())
        } else if let Some(declaration) = line.strip_prefix(':') {
            Self::Chain(first_word(declaration))
        } else if let Some(rule) = line.strip_prefix("-A ") {
            Self::Rule(rule)
        } else {
            Self::Other
        }
    }
}

fn first_word(text: &str) -> &str {
    text.split(' ').next().unwrap_or_default()
}

fn is_weave_net_chain(name: &str) -> bool {
    name == "WEAVE" || name.starts_with("WEAVE-")
}

/// Returns whether a rule belongs to Weave Net and is in another program's chain. Its form is `CHAIN WORDS`.
fn is_weave_net_rule(rule: &str) -> bool {
    let Some((chain, words)) = rule.split_once(' ') else { return false };
    let words = without_comment(words);
    let jump = words.split_once("-j ").or_else(|| words.split_once("-g "));
    let jumps_to_weave_net_chain = jump.is_some_and(|(_, target)| is_weave_net_chain(first_word(target)));
    !is_weave_net_chain(chain)
        && (jumps_to_weave_net_chain || RULES.contains(&(chain, without_docker_address(&words))))
}

/// Removes `-d ADDRESS/32` from the beginning of a rule for Docker's bridge. The address varies, so [`RULES`]
/// omits it.
fn without_docker_address(words: &str) -> &str {
    match words.split_once("/32 ") {
        Some((address, rest)) if address.starts_with("-d ") && rest.starts_with("-i docker0 -p ") => rest,
        Some(_) | None => words,
    }
}

/// Removes the comment, which is a single word or quoted.
fn without_comment(words: &str) -> String {
    const OPTION: &str = "-m comment --comment ";
    let Some((before, after)) = words.split_once(OPTION) else { return words.to_owned() };
    let rest = match after.strip_prefix('"') {
        Some(quoted) => after_quote(quoted),
        None => after.split_once(' ').map_or("", |(_, rest)| rest),
    };
    format!("{before}{}", rest.trim_start())
}

/// Returns the text after the first quote that has no backslash before it.
fn after_quote(quoted: &str) -> &str {
    let mut letters = quoted.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '"' => break,
            '\\' => {
                let _escaped = letters.next();
            }
            _ => {}
        }
    }
    letters.as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAVED: &str = "\
# Generated by iptables-nft-save
*filter
:FORWARD DROP [0:0]
:INPUT ACCEPT [0:0]
:KUBE-FORWARD - [0:0]
:WEAVE-NPC - [0:0]
:WEAVE-NPC-EGRESS - [0:0]
:WEAVER - [0:0]
-A INPUT -d 127.0.0.1/32 -p tcp -m tcp --dport 6784 -m addrtype ! --src-type LOCAL -m conntrack ! --ctstate RELATED,ESTABLISHED -m comment --comment \"Block non-local access to Weave Net control port\" -j DROP
-A FORWARD -i weave -m comment --comment \"NOTE: this must go before '-j KUBE-FORWARD'\" -j WEAVE-NPC-EGRESS
-A FORWARD -o weave -j DROP
-A FORWARD -i weave -m comment --comment weave-forward-accept -j ACCEPT
-A FORWARD -s 192.0.2.0/24 -o weave -j DROP
-A FORWARD -j KUBE-FORWARD
-A WEAVE-NPC -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
*nat
:POSTROUTING ACCEPT [0:0]
-A POSTROUTING -m comment --comment \"a \\\"-j WEAVE\\\" in words\" -j MASQUERADE
COMMIT
";

    #[test]
    fn rules_and_chains_of_others_are_not_found() {
        let found = find(SAVED);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].chains, ["WEAVE-NPC", "WEAVE-NPC-EGRESS"]);
        let rules: Vec<_> = found[0].rules.iter().map(|rule| without_comment(rule)).collect();
        assert_eq!(rules.len(), 3, "{rules:?}");
        assert_eq!(rules[1..], ["FORWARD -i weave -j WEAVE-NPC-EGRESS", "FORWARD -o weave -j DROP"]);
    }

    #[test]
    fn removal_empties_chains_before_deleting_them_and_keeps_quotes() {
        let removal = find(SAVED)[0].removal();
        assert!(removal.starts_with("*filter\n-F WEAVE-NPC\n-F WEAVE-NPC-EGRESS\n-D INPUT "), "{removal}");
        assert!(
            removal.contains("--comment \"NOTE: this must go before '-j KUBE-FORWARD'\" -j"),
            "{removal}"
        );
        assert!(removal.ends_with("-X WEAVE-NPC\n-X WEAVE-NPC-EGRESS\nCOMMIT\n"), "{removal}");
    }

    #[test]
    fn rules_for_weavedns_count_only_next_to_others() {
        let dns = format!("*filter\n-A {}\n", DNS_RULES[0]);
        assert!(find(&dns).is_empty());
        let found =
            find(&format!("{dns}-A INPUT -d 172.17.0.1/32 -i docker0 -p udp -m udp --dport 6784 -j DROP\n"));
        assert_eq!(found[0].rules.len(), 2);
    }

    #[test]
    fn nothing_is_found_without_weave_net() {
        assert!(find("*filter\n:INPUT ACCEPT [0:0]\nCOMMIT\n").is_empty());
        assert!(find("").is_empty());
    }
}
