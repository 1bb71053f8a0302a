//! Says how to start the agent and how to change its settings on this node: through systemd if the unit is installed.
//!
//! `weave launch` does not read the unit's settings. So advice to run it would take encryption and policies from such a node.

use std::path::Path;

/// The unit's `EnvironmentFile`.
pub const SETTINGS_FILE: &str = "/etc/weave/weave.env";

/// The steps that replace an agent that the operator has started with one of the unit.
pub const MOVE_TO_UNIT: &str = "write the agent's present options into that file as variables, and run `weave stop; systemctl enable --now weave`";

/// The folders in which operators and packages install units (systemd.unit(5)).
const UNIT_FOLDERS: [&str; 4] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// An option of `weave launch`, and its variable.
#[derive(Debug, Clone, Copy)]
pub struct LaunchOption {
    /// The name without its two hyphens.
    pub name: &'static str,
    pub variable: &'static str,
}

pub const ENCRYPT: LaunchOption = LaunchOption { name: "encrypt", variable: "WEAVE_ENCRYPT" };
pub const POLICY_DIR: LaunchOption = LaunchOption { name: "policy-dir", variable: "WEAVE_POLICY_DIR" };
pub const NO_POLICIES: LaunchOption = LaunchOption { name: "no-policies", variable: "WEAVE_NO_POLICIES" };
pub const IPV6_PREFIX: LaunchOption = LaunchOption { name: "ipv6-prefix", variable: "WEAVE_IPV6_PREFIX" };
pub const NO_GATEWAY: LaunchOption = LaunchOption { name: "no-gateway", variable: "WEAVE_NO_GATEWAY" };
pub const TCP_PORT: LaunchOption = LaunchOption { name: "tcp-port", variable: "WEAVE_TCP_PORT" };
pub const MULTICAST: LaunchOption = LaunchOption { name: "multicast", variable: "WEAVE_MULTICAST" };
pub const DNS_DOMAIN: LaunchOption = LaunchOption { name: "dns-domain", variable: "WEAVE_DNS_DOMAIN" };
pub const MTU: LaunchOption = LaunchOption { name: "mtu", variable: "WEAVE_MTU" };
pub const HTTP_ADDR: LaunchOption = LaunchOption { name: "http-addr", variable: "WEAVE_HTTP_ADDR" };

impl LaunchOption {
    /// Returns the steps that give the running agent this value.
    pub fn how_to_set(self, value: &str) -> String {
        let setting = self.with_value(value);
        if !has_unit() {
            return format!("restart the agent with {setting}");
        }
        if is_unit_active() {
            format!("set {setting} in {SETTINGS_FILE} and run `systemctl restart weave`")
        } else {
            format!("set {setting} in {SETTINGS_FILE}, {MOVE_TO_UNIT}")
        }
    }

    /// Returns the step that gives all nodes of a locked mesh this value. An option has no effect if the mesh has a value.
    pub fn how_to_share(self, value: &str) -> String {
        format!("run `weave set {}={value}` on the admin node", self.name)
    }

    /// Returns what to append to advice that names only the option. It is empty without the unit.
    pub fn unit_hint(self) -> String {
        let hint = format!(
            " (with systemd: set {} in {SETTINGS_FILE}, and run `systemctl restart weave`)",
            self.variable
        );
        if has_unit() { hint } else { String::new() }
    }

    /// Returns what the operator writes: a line of the unit's settings, or else an option.
    pub fn with_value(self, value: &str) -> String {
        let Self { name, variable } = self;
        let value = shlex::try_quote(value).unwrap_or_default();
        if has_unit() {
            format!("`{variable}={value}`")
        } else if value == "true" {
            format!("`--{name}` (or {variable}=true)")
        } else {
            format!("`--{name}={value}` (or {variable}={value})")
        }
    }
}

/// Returns whether the agent's unit is installed, and not masked.
pub fn has_unit() -> bool {
    // Unit tests do not depend on the machine on which they run.
    !cfg!(any(test, feature = "testing")) && has_unit_below(Path::new("/"))
}

/// Like [`has_unit`], for the files below `root`.
pub fn has_unit_below(root: &Path) -> bool {
    let mut units = UNIT_FOLDERS.into_iter().map(|folder| root.join(format!(".{folder}/weave.service")));
    // A masked unit is a link to /dev/null.
    units.find(|unit| unit.exists()).is_some_and(|unit| unit.is_file())
}

/// Returns whether the unit is installed, and cannot read a path because of `ProtectHome` or `PrivateTmp`.
pub fn is_hidden_from_unit(path: &str) -> bool {
    ["/root", "/home", "/tmp", "/var/tmp"].iter().any(|folder| Path::new(path).starts_with(folder))
        && has_unit()
}

/// Returns the command that starts the agent.
pub fn start_command() -> &'static str {
    if has_unit() { "systemctl start weave" } else { "weave launch" }
}

/// Returns whether systemd runs the agent. It keeps this link while the unit is active.
fn is_unit_active() -> bool {
    Path::new("/run/systemd/units/invocation:weave.service").is_symlink()
}

/// Returns whether the unit has started this process. systemd sets the variable for its `RuntimeDirectory`.
pub fn is_service() -> bool {
    std::env::var_os("RUNTIME_DIRECTORY").is_some()
}

/// Returns a note for an agent that the operator starts by hand, although the unit is installed.
pub fn manual_start_note() -> Option<String> {
    (has_unit() && !is_service()).then(|| {
        format!(
            "this agent ignores {SETTINGS_FILE}, and does not start again after a reboot; to let systemd run it, {MOVE_TO_UNIT}"
        )
    })
}
