//! `weave launch`: checks the options in ways that the parser cannot, and runs the agent.

use clap::{ArgMatches, Command};
use weave_os::VERSION;
use weave_settings::sources::{Invocation, RESTART_VARIABLE};
use weave_settings::{Settings, logging};

use crate::args::{self, LaunchArgs};
use crate::backend::Backend;
use crate::error::{CommandError, CommandResult, Exit};
use crate::service_settings::{Platform, ServiceSettings};
use crate::terminal::Terminal;
use crate::{values, weave_net};

pub(super) fn run(
    args: LaunchArgs,
    parser: Command,
    matches: &ArgMatches,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let file = backend.service_settings();
    let mut invocation = build_invocation(args.settings, &parser, matches, &file)?;
    // The help texts would otherwise stay in memory for as long as the agent runs.
    drop(parser);

    if let Err(conflict) = invocation.settings.check() {
        return Err(CommandError::usage(conflict.to_string()));
    }
    // The agent restarts by executing itself again, with this variable. The settings file may have changed
    // since the first start, and must not fail the restart.
    let is_restart = std::env::var_os(RESTART_VARIABLE).is_some();
    if !is_restart && let Some(refusal) = file.refusal(unset_variables()) {
        return Err(CommandError::usage(refusal));
    }
    if !backend.is_privileged() {
        return Err(CommandError::needs_root("run the agent, which needs the capability NET_ADMIN"));
    }

    if is_restart {
        // The token cannot be read again: its file may be gone, and standard input is used up.
        invocation.settings.mesh.resume = true;
    } else {
        invocation.settings.read_token().map_err(|error| CommandError::usage(error.to_string()))?;
    }
    if args.check {
        invocation.settings.notes.extend(file.incomplete_check_note(&unset_variables()));
        return report_check(&backend.check(invocation).map_err(CommandError::Agent)?, terminal);
    }

    start_logging(&invocation);
    backend.launch(invocation).map_err(CommandError::Agent)
}

/// Installs the logger, and logs the version, the options and the warnings about them.
fn start_logging(invocation: &Invocation) {
    logging::install(invocation.settings.log);
    tracing::info!("weave {VERSION}");
    tracing::info!("Command line options: {}", invocation.summary());
    for note in &invocation.settings.notes {
        tracing::warn!("{note}");
    }
}

/// Returns the variables of the options that the environment lacks.
fn unset_variables() -> Vec<String> {
    args::variables().into_iter().filter(|name| std::env::var_os(name).is_none()).collect()
}

/// Returns the settings with their sources and warnings. Refuses empty options, and those of Weave Net that
/// must not be ignored.
fn build_invocation(
    settings: Settings,
    parser: &Command,
    matches: &ArgMatches,
    file: &ServiceSettings,
) -> CommandResult<Invocation> {
    let found = parser.find_subcommand("launch").zip(matches.subcommand_matches("launch"));
    let (launch, options) = found.ok_or_else(|| CommandError::usage("the command is not `weave launch`"))?;
    values::refuse_empty(launch, options)?;

    let mut invocation = Invocation::new(settings, launch, options);
    let variables = args::variables();
    let platform =
        if invocation.settings.kubernetes.kubernetes { Platform::Kubernetes } else { Platform::Standalone };
    let mut notes = values::unclear_switches(launch, options);
    notes.extend(weave_net::check_options(options, &invocation.settings)?);
    notes.extend(file.notes(launch, &variables, platform));
    notes.extend(file.unapplied_protections(|name| invocation.is_explicit(name)));
    invocation.settings.notes = notes;
    invocation.settings.note_variables(&variables);
    Ok(invocation)
}

fn report_check(warnings: &[String], terminal: &mut Terminal<'_>) -> CommandResult {
    terminal.print_line("The agent can start with these settings. Nothing was changed.")?;
    for warning in warnings {
        terminal.print_line(&format!("Warning: {warning}"))?;
    }
    if warnings.is_empty() { Ok(()) } else { Err(CommandError::Printed(Exit::Problems)) }
}
