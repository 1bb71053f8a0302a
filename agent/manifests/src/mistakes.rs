//! Recognises common mistakes in a manifest's file: no-break spaces, Markdown fences, Helm templates and
//! kustomize patches.
//!
//! The errors of the YAML parser do not name these causes, so `weave policy check` adds them.

/// Blanks that YAML takes for letters: the no-break spaces.
const NO_BREAK_SPACES: [char; 3] = ['\u{a0}', '\u{2007}', '\u{202f}'];
/// How the directives of a strategic merge patch begin.
const PATCH_DIRECTIVES: [&str; 4] =
    ["$patch", "$retainKeys", "$setElementOrder/", "$deleteFromPrimitiveList/"];

/// The probable cause of errors in a file.
#[derive(Debug)]
pub(super) struct Mistake {
    /// The line, the cause, and what helps.
    pub(super) message: String,
    /// Whether it can change the answer without causing an error.
    pub(super) may_be_silent: bool,
}

/// Returns the first line that suggests a mistake, and the first whose mistake may be silent if that is a later
/// one. Valid manifests can have such lines in their strings.
pub(super) fn find(text: &str) -> Vec<Mistake> {
    let mut mistakes = text.lines().zip(1..).filter_map(|(line, number)| in_line(line, number));
    let Some(first) = mistakes.next() else { return Vec::new() };
    let silent = if first.may_be_silent { None } else { mistakes.find(|mistake| mistake.may_be_silent) };
    [first].into_iter().chain(silent).collect()
}

fn in_line(line: &str, number: usize) -> Option<Mistake> {
    let content = line.trim_start_matches([' ', '\t']);
    if content.starts_with('#') {
        return None;
    }
    let key = content.trim_start_matches(['-', ' ', '"', '\'']);
    let has_no_break_space = has_misplaced_space(content);
    let cause = if has_no_break_space {
        "has a no-break space, which YAML does not take for a blank: replace it with an ordinary space"
    } else if line.starts_with("```") || line.starts_with("~~~") {
        "is a Markdown fence: keep only the lines between the fences"
    } else if content.contains("{{") {
        "has `{{`, as a template of Helm does: check the output of `helm template` instead"
    } else if PATCH_DIRECTIVES.iter().any(|directive| key.starts_with(directive)) {
        "is a directive of a kustomize patch: check the output of `kubectl kustomize` instead"
    } else {
        return None;
    };
    // A no-break space can become a part of a key or value, and leave the YAML valid.
    Some(Mistake { message: format!("line {number} {cause}"), may_be_silent: has_no_break_space })
}

/// Returns whether a line has a no-break space where YAML expects a blank, and not between the words of a
/// text.
fn has_misplaced_space(line: &str) -> bool {
    line.match_indices(NO_BREAK_SPACES).any(|(at, space)| {
        let before = line[..at].trim_end();
        let after = line[at + space.len()..].trim_start();
        before.is_empty()
            || before.ends_with([':', '-', ',', '[', '{'])
            || after.is_empty()
            || after.starts_with(['#', ',', ']', '}'])
    })
}
