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
mod change_secret;
mod check;
mod client;
mod closed_pipe;
mod cni_files;
mod completion;
mod container;
mod data_dir;
mod destination;
mod dns;
mod docker;
mod doctor;
mod error;
mod expose;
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
mod portmap;
mod prime;
mod ps;
mod report;
mod reset;
mod resolver;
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
use weave_proto::local::control::SOCKET;
use weave_proto::names;
use weave_settings::{Settings, second_names};
use weave_status::render;

pub use local_backend::{Check, Launch};

use args::{Action, CommandLine, command};
use backend::{Backend, ResetPaths};
use client::AgentClient;
use closed_pipe::DiscardIfClosed;
use error::{CommandError, CommandResult, Exit};
use local_backend::LocalBackend;
use members::lock::{lock, unlock};
use policy::PolicyAction;
use secret_args::Refusal;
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

    let exit = match args::with_extra(&given, &extra.to_string_lossy()) {
        Ok(words) => with_failure_reports(&words, begin_node_report, |err| {
            let mut out = io::stdout();
            let is_interactive = out.is_terminal();
            let shows_progress = io::stderr().is_terminal();
            let mut terminal = Terminal { out: &mut out, err, shows_progress, is_interactive };
            run_on(words.clone(), &backend, &mut terminal)
        }),
        Err(error) => with_failure_reports(&given, begin_node_report, |err| {
            print_unwrapped(&format!("weave: {error}"), err);
            Exit::Usage
        }),
    };
    exit.into()
}

/// Calls `command` with the stream for its errors. If `words` launch an agent, also saves its error for other
/// commands, and in Kubernetes reports its end at the Node.
fn with_failure_reports(
    words: &[OsString],
    begin_node_report: BeginNodeReport,
    command: impl FnOnce(&mut dyn Write) -> Exit,
) -> Exit {
    let Some(run_dir) = last_failure::launch_dir(words) else { return command(&mut io::stderr()) };
    // Search the words themselves, because a command line that the parser refuses must be reported, too.
    if !words.iter().any(|word| word == "--kubernetes") {
        return last_failure::record(&run_dir, &mut terminal::WrappedStderr, command);
    }

    let report_end = begin_node_report(&run_dir, api_server_options::needed_settings(words));
    let exit = last_failure::record(&run_dir, &mut terminal::WrappedStderr, command);
    if exit == Exit::Done {
        report_end(None);
    } else {
        let saved = last_failure::read(&run_dir.join(SOCKET));
        report_end(Some(saved.as_deref().unwrap_or("the agent has failed: see its log")));
    }
    exit
}

/// Prints a message without fitting it to the terminal's width.
fn print_unwrapped(message: &str, err: &mut dyn Write) {
    // A failure of standard error cannot be reported anywhere, and must not change the exit status.
    let _ = writeln!(err, "{message}");
}

/// Runs the command in `words`, which begin with the program's name.
fn run_on(
    words: impl IntoIterator<Item = OsString>,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> Exit {
    let words: Vec<_> = words.into_iter().collect();
    if let Some(refusal) = secret_args::refusal(&words) {
        print_unwrapped(&format!("weave: {refusal}"), terminal.err);
        return Exit::Usage;
    }

    let mut command = command();
    let parsed = command
        .try_get_matches_from_mut(words)
        .and_then(|matches| Ok((CommandLine::from_arg_matches(&matches)?, matches)));
    let (line, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) if error.use_stderr() => {
            // A closed standard error must not change the exit status.
            let _ = print_usage_error(error, terminal);
            return Exit::Usage;
        }
        Err(help) => return show_help(&help, terminal),
    };

    // An endless command must see the error of a closed pipe, or it would outlive its reader.
    let out: &mut dyn Write =
        if is_endless(&line.command) { terminal.out } else { &mut DiscardIfClosed(terminal.out) };
    let terminal = &mut Terminal {
        out,
        err: &mut DiscardIfClosed(terminal.err),
        shows_progress: terminal.shows_progress,
        is_interactive: terminal.is_interactive,
    };

    let is_launch = matches!(line.command, Action::Launch(_));
    let result =
        perform(line, command, &matches, backend, terminal).and_then(|()| Ok(terminal.out.flush()?));
    let Err(error) = result else { return Exit::Done };
    print_error(&error, is_launch, terminal);
    error.exit()
}

