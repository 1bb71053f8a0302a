//! Formats the names, ports and selectors of a NetworkPolicy as YAML.

use std::collections::BTreeSet;

use weave_proto::Cidr;

use crate::cluster::NAMESPACE_NAME_LABEL;
use crate::suggest::peers::Port;
use crate::suggest::selectors::Condition;

/// The most characters of an application's name in that of its policy. Kubernetes allows 253 in all.
const MAX_NAME_LEN: usize = 160;
/// The words that YAML 1.1, which kubectl reads, does not take for text.
const RESERVED_WORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

/// Returns a text as a name that Kubernetes accepts (RFC 1123). Names of containers can have capital letters
/// and underscores.
pub(super) fn object_name(text: &str) -> String {
    let mut name = String::new();
    for letter in text.chars().take(MAX_NAME_LEN) {
        let is_allowed = letter.is_ascii_alphanumeric() || letter == '.';
        name.push(if is_allowed { letter.to_ascii_lowercase() } else { '-' });
    }

    let parts: Vec<_> =
        name.split('.').map(|part| part.trim_matches('-')).filter(|part| !part.is_empty()).collect();
    if parts.is_empty() { "workload".to_owned() } else { parts.join(".") }
}

/// Returns the items of a rule's list of ports. Consecutive ports share one.
pub(super) fn port_items(ports: &BTreeSet<Port>) -> Vec<String> {
    let mut items = Vec::new();
    let mut ports = ports.iter().peekable();
    while let Some(&Port { protocol, number: first }) = ports.next() {
        let mut last = first;
        while let Some(next) =
            ports.next_if(|next| next.protocol == protocol && last.checked_add(1) == Some(next.number))
        {
            last = next.number;
        }

        if first == last {
            items.push(format!("{{protocol: {protocol}, port: {first}}}"));
        } else {
            items.push(format!("{{protocol: {protocol}, port: {first}, endPort: {last}}}"));
        }
    }
    items
}

pub(super) fn ip_block(block: Cidr, except: Option<Cidr>) -> String {
    match except {
        Some(except) => format!("ipBlock: {{cidr: \"{block}\", except: [\"{except}\"]}}"),
        None => format!("ipBlock: {{cidr: \"{block}\"}}"),
    }
}

/// Returns the two lines of a peer in another namespace. The second is indented for an item of `from` or
/// `to`.
pub(super) fn in_namespace(namespace: &str, pod_selector: &str) -> String {
    let name = Condition::Has { key: NAMESPACE_NAME_LABEL, value: namespace };
    format!("namespaceSelector: {}\n      {pod_selector}", selector(&[name]))
}

pub(super) fn selector(conditions: &[Condition<'_>]) -> String {
    let mut labels = Vec::new();
    let mut expressions = Vec::new();
    for condition in conditions {
        match condition {
            Condition::Has { key, value } => labels.push(format!("{}: {}", scalar(key), scalar(value))),
            Condition::Differs { key, value } => {
                expressions.push(format!(
                    "{{key: {}, operator: NotIn, values: [{}]}}",
                    scalar(key),
                    scalar(value)
                ));
            }
            Condition::Lacks { key } => {
                expressions.push(format!("{{key: {}, operator: DoesNotExist}}", scalar(key)));
            }
        }
    }

    let mut fields = Vec::new();
    if !labels.is_empty() {
        fields.push(format!("matchLabels: {{{}}}", labels.join(", ")));
    }
    if !expressions.is_empty() {
        fields.push(format!("matchExpressions: [{}]", expressions.join(", ")));
    }
    format!("{{{}}}", fields.join(", "))
}

/// Returns a text as a YAML scalar. Other agents have sent the text, so it may contain anything.
pub(super) fn scalar(text: &str) -> String {
    let is_plain = text.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && text.chars().all(is_simple)
        && !RESERVED_WORDS.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_plain {
        return text.to_owned();
    }

    let mut escaped = String::new();
    for letter in text.chars() {
        if is_simple(letter) {
            escaped.push(letter);
        } else {
            escaped += &format!("\\U{:08x}", u32::from(letter));
        }
    }
    format!("\"{escaped}\"")
}

/// Returns whether a character needs no escape in YAML.
fn is_simple(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || "._/-".contains(letter)
}

/// Returns a comment for the end of a line. No character of the text can end it.
pub(super) fn comment(text: &str) -> String {
    format!("  # {}", text.escape_default())
}
