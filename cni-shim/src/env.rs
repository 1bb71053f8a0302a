//! Parses the CNI variables of the environment: the verb, the container and its interface.

mod nomad;

use std::ffi::OsString;
use std::path::PathBuf;

use weave_cni::log::warn;
use weave_proto::labels::{ContainerLabels, parse_label};
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode};

/// The operation that the runtime requests in CNI_COMMAND.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Add,
    Del,
    Check,
    Gc,
    Status,
    Version,
}

/// The values of the CNI variables. Those that the verb needs are present and valid. As in the CNI
/// specification, a missing variable is an empty one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Environment {
    pub(crate) verb: Verb,
    /// CNI_CONTAINERID and CNI_IFNAME. Only ADD, DEL and CHECK have them.
    pub(crate) key: AttachmentKey,
    /// CNI_NETNS. Only ADD and CHECK always have it.
    pub(crate) netns: String,
    /// CNI_ARGS.
    pub(crate) args: Vec<(String, String)>,
    /// CNI_PATH.
    pub(crate) path: Vec<PathBuf>,
}

/// The key in CNI_ARGS of a container's DNS names, with commas between them.
pub(crate) const DNS_NAMES: &str = "DNS_NAMES";

/// The key in CNI_ARGS of a container's labels: `KEY=VALUE`, with commas between them.
const LABELS: &str = "WEAVE_LABELS";

/// Longest interface name in bytes: IFNAMSIZ without the final zero.
const MAX_INTERFACE_NAME: usize = 15;

/// Returns whether the variables name a verb. If not, an operator has started the program.
pub(crate) fn has_command(variables: &[(OsString, OsString)]) -> bool {
    !variable(variables, "CNI_COMMAND").is_empty()
}

impl Environment {
    /// Returns an error if the verb is unknown, or a variable that it needs is missing or invalid.
    pub(crate) fn parse(variables: &[(OsString, OsString)]) -> Result<Self, CniError> {
        let command = variable(variables, "CNI_COMMAND");
        let Some(verb) = Verb::ALL.into_iter().find(|verb| verb.name() == command) else {
            return Err(environment_error(format!("unknown CNI_COMMAND: {command:?}")));
        };

        check_required(variables, verb)?;

        let key = AttachmentKey {
            container: variable(variables, "CNI_CONTAINERID"),
            interface: variable(variables, "CNI_IFNAME"),
        };
        if verb.has_interface() {
            check_container_id(&key.container)?;
            check_interface_name(&key.interface)?;
        }

        let netns = variable(variables, "CNI_NETNS");
        let args = parse_args(&variable(variables, "CNI_ARGS"), verb)?;
        let path = variable(variables, "CNI_PATH");
        let path = std::env::split_paths(&path).filter(|dir| !dir.as_os_str().is_empty()).collect();
        Ok(Self { verb, key, netns, args, path })
    }

    /// Returns the value of a key of CNI_ARGS. `None` if it is missing or empty.
    pub(crate) fn arg(&self, key: &str) -> Option<&str> {
        let found = self.args.iter().find(|(name, _)| name == key);
        found.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    }

    /// Returns the pod as `namespace/name`. `None` if the runtime does not pass it, as without Kubernetes.
    pub(crate) fn pod(&self) -> Option<String> {
        Some(format!("{}/{}", self.arg("K8S_POD_NAMESPACE")?, self.arg("K8S_POD_NAME")?))
    }

    /// Returns the container's DNS names. podman passes the name of a container as that of a pod.
    pub(crate) fn names(&self) -> Vec<String> {
        let mut names = Vec::new();
        if let Some(list) = self.arg(DNS_NAMES).or_else(|| self.arg("K8S_POD_NAME")) {
            names.extend(list.split(',').map(str::to_owned));
        }
        names.extend(nomad::names(self));
        names
    }

    /// Returns the container's labels, or an error if one is invalid.
    pub(crate) fn labels(&self) -> Result<ContainerLabels, CniError> {
        let mut labels = ContainerLabels::new();
        if let Some(list) = self.arg(LABELS) {
            for label in list.split(',') {
                let (key, value) = parse_label(label).map_err(|remedy| {
                    environment_error(format!("invalid label {label:?} in {LABELS} of CNI_ARGS"))
                        .with_details(remedy.to_string())
                })?;
                labels.insert(key, value);
            }
        }

        labels.extend(nomad::labels(self));
        Ok(labels)
    }
}

