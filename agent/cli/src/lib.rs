//! The command line `weave`: parses it, sends a request to the agent, and prints the answer.
//!
//! `args` lists the commands, and each has a module. [`Backend`] does what needs root.
//!
//! Results go to standard output, and errors to standard error. If the reader closes the pipe
//! (`weave status | head -1`), the command still finishes, and has its usual exit status.

mod address;
mod api_server_options;
mod args;
mod attach;
mod backend;
mod change_args;
mod change_secret;
mod check;
mod client;
mod closed_pipe;
mod cni_files;
mod completion;
mod configuration;
mod container;
mod data_dir;
mod destination;
mod dns;
mod docker;
mod doctor;
mod error;
mod expose;
mod family;
mod fleet;
mod flows;
mod health;
mod help;
mod last_failure;
mod launch;
mod local_backend;
mod members;
mod migrate;
mod netavark;
mod nodes;
mod other_tools;
mod overview;
mod peers;
mod policy;
mod policy_references;
mod prime;
mod ps;
mod report;
mod reset;
mod resolver;
mod rmpeer;
mod route;
mod route_lookup;
mod screen;
mod secret_args;
mod secret_change;
mod service_settings;
mod set;
mod settings;
mod status;
mod stop;
mod terminal;
#[cfg(test)]
mod tests;
mod trace;
mod ui;
mod values;
mod version;
mod watch;
mod weave_net;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;

use clap::error::ContextKind;
use clap::{ArgMatches, Command, FromArgMatches};
use weave_diagnose::weave_net::has_second_bridge;
use weave_proto::names;
use weave_settings::{Settings, second_names};
use weave_status::render;

pub use local_backend::{Check, Launch};

use args::{Action, CommandLine, command_with_defaults};
use backend::{Backend, ResetPaths};
use client::AgentClient;
use closed_pipe::DiscardIfClosed;
use error::{CommandError, CommandResult, Exit};
use local_backend::LocalBackend;
use members::lock::{lock, unlock};
use policy::PolicyAction;
use secret_args::Refusal;
use service_settings::ServiceSettings;
use terminal::Terminal;

/// Registers an agent in a run directory. Returns the function that reports the agent's end at the Kubernetes
/// Node, with its error if it has failed.
pub type BeginNodeReport = fn(&Path, Option<Settings>) -> Box<dyn FnOnce(Option<&str>)>;

/// Runs the command of this process. `weave launch` calls `launch` or `check`, and in Kubernetes first
/// `begin_node_report`.
pub fn run(launch: Launch, check: Check, begin_node_report: BeginNodeReport) -> ExitCode {
    secret_args::hide();
    let backend = LocalBackend { launch, check };
    let given = Vec::from_iter(std::env::args_os());
    let extra = std::env::var_os("EXTRA_ARGS").unwrap_or_default();

    let extended = args::with_extra(&given, &extra.to_string_lossy());
    let words = extended.as_ref().unwrap_or(&given);

    let mut terminal = Terminal {
        out: &mut io::stdout(),
        err: &mut io::stderr(),
        is_err_terminal: io::stderr().is_terminal(),
        is_interactive: io::stdout().is_terminal(),
    };
    let mut run_command = || match &extended {
        Ok(words) => execute(words.clone(), &backend, &mut terminal),
        Err(error) => Err(Failure::Refused(error.to_string())),
    };
    let exit = match last_failure::launch_dir(words) {
        Some(run_dir) => launch_with_reports(words, &run_dir, begin_node_report, run_command),
        None => finish(run_command(), &mut terminal),
    };
    exit.into()
}

/// Why the program has ended early.
enum Failure {
    /// The words cannot be given to the parser, or its message would reveal a token.
    Refused(String),
    /// The parser's whole message, with its own prefix and line ends.
    Usage(String),
    Launch(CommandError),
    Command(CommandError),
}

impl Failure {
    fn exit(&self) -> Exit {
        match self {
            Self::Refused(_) | Self::Usage(_) => Exit::Usage,
            Self::Launch(error) | Self::Command(error) => error.exit(),
        }
    }

    /// Returns the message. `None` if it is printed already, or the reader has only closed the pipe.
    fn message(&self) -> Option<String> {
        match self {
            Self::Refused(text) | Self::Usage(text) => Some(text.clone()),
            Self::Launch(error) | Self::Command(error) => {
                let is_silent = error.exit() == Exit::Done || matches!(error, CommandError::Printed(_));
                if is_silent { None } else { Some(render::clean_lines(&error.to_string())) }
            }
        }
    }

    fn print(&self, terminal: &mut Terminal<'_>) {
        let Some(message) = self.message() else { return };
        match self {
            Self::Usage(_) => terminal.write_err(&message),
            Self::Refused(_) | Self::Launch(_) => terminal.write_err(&format!("weave: {message}\n")),
            Self::Command(_) => terminal.print_message(&format!("weave: {message}")),
        }
    }
}

