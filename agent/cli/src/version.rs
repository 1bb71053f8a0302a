//! `weave version`: prints the versions of this command and of the running agent.

use serde::Serialize;
use weave_os::VERSION;
use weave_status::render;

use crate::client::{AgentClient, ClientError};
use crate::error::CommandResult;
use crate::terminal::{JsonArgs, Terminal};

/// The output of `--json`.
#[derive(Serialize)]
struct Versions<'a> {
    /// `None` if the agent does not respond.
    agent: Option<&'a str>,
    weave: &'a str,
}

pub(super) fn run(agent: &AgentClient, output: JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let status = agent.status();
    if output.json {
        let agent = status.as_ref().ok().map(|status| status.version.as_str());
        let text = serde_json::to_string(&Versions { agent, weave: VERSION })?;
        return Ok(writeln!(terminal.out, "{text}")?);
    }

    let agent = match status {
        Ok(status) => render::clean_lines(&status.version),
        Err(ClientError::NotRunning { .. }) => "not running".to_owned(),
        Err(error) => format!("unknown: {error}"),
    };
    Ok(writeln!(terminal.out, "weave {VERSION}\nagent {agent}")?)
}