/// Returns the value of an environment variable. The CNI specification treats a missing one as empty.
fn variable(variables: &[(OsString, OsString)], name: &str) -> String {
    let found = variables.iter().find(|(key, _)| key == name);
    found.map(|(_, value)| value.to_string_lossy().into_owned()).unwrap_or_default()
}

impl Verb {
    const ALL: [Self; 6] = [Self::Add, Self::Del, Self::Check, Self::Gc, Self::Status, Self::Version];

    /// Returns the value of CNI_COMMAND.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Add => "ADD",
            Self::Del => "DEL",
            Self::Check => "CHECK",
            Self::Gc => "GC",
            Self::Status => "STATUS",
            Self::Version => "VERSION",
        }
    }

    /// Returns the variables that the verb needs.
    const fn required(self) -> &'static [&'static str] {
        match self {
            Self::Add | Self::Check => &["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"],
            Self::Del => &["CNI_CONTAINERID", "CNI_IFNAME"],
            Self::Gc => &["CNI_PATH"],
            Self::Status | Self::Version => &[],
        }
    }

    const fn has_interface(self) -> bool {
        matches!(self, Self::Add | Self::Del | Self::Check)
    }
}

/// Returns true for a valid container id or network name: a letter or digit, then letters, digits, `_`, `.`
/// and `-`.
pub(crate) fn is_cni_name(text: &str) -> bool {
    let mut bytes = text.bytes();
    bytes.next().is_some_and(|first| first.is_ascii_alphanumeric())
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// Returns an error that lists the variables which the verb needs, and which are missing.
fn check_required(variables: &[(OsString, OsString)], verb: Verb) -> Result<(), CniError> {
    let mut missing = verb.required().to_vec();
    missing.retain(|name| variable(variables, name).is_empty());
    if missing.is_empty() {
        return Ok(());
    }

    let noun = if missing.len() == 1 { "variable" } else { "variables" };
    let error = environment_error(format!("required environment {noun} missing: {}", missing.join(", ")));
    Err(error.with_details(format!("CNI_COMMAND is {}", verb.name())))
}

fn check_container_id(id: &str) -> Result<(), CniError> {
    if is_cni_name(id) {
        return Ok(());
    }
    Err(environment_error(format!("invalid characters in CNI_CONTAINERID: {id:?}"))
        .with_details("a letter or digit, then letters, digits, '_', '.' and '-'"))
}

/// Applies the kernel's rules for the name of a device (`dev_valid_name`).
fn check_interface_name(name: &str) -> Result<(), CniError> {
    let problem = if name.len() > MAX_INTERFACE_NAME {
        "is longer than 15 bytes"
    } else if name == "." || name == ".." {
        "is . or .."
    } else if name.contains(|c: char| c == '/' || c == ':' || c.is_whitespace()) {
        "contains a '/', a ':' or a space"
    } else {
        return Ok(());
    };
    Err(environment_error(format!("invalid CNI_IFNAME: {name:?} {problem}")))
}

/// Parses `KEY=VALUE;KEY=VALUE`. DEL only warns of invalid pairs, because an error would keep the pod's
/// network alive.
fn parse_args(text: &str, verb: Verb) -> Result<Vec<(String, String)>, CniError> {
    let mut args = Vec::new();
    for pair in text.split(';').filter(|pair| !pair.is_empty()) {
        match pair.split_once('=') {
            Some((key, value)) => args.push((key.to_owned(), value.to_owned())),
            None if verb == Verb::Del => warn(format_args!("ignoring {pair:?} in CNI_ARGS: no '='")),
            None => return Err(environment_error(format!("invalid pair {pair:?} in CNI_ARGS: no '='"))),
        }
    }
    Ok(args)
}

fn environment_error(msg: String) -> CniError {
    CniError::new(ErrorCode::InvalidEnvironment, msg)
}

#[cfg(test)]
mod tests;