/// Returns whether a command prints results until it is interrupted.
const fn is_endless(action: &Action) -> bool {
    matches!(action, Action::Status(args) if args.watch.is_some())
        || matches!(action, Action::Flows(args) if args.follow)
}

/// Prints the error of a command, unless that is done already, or the reader has only closed the pipe.
fn print_error(error: &CommandError, is_launch: bool, terminal: &mut Terminal<'_>) {
    if error.exit() == Exit::Done || matches!(error, CommandError::Printed(_)) {
        return;
    }
    let message = format!("weave: {error}");
    if is_launch {
        // `last_failure` saves this text for other commands, so only `WrappedStderr` may wrap it.
        print_unwrapped(&render::clean_lines(&message), terminal.err);
    } else {
        terminal.print_message(&message);
    }
}

/// Prints the help or the version, which clap returns as an error.
fn show_help(help: &clap::Error, terminal: &mut Terminal<'_>) -> Exit {
    match write!(terminal.out, "{}", help.render()).and_then(|()| terminal.out.flush()) {
        Ok(()) => Exit::Done,
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Exit::Done,
        Err(error) => {
            terminal.print_message(&format!("weave: {}", CommandError::Output(error)));
            Exit::Failed
        }
    }
}

/// Prints why clap refuses the command line. Returns an error if standard error is closed.
fn print_usage_error(mut error: clap::Error, terminal: &mut Terminal<'_>) -> io::Result<()> {
    let note = weave_net::note(&error).or_else(|| other_tools::counterpart(&error));
    if note.is_some() {
        // The note says what to use instead. clap's suggestion of a similar word would mislead.
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
    }

    let text = error.render();
    // The parser repeats a word that it refuses. That may be a part of a token, too short for `secret_args`
    // to recognise.
    if secret_args::has_token_prefix(&text.to_string().to_ascii_lowercase()) {
        return writeln!(terminal.err, "weave: {}", Refusal::MisplacedToken);
    }
    write!(terminal.err, "{text}")?;
    match note.map(str::to_owned).or_else(|| args::variable_note(&error)) {
        Some(note) => writeln!(terminal.err, "\n  note: {note}"),
        None => Ok(()),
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
        Action::DnsLookup { name } => dns::lookup(&agent, &name, terminal),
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
        Action::Rmpeer(args) => peers::rmpeer(&agent, &args, terminal),
        Action::Policy(PolicyAction::Check(args)) => policy::check(&agent, &args, terminal),
        Action::Policy(PolicyAction::Suggest(args)) => policy::suggest(&agent, &args, terminal),
        Action::Policy(PolicyAction::Why(args)) => policy::why(&agent, &args, terminal),
        Action::Policy(PolicyAction::Apply(args)) => policy::apply(&agent, &args, terminal),
        Action::Policy(PolicyAction::Show) => policy::show(&agent, terminal),
        Action::Set(args) => set::run(&agent, &args, terminal),
        Action::Prime(args) => prime::run(&agent, args),
        Action::Doctor(args) => doctor::run(&agent, args, names, backend, terminal),
        Action::Ui(args) => ui::run(&args, names, &run_dir, terminal),
        Action::Stop => stop::run(&agent, terminal),
        Action::Reset(args) => {
            let paths = ResetPaths { data_dir: args.data_dir.clone(), run_dir, names };
            reset::reset(&agent, &args, &paths, backend, terminal)
        }
        Action::SetupCni(args) => cni_files::install(&args, names, &run_dir, terminal),
        Action::Version(args) => version::run(&agent, args, terminal),
        Action::Completion(args) => completion::run(&agent, &args, args::command(), terminal),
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
