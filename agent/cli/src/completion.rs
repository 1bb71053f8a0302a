//! `weave completion`: prints a script for a shell, and the names that this script asks for.
//!
//! clap's script completes commands and options. For bash, zsh and fish, a second part first runs
//! `weave completion SHELL -- WORDS`, which prints the nodes, containers or settings that complete the last
//! word.

mod subject;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::Duration;

use clap::{Args, Command};
use clap_complete::Shell;
use weave_proto::local::status::Status;
use weave_settings::table::TABLE;
use weave_status::containers;
use weave_status::peers::{host_names, member_names};

use self::subject::{Subject, subject};
use crate::client::AgentClient;
use crate::error::CommandResult;
use crate::terminal::Terminal;

/// How long the operator waits for an agent that is stopped or restarting.
const AGENT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct CompletionArgs {
    /// The shell
    shell: Shell,

    /// Print the names that complete the last of these words, instead of the script
    #[arg(last = true, hide = true)]
    words: Vec<String>,
}

pub(super) const LONG_ABOUT: &str = "\
Print a completion script for a shell. In bash, zsh and fish, it also completes the keys of `weave set`, and for root the \
names of nodes and of this node's containers. For example:

  weave completion bash > /etc/bash_completion.d/weave";

pub(super) fn run(
    agent: &AgentClient,
    args: &CompletionArgs,
    mut parser: Command,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let Some((current, before)) = args.words.split_last() else {
        return Ok(terminal.out.write_all(script(args.shell, &mut parser).as_bytes())?);
    };

    // The values of settings are not completed.
    if current.contains('=') {
        return Ok(());
    }

    // Building passes the global options on to the commands.
    parser.build();
    let Some(subject) = subject(&parser, before) else { return Ok(()) };
    let names = if subject == Subject::Setting {
        setting_keys()
    } else {
        quick_status(agent).map(|status| names(&status, subject)).unwrap_or_default()
    };
    for name in names {
        if name.starts_with(current) && is_plain(&name) {
            writeln!(terminal.out, "{name}")?;
        }
    }
    Ok(())
}

fn script(shell: Shell, parser: &mut Command) -> String {
    let mut generated = Vec::new();
    clap_complete::generate(shell, parser, "weave", &mut generated);
    let generated = String::from_utf8_lossy(&generated).into_owned();

    if shell == Shell::Bash {
        generated + include_str!("completion/names.bash")
    } else if shell == Shell::Fish {
        generated + include_str!("completion/names.fish")
    } else if shell == Shell::Zsh {
        // zsh calls the function with the name of the file, so the addition goes into that function.
        const START: &str = "_weave() {\n";
        generated.replacen(START, &format!("{START}{}", include_str!("completion/names.zsh")), 1)
    } else {
        generated
    }
}

fn setting_keys() -> BTreeSet<String> {
    TABLE.iter().filter(|setting| setting.is_shared()).map(|setting| format!("{}=", setting.name)).collect()
}

/// Returns the agent's status. `None` if the request fails for any reason, or exceeds [`AGENT_TIMEOUT`]: a
/// message would garble the line that the operator is typing.
///
/// The client's own time limit is much longer, so the request runs in a thread that ends with the process.
fn quick_status(agent: &AgentClient) -> Option<Status> {
    let (sender, receiver) = mpsc::channel();
    let agent = agent.clone();
    let thread = std::thread::Builder::new().name("completion".to_owned());
    let request = move || {
        // After the timeout, the receiver is gone.
        let _ = sender.send(agent.status());
    };
    thread.spawn(request).ok()?;
    let answer = receiver.recv_timeout(AGENT_TIMEOUT).ok()?;
    answer.ok()
}

fn names(status: &Status, subject: Subject) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    if matches!(subject, Subject::Node | Subject::Endpoint) {
        names.extend(host_names(status).into_values());
        names.extend(member_names(status).into_values());
    }
    if matches!(subject, Subject::Container | Subject::Endpoint) {
        for allocation in containers::all(status) {
            let name = containers::qualified_name(allocation).or_else(|| allocation.names.first().cloned());
            names.insert(name.unwrap_or_else(|| containers::short_id(allocation)));
        }
    }
    names
}

/// Returns whether a shell takes the name as one word, without quotes. Names come from other nodes, which must
/// not be able to insert options or shell syntax.
pub(crate) fn is_plain(name: &str) -> bool {
    !name.starts_with(['-', '='])
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "._/-=".contains(letter))
}
