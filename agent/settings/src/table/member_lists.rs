//! The settings whose values list members or invitations of a locked mesh. No node has an option for them.

use super::{DefaultRule, Setting};
use crate::values::{TEMPORARY_ADVICE, ValueError};

/// The keyword for an empty list.
const NONE: &str = "none";

/// The members that have `no-gateway=false`.
pub const GATEWAYS: Setting = Setting {
    after_change: Some(
        "all other nodes close, but a former gateway stays open while its agent is stopped or cut off",
    ),
    default_rule: DefaultRule::NeverStored,
    ..Setting::member_list("gateways", NONE, &[NONE])
};

/// The members that may read the logs and the settings of other nodes.
pub const FLOW_READERS: Setting = Setting {
    default_rule: DefaultRule::AlwaysShown,
    ..Setting::member_list("flow-readers", "admin", &["admin", "all"])
};

/// The members whose absence is no problem. The ID of an invitation stands for its members.
pub const OFTEN_OFF: Setting = Setting {
    default_rule: DefaultRule::NeverStored,
    marks_members: true,
    ..Setting::member_list("often-off", NONE, &[NONE])
};

/// The invitations whose members are revoked after an absence, each as `ID:SECONDS`.
///
/// `weave invite` adds the entries. `weave set` can only remove the key, so it refuses every value.
pub const TEMPORARY: Setting = Setting {
    other_command: Some(TEMPORARY_ADVICE),
    normalise: |_| Err(ValueError::Temporary),
    ..Setting::member_list("temporary", NONE, &[])
};
