//! Reads the steps of docs/start/tutorial.md and kubernetes-tutorial.md, for the tests that follow them.
//!
//! Each block `bash` of the page is a step. A block `text` after it is the step's output, in which `…` stands for a part of a
//! word that differs from run to run. A block `yaml` is a part of a file that the step writes.

use anyhow::{Result, bail, ensure};

const PAGE: &str = include_str!("../../../docs/start/tutorial.md");
const KUBERNETES_PAGE: &str = include_str!("../../../docs/start/kubernetes-tutorial.md");

/// A block of commands, and the blocks that follow it.
#[derive(Debug, Default)]
pub struct Step {
    /// The block `bash`.
    pub commands: &'static str,
    /// The block `text`. Empty if there is none.
    pub output: &'static str,
    /// The block `yaml`. Empty if there is none.
    pub excerpt: &'static str,
}

impl Step {
    /// Returns an error unless the commands have printed what the page shows.
    pub fn check(&self, printed: &str) -> Result<()> {
        let Self { commands, output, .. } = self;
        ensure!(is_same_output(output, printed), "{commands}prints:\n{printed}but the page shows:\n{output}");
        Ok(())
    }
}

/// Returns the steps of the tutorial for hosts, in the shell of docs/tutorial.sh.
pub fn steps_on_one_machine() -> Result<Vec<Step>> {
    steps(PAGE)
}

/// Returns the steps of the tutorial for Kubernetes.
pub fn steps_on_kubernetes() -> Result<Vec<Step>> {
    steps(KUBERNETES_PAGE)
}

fn steps(text: &'static str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    for block in text.split("```").skip(1).step_by(2) {
        match (block.split_once('\n'), steps.last_mut()) {
            (Some(("bash", commands)), _) => steps.push(Step { commands, ..Step::default() }),
            (Some(("text", output)), Some(step)) if step.output.is_empty() => step.output = output,
            (Some(("yaml", excerpt)), Some(step)) if step.excerpt.is_empty() => step.excerpt = excerpt,
            _ => bail!("this block is neither a step nor its output: {block}"),
        }
    }
    Ok(steps)
}

/// Returns whether a program has printed what the page shows. The widths of columns may differ.
pub fn is_same_output(shown: &str, printed: &str) -> bool {
    let shown: Vec<_> = shown.split_whitespace().collect();
    let printed: Vec<_> = printed.split_whitespace().collect();
    let is_same_word = |(shown, printed): (&&str, &&str)| match shown.split_once('…') {
        Some((start, end)) => printed.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => shown == printed,
    };
    shown.len() == printed.len() && shown.iter().zip(&printed).all(is_same_word)
}
