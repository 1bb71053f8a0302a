//! The options of the commands that change the configuration of a locked mesh.

use clap::Args;
use weave_settings::values::Since;

use crate::flows::parse_since;
use crate::terminal::JsonArgs;

/// The longest `--message` in bytes. The log repeats it for each changed value.
const MAX_MESSAGE_BYTES: usize = 1000;

/// The options of all these commands.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ChangeArgs {
    /// Only show what would change, break and open
    #[arg(long)]
    pub dry_run: bool,

    /// A text for the admin node's log of the change, such as a commit
    #[arg(long, value_name = "TEXT", value_parser = parse_message)]
    pub message: Option<String>,

    #[command(flatten)]
    pub output: JsonArgs,
}

/// The options of the commands that show a preview, and ask.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ReviewArgs {
    /// Do not ask, even if observed flows would be denied
    #[arg(long)]
    pub yes: bool,

    /// Fail, and change nothing, if the change would open something
    #[arg(long)]
    pub fail_on_opening: bool,

    /// Ignore gaps of the flow log before this period, such as 2d
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<Since>,

    /// Accept a folder without policies, which removes all
    #[arg(long)]
    pub allow_empty: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("a message can have at most {MAX_MESSAGE_BYTES} bytes")]
struct MessageTooLong;

/// Returns the message as one line.
fn parse_message(text: &str) -> Result<String, MessageTooLong> {
    let line = Vec::from_iter(text.split_whitespace()).join(" ");
    if line.len() <= MAX_MESSAGE_BYTES { Ok(line) } else { Err(MessageTooLong) }
}
