//! Shows what an edit would change, open and break.

use weave_manifests::Manifests;
use weave_proto::local::configuration::Transition;
use weave_proto::local::members::MembersRequest;
use weave_proto::local::status::Status;
use weave_proto::peer::flows::FlowFilter;
use weave_proto::peer::members::PolicyBundle;
use weave_proto::text::abridged;
use weave_settings::sources::Source;
use weave_settings::values::Since;
use weave_status::render::clean;

use super::{difference, openings, rerouting};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::flows::gather;
use crate::members::{Findings, consequences};
use crate::policy::{Comparison, Effects};
use crate::screen::lay_out;
use crate::terminal::Terminal;

/// The most nodes that a line names.
const MAX_NAMED: usize = 50;

/// Whether the removal of a policy is an opening, and with it a rule for containers that do not run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Removals {
    /// It always is, because the policy may protect containers that do not run now.
    Open,
    /// Only if a running container gains a connection, or if the policy selects none.
    ByEffect,
}

/// Collects what is known about an edit.
pub(super) struct Preview<'a> {
    agent: &'a AgentClient,
    status: &'a Status,
    transition: &'a Transition,
    pub(super) findings: Findings,
    /// `None` unless new policies were tried.
    effects: Option<Effects>,
}

impl<'a> Preview<'a> {
    /// Prints the notes on new settings, which even a command that does not ask must show.
    pub(super) fn new(
        agent: &'a AgentClient,
        status: &'a Status,
        transition: &'a Transition,
        terminal: &mut Terminal<'_>,
    ) -> CommandResult<Self> {
        let mut findings = Findings { changes: difference::changes(transition), ..Findings::default() };
        if transition.before.settings != transition.after.settings {
            let on_nodes = consequences(agent, status, &transition.after.settings, Source::Mesh)?;
            terminal.print_notes(on_nodes.notes);
            terminal.print_notes(difference::notes(status, transition));
            findings.restarts = on_nodes.restarts;
        }
        findings.openings = openings::of_settings_and_routes(status, transition);
        Ok(Self { agent, status, transition, findings, effects: None })
    }

    /// Prints the difference and its effects. `bundle` has the policies after the edit, if that names any.
    pub(super) fn show(
        &mut self,
        bundle: Option<&PolicyBundle>,
        removals: Removals,
        since: Option<Since>,
        terminal: &mut Terminal<'_>,
    ) -> CommandResult {
        let Transition { before, after } = self.transition;
        let comparison = match bundle.filter(|_| before.policies != after.policies) {
            Some(bundle) => Some(self.compare_policies(bundle)?),
            None => None,
        };

        let mut lines = difference::lines(self.status, self.transition);
        if let Some(comparison) = &comparison {
            lines.extend(comparison.changes());
            terminal.print_notes(comparison.notes());
            self.findings.openings.extend(comparison.openings());
            if removals == Removals::Open {
                self.findings.openings.extend(comparison.future_openings());
            }
        }
        lines.extend(self.findings.openings.iter().map(|opening| format!("open   {opening}")));
        for line in lines {
            terminal.print_interim(&clean(&line));
        }

        if before.routes != after.routes {
            self.show_rerouted_flows(terminal)?;
        }
        if let Some(comparison) = &comparison {
            let effects = comparison.try_out(self.agent, self.status, since, terminal)?;
            self.findings.denied = effects.denied_flows();
            self.findings.unanswered.clone_from(&effects.unanswered);
            self.effects = Some(effects);
        }
        terminal.print_interim(&match self.findings.restarts.as_slice() {
            [] => "No agent would restart.".to_owned(),
            nodes => clean(&format!("These agents would restart: {}.", abridged(nodes, MAX_NAMED))),
        });
        if let Some(comparison) = &comparison {
            self.findings.selects_nothing = comparison.warn_of_empty_selectors(terminal);
        }
        Ok(())
    }

    fn compare_policies(&self, bundle: &PolicyBundle) -> CommandResult<Comparison> {
        let applied = self.agent.policy_bundle(MembersRequest::ShowPolicies {})?;
        let parse = |bundle: &PolicyBundle| Manifests::parse_all(&bundle.files).cluster;
        Comparison::request(self.agent, applied.as_ref().map(parse), parse(bundle))
    }

    fn show_rerouted_flows(&mut self, terminal: &mut Terminal<'_>) -> CommandResult {
        let report = gather(self.agent, &FlowFilter::default(), None, terminal)?.by_workload();
        terminal.print_notes(report.warnings());
        self.findings.unanswered = report.unanswered();
        let rerouted = rerouting::flows(&report.flows, self.transition);
        if !rerouted.is_empty() {
            terminal.print_interim(&lay_out(&rerouting::table(&rerouted), terminal.screen()));
        }
        let count = if rerouted.is_empty() { "none".to_owned() } else { rerouted.len().to_string() };
        let all = report.flows.len();
        if all == 0 {
            terminal.print_interim("No flows have been observed, so these routes could not be tried on any.");
        } else {
            terminal.print_interim(&format!(
                "These routes would send {count} of {all} observed flows another way."
            ));
        }
        self.findings.rerouted = rerouted;
        Ok(())
    }

    /// Enforces `--fail-on-opening`.
    pub(super) fn refuse_openings(&self) -> CommandResult {
        if self.findings.openings.is_empty() && !self.effects.as_ref().is_some_and(Effects::opens_flows) {
            return Ok(());
        }
        Err(CommandError::failed(
            "the change would open what is named above, and --fail-on-opening forbids that",
        ))
    }

    /// Returns whether new policies could not be tried on the flows of some nodes, or on any flow log.
    pub(super) fn lacks_flows(&self) -> bool {
        self.effects.as_ref().is_some_and(Effects::lacks_flows)
    }

    /// Returns an error if new policies would break something, or if that is uncertain.
    pub(super) fn judge_policies(&self) -> CommandResult {
        self.effects.as_ref().map_or(Ok(()), Effects::judge)
    }
}
