//! Parses the `KEY=VALUE` arguments of `weave set`, and converts them to the values that the member list stores.

use weave_os::text::trim;
use weave_proto::local::status::Status;
use weave_settings::table::{DefaultRule, Setting, Sharing, Values};
use weave_settings::values::{ValueError, did_you_mean, list_items};
use weave_status::peers::{member_names, resolve_member};

use crate::configuration::shared_settings;
use crate::error::{CommandError, CommandResult};
use crate::members::invite::require_known;

/// One argument, with its value in the usual spelling.
#[derive(Debug, Clone)]
pub(super) struct Assignment {
    setting: &'static Setting,
    /// `None` removes the key.
    value: Option<String>,
}

// A setting has pointers to functions, which cannot be compared. Its name identifies it.
impl PartialEq for Assignment {
    fn eq(&self, other: &Self) -> bool {
        self.setting.name == other.setting.name && self.value == other.value
    }
}

impl Eq for Assignment {}

/// Why a word is no [`Assignment`].
#[derive(Debug, thiserror::Error)]
pub(super) enum AssignmentError {
    #[error("write KEY=VALUE without blanks, such as multicast=true")]
    Form,
    #[error("the settings of a mesh are {}, and `weave settings` shows those of a node{suggestion}", keys.join(", "))]
    UnknownKey { keys: Vec<&'static str>, suggestion: String },
    #[error("{0}")]
    Value(#[from] ValueError),
}

pub(super) fn parse_assignment(text: &str) -> Result<Assignment, AssignmentError> {
    let (key, value) = text.split_once('=').ok_or(AssignmentError::Form)?;
    let key = trim(key).to_ascii_lowercase();
    let Some(setting) = shared_settings().find(|setting| setting.name == key) else {
        let keys = Vec::from_iter(shared_settings().map(|setting| setting.name));
        return Err(AssignmentError::UnknownKey { suggestion: did_you_mean(&key, &keys), keys });
    };

    let value = match trim(value) {
        "" => None,
        text => Some((setting.normalise)(text)?),
    };
    Ok(Assignment { setting, value })
}

/// Returns the changes as the member list stores them. An empty value removes its key.
pub(super) fn resolve_assignments(status: &Status, assignments: &[Assignment]) -> CommandResult<Values> {
    let mut changes = Values::new();
    for assignment in assignments {
        let key = assignment.setting.name;
        let earlier = changes.insert(key.to_owned(), stored_value(status, assignment)?.unwrap_or_default());
        if earlier.is_some() {
            return Err(CommandError::usage(format!("give {key} only once")));
        }
    }
    Ok(changes)
}

/// Returns the value for the member list. `None` removes the key.
fn stored_value(status: &Status, assignment: &Assignment) -> CommandResult<Option<String>> {
    let Some(text) = &assignment.value else { return Ok(None) };
    let setting = assignment.setting;
    // Such a setting takes a list of members, or a keyword such as `all`.
    if let Sharing::Members(keywords) = setting.sharing
        && !keywords.contains(&text.as_str())
    {
        return resolve_members(status, setting, text).map(Some);
    }
    if setting.default_rule == DefaultRule::NeverStored && text == setting.default {
        return Ok(None);
    }
    Ok(Some(text.clone()))
}

/// Replaces host names with the names of peers, because a new node chooses its own host name.
fn resolve_members(status: &Status, setting: &Setting, text: &str) -> CommandResult<String> {
    let members = member_names(status);
    let mesh = status.membership.clone().unwrap_or_default();

    let mut resolved = Vec::new();
    for item in list_items(text) {
        // A setting such as often-off also takes the ID of an invitation, for all members that it admits.
        let is_invitation = setting.marks_members && require_known(&mesh, item).is_ok();
        match resolve_member(status, item) {
            Ok(peer) if members.contains_key(&peer) => resolved.push(peer.to_string()),
            Ok(_) => return Err(CommandError::usage(format!("{item} is no member"))),
            Err(_) if is_invitation => resolved.push(item.to_owned()),
            Err(error) => {
                return Err(CommandError::usage(format!("{item} names no member, or several: {error}")));
            }
        }
    }
    Ok(resolved.join(","))
}