/// Prints the failure, if there is one, and returns the exit status.
fn finish(result: Result<(), Failure>, terminal: &mut Terminal<'_>) -> Exit {
    let Err(failure) = result else { return Exit::Done };
    failure.print(terminal);
    failure.exit()
}

/// Calls `launch`. Prints its error, saves it for other commands, and in Kubernetes reports the end at the Node.
fn launch_with_reports(
    words: &[OsString],
    run_dir: &Path,
    begin_node_report: BeginNodeReport,
    launch: impl FnOnce() -> Result<(), Failure>,
) -> Exit {
    // Search the words themselves, because a command line that the parser refuses must be reported, too.
    let report_end = if words.iter().any(|word| word == "--kubernetes") {
        Some(begin_node_report(run_dir, api_server_options::needed_settings(words)))
    } else {
        None
    };
    let mut terminal = Terminal {
        out: &mut io::sink(),
        err: &mut terminal::WrappedStderr,
        is_err_terminal: false,
        is_interactive: false,
    };

    last_failure::clear(run_dir, terminal.err);
    let result = launch();
    let message = result.as_ref().err().and_then(Failure::message);
    let exit = finish(result, &mut terminal);
    let saved = last_failure::record(run_dir, message.as_deref(), terminal.err);

    if let Some(report_end) = report_end {
        let reason = saved.as_deref().unwrap_or("the agent has failed: see its log");
        report_end(if exit == Exit::Done { None } else { Some(reason) });
    }
    exit
}

/// Runs the command in `words`, which begin with the program's name.
fn execute(
    words: impl IntoIterator<Item = OsString>,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> Result<(), Failure> {
    let words: Vec<_> = words.into_iter().collect();
    if let Some(refusal) = secret_args::refusal(&words) {
        return Err(Failure::Refused(refusal.to_string()));
    }

    let file = backend.service_settings();
    let mut parser = command_with_defaults(&file);
    let parsed = parser
        .try_get_matches_from_mut(words)
        .and_then(|matches| Ok((CommandLine::from_arg_matches(&matches)?, matches)));
    let (line, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) if error.use_stderr() => return Err(usage_failure(error, &file)),
        Err(help) => return show_help(&help, terminal).map_err(Failure::Command),
    };

    // The file can contain secrets, and `weave launch` does not return from `perform` until the agent stops.
    drop(file);

    // An endless command must see the error of a closed pipe, or it would outlive its reader.
    let out: &mut dyn Write =
        if is_endless(&line.command) { terminal.out } else { &mut DiscardIfClosed(terminal.out) };
    let terminal = &mut Terminal {
        out,
        err: &mut DiscardIfClosed(terminal.err),
        is_err_terminal: terminal.is_err_terminal,
        is_interactive: terminal.is_interactive,
    };

    let failure = if matches!(line.command, Action::Launch(_)) { Failure::Launch } else { Failure::Command };
    perform(line, parser, &matches, backend, terminal).map_err(failure)?;
    terminal.out.flush().map_err(|error| failure(CommandError::Output(error)))
}

/// Returns whether a command prints results until it is interrupted.
const fn is_endless(action: &Action) -> bool {
    matches!(action, Action::Status(args) if args.watch.is_some())
        || matches!(action, Action::Flows(args) if args.follow)
}

/// Prints the help or the version, which clap returns as an error.
fn show_help(help: &clap::Error, terminal: &mut Terminal<'_>) -> CommandResult {
    write!(terminal.out, "{}", help.render())?;
    Ok(terminal.out.flush()?)
}

/// Explains why clap refuses the command line.
fn usage_failure(mut error: clap::Error, file: &ServiceSettings) -> Failure {
    let note = weave_net::advice_for_unknown_word(&error).or_else(|| other_tools::counterpart(&error));
    if note.is_some() {
        // The note says what to use instead. clap's suggestion of a similar word would mislead.
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
    }

    let text = error.render();
    // The parser repeats a word that it refuses. That may be a part of a token, too short for `secret_args`
    // to recognise.
    if secret_args::has_token_prefix(&text.to_string().to_ascii_lowercase()) {
        return Failure::Refused(Refusal::MisplacedToken.to_string());
    }
    match note.map(str::to_owned).or_else(|| args::variable_note(&error, file)) {
        Some(note) => Failure::Usage(format!("{text}\n  note: {note}\n")),
        None => Failure::Usage(text.to_string()),
    }
}

