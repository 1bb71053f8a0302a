//! `weave launch`: checks the options in ways that the parser cannot, and runs the agent.

use clap::{ArgMatches, Command};
use weave_os::VERSION;
use weave_settings::sources::{Invocation, RESTART_VARIABLE};
use weave_settings::{Settings, logging};

use crate::args::{self, LaunchArgs};
use crate::backend::Backend;
use crate::error::{CommandError, CommandResult, Exit};
use crate::service_settings::ServiceSettings;
use crate::terminal::Terminal;
use crate::{values, weave_net};

pub(super) fn run(
    args: LaunchArgs,
    parser: Command,
    matches: &ArgMatches,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let file = ServiceSettings::read();
    let mut own = review(args.settings, &parser, matches, &file)?;
    // The help texts would otherwise stay in memory for as long as the agent runs.
    drop(parser);

    // A restart in place must not fail on files that have changed since the first start, or on a used
    // standard input.
    let is_restart = std::env::var_os(RESTART_VARIABLE).is_some();
    let missing = if is_restart { Vec::new() } else { unset_variables() };
    if let Some(refusal) = own.settings.refusal().or_else(|| file.refusal(missing.clone())) {
        return Err(CommandError::usage(refusal));
    }
    if !backend.is_privileged() {
        return Err(CommandError::needs_root("run the agent, which needs the capability NET_ADMIN"));
    }

    if is_restart {
        own.settings.mesh.resume = true;
    } else {
        own.settings.read_token().map_err(|error| CommandError::usage(error.to_string()))?;
    }
    if args.check {
        own.settings.notes.extend(file.unchecked(&missing));
        return report_check(&backend.check(own).map_err(CommandError::Agent)?, terminal);
    }

    logging::install(own.settings.log);
    tracing::info!("weave {VERSION}");
    tracing::info!("Command line options: {}", own.summary());
    for note in &own.settings.notes {
        tracing::warn!("{note}");
    }
    backend.launch(own).map_err(CommandError::Agent)
}

/// Returns the variables of the options that the environment lacks.
fn unset_variables() -> Vec<String> {
    args::variables().into_iter().filter(|name| std::env::var_os(name).is_none()).collect()
}

/// Refuses empty options and those of Weave Net that must not be ignored. Adds the warnings to the settings.
fn review(
    settings: Settings,
    parser: &Command,
    matches: &ArgMatches,
    file: &ServiceSettings,
) -> CommandResult<Invocation> {
    let found = parser.find_subcommand("launch").zip(matches.subcommand_matches("launch"));
    let (launch, options) = found.ok_or_else(|| CommandError::usage("the command is not `weave launch`"))?;
    values::refuse_empty(launch, options)?;

    let mut own = Invocation::new(settings, launch, options);
    let variables = args::variables();
    let mut notes = values::unclear_switches(launch, options);
    notes.extend(weave_net::review(options, &own.settings)?);
    notes.extend(file.notes(launch, &variables, own.settings.kubernetes.kubernetes));
    notes.extend(file.unapplied_protections(|name| own.is_explicit(name)));
    own.settings.notes = notes;
    own.settings.note_variables(&variables);
    Ok(own)
}

fn report_check(warnings: &[String], terminal: &mut Terminal<'_>) -> CommandResult {
    terminal.print_line("The agent can start with these settings. Nothing was changed.")?;
    for warning in warnings {
        terminal.print_line(&format!("Warning: {warning}"))?;
    }
    if warnings.is_empty() { Ok(()) } else { Err(CommandError::Printed(Exit::Problems)) }
}