/// Runs a parsed command.
fn perform(
    line: CommandLine,
    parser: Command,
    matches: &ArgMatches,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let CommandLine { run_dir, command, second_names, .. } = line;
    let names = if has_second_names(second_names, &command) { &names::SECOND } else { &names::USUAL };
    let agent = AgentClient::at(&run_dir);
    match command {
        Action::Launch(mut args) => {
            args.settings.paths.run_dir = run_dir;
            args.settings.use_names(names);
            launch::run(*args, parser, matches, backend, terminal)
        }
        Action::Settings(args) => settings::run(&agent, &args, terminal),
        Action::Status(args) => status::run(&agent, &args, terminal),
        Action::Nodes(args) => nodes::run(&agent, args, terminal),
        Action::Report(args) => report::run(&agent, &args, terminal),
        Action::Check(args) => check::check(&agent, &args, names, terminal),
        Action::Trace(args) => trace::run(&agent, &args, terminal),
        Action::Flows(args) => flows::run(&agent, &args, terminal),
        Action::Ps(args) => ps::run(&agent, &args, terminal),
        Action::Attach(args) => attach::attach(&agent, &args, &run_dir, terminal),
        Action::Detach(args) => attach::detach(&agent, &args, &run_dir, terminal),
        Action::Expose(args) => expose::expose(&agent, &args, terminal),
        Action::Hide(args) => expose::hide(&agent, &args, terminal),
        Action::DnsAdd(args) => dns::add(&agent, &args, &run_dir),
        Action::DnsRemove(args) => dns::remove(&agent, &args, &run_dir, terminal),
        Action::DnsLookup { name, from } => dns::lookup(&agent, &name, from.as_deref(), terminal),
        Action::DnsArgs => dns::print_args(&agent, terminal),
        Action::ResolvConf { change } => dns::change_resolv_conf(change),
        Action::ChangeSecret(args) => change_secret::run(&agent, &args, terminal),
        Action::Migrate(args) => migrate::run(&agent, &args, terminal),
        Action::Connect(args) => peers::connect(&agent, &args, terminal),
        Action::Forget(args) => peers::forget(&agent, &args, terminal),
        Action::Invite(args) => members::invite::run(&agent, &args, terminal),
        Action::Revoke(args) => members::revoke::run(&agent, &args, terminal),
        Action::Lock(args) => members::report(args.output, terminal, |to| lock(&agent, &args, to)),
        Action::Unlock(args) => members::report(args.output, terminal, |to| unlock(&agent, &args, to)),
        Action::Admin(args) => members::admin::run(&agent, &args, terminal),
        Action::Token(args) => peers::token(&agent, &args, terminal),
        Action::Rmpeer(args) => rmpeer::run(&agent, &args, terminal),
        Action::Policy(PolicyAction::Check(args)) => policy::check(&agent, &args, terminal),
        Action::Policy(PolicyAction::Suggest(args)) => policy::suggest(&agent, &args, terminal),
        Action::Policy(PolicyAction::Why(args)) => policy::why(&agent, &args, terminal),
        Action::Policy(PolicyAction::Apply(args)) => configuration::replace_policies(&agent, &args, terminal),
        Action::Policy(PolicyAction::Show) => policy::show(&agent, terminal),
        Action::Route(action) => route::run(&agent, &action, terminal),
        Action::Set(args) => set::run(&agent, &args, terminal),
        Action::Export(args) => configuration::export::run(&agent, &args, terminal),
        Action::Apply(args) => configuration::apply::run(&agent, &args, terminal),
        Action::Prime(args) => prime::run(&agent, args),
        Action::Doctor(args) => doctor::run(&agent, args, names, backend, terminal),
        Action::Ui(args) => ui::run(&args, names, &run_dir, terminal),
        Action::Stop => stop::run(&agent, terminal),
        Action::Reset(args) => {
            let paths = ResetPaths { data_dir: args.data_dir.clone(), run_dir, names };
            reset::reset(&agent, &args, &paths, backend, terminal)
        }
        Action::SetupCni(args) => cni_files::install(&args, names, &run_dir, backend, terminal),
        Action::Version(args) => version::run(&agent, args, terminal),
        Action::Completion(args) => {
            completion::run(&agent, &args, command_with_defaults(&backend.service_settings()), terminal)
        }
        Action::ManPages { dir } => help::write_man_pages(args::built_in_command(), &dir),
    }
}

/// Returns whether a command uses the device names and ports with which weave runs next to Weave Net.
///
/// `option` is `--second-names`. It is missing outside the agent's pod, and on a node that has it from its
/// join token. So commands also look on the node for signs of these names.
fn has_second_names(option: Option<bool>, command: &Action) -> bool {
    if option == Some(true) {
        true
    } else if let Action::Reset(args) = command {
        args.cni.bin_dir.join(names::SECOND.plugin).exists() || has_second_bridge()
    } else if let Action::SetupCni(args) = command {
        // This command creates names, so `--second-names=false` wins. The others act on what the node has.
        option.is_none() && second_names::are_inherited(&args.data_dir)
    } else {
        matches!(command, Action::Doctor(_) | Action::Check(_) | Action::Ui(_)) && has_second_bridge()
    }
}
