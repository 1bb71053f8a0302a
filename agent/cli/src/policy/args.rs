//! The options of `weave policy` and their help texts.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weave_settings::values::{PortArg, Since, plain_name};

use crate::change_args::{ChangeArgs, ReviewArgs};
use crate::flows::parse_since;
use crate::terminal::JsonArgs;

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum PolicyAction {
    /// List the connections that the policies in manifests allow
    #[command(long_about = POLICY_CHECK, after_long_help = POLICY_CHECK_EXAMPLES)]
    Check(CheckArgs),

    /// Print NetworkPolicies that allow the flows of a namespace, and nothing else
    #[command(long_about = POLICY_SUGGEST, after_long_help = POLICY_SUGGEST_EXAMPLES)]
    Suggest(SuggestArgs),

    /// Explain why a connection is allowed or denied
    #[command(long_about = POLICY_WHY, after_long_help = POLICY_WHY_EXAMPLES)]
    Why(WhyArgs),

    /// Replace the policies of all nodes of a locked mesh
    #[command(long_about = POLICY_APPLY)]
    Apply(ApplyArgs),

    /// Print the manifests that were last applied
    Show,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ApplyArgs {
    /// The folder with all policies of the mesh, or one file
    #[arg(value_name = "FOLDER", required_unless_present = "previous")]
    pub folder: Option<PathBuf>,

    /// Go back to the policies before the last change
    #[arg(long, conflicts_with = "folder")]
    pub previous: bool,

    #[command(flatten)]
    pub review: ReviewArgs,

    #[command(flatten)]
    pub change: ChangeArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct SuggestArgs {
    /// The namespace whose workloads get policies
    #[arg(value_name = "NAMESPACE", value_parser = parse_namespace)]
    pub namespace: String,

    /// Use only the flows and gaps of this period, such as 2d
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    pub since: Option<Since>,
}

#[derive(Debug, thiserror::Error)]
#[error("the name of a namespace has only letters, digits and hyphens")]
struct InvalidNamespace;

fn parse_namespace(text: &str) -> Result<String, InvalidNamespace> {
    // The namespace of a project of Compose has hyphens in place of its underscores.
    let name = plain_name(text).replace('_', "-");
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if name.is_empty() || !name.bytes().all(is_allowed) {
        return Err(InvalidNamespace);
    }
    Ok(name)
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct WhyArgs {
    /// The container, pod, workload or address that opens the connection
    #[arg(value_name = "FROM")]
    pub from: String,

    /// The container, pod, workload, address or domain name to which it goes
    #[arg(value_name = "TO[:PORT]")]
    pub to: String,

    /// The destination port, as PORT or PORT/PROTOCOL, if TO has none
    #[arg(value_name = "PORT")]
    pub port: Option<PortArg>,

    /// The gateway by which an outside host enters the mesh
    #[arg(long, value_name = "NODE")]
    pub via: Option<String>,

    /// The node of --via publishes or forwards a port to TO, and need not be a gateway
    #[arg(long, requires = "via")]
    pub forwarded: bool,

    #[command(flatten)]
    pub output: JsonArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct CheckArgs {
    /// Manifests in YAML or JSON, or folders of them
    #[arg(value_name = "PATH", required = true)]
    pub paths: Vec<PathBuf>,

    /// List the flows of the flow log that these manifests would newly deny
    #[arg(long, conflicts_with = "from")]
    pub observed: bool,

    /// Use only the flows and gaps of this period, such as 2d
    #[arg(long, value_name = "TIME", value_parser = parse_since, requires = "observed")]
    pub since: Option<Since>,

    /// Each PATH is a stream of files from `kubectl weave`
    #[arg(long, hide = true)]
    pub packed: bool,

    /// Ask only about connections from this workload (NAMESPACE/NAME) or address
    #[arg(long, value_name = "SOURCE", requires_all = ["to", "port"])]
    pub from: Option<String>,

    /// The workload, Service, address or domain name to which they go
    #[arg(long, value_name = "DESTINATION", requires = "from")]
    pub to: Option<String>,

    /// The destination port, as PORT or PORT/PROTOCOL
    #[arg(long, value_name = "PORT", requires = "from")]
    pub port: Option<PortArg>,

    #[command(flatten)]
    pub output: JsonArgs,
}

const POLICY_APPLY: &str = "\
Replace the policies of all nodes of a locked mesh with those in a folder. Only the admin node can do that.

The command checks the files, lists the changed policies and the flows of the flow log that they would deny, and asks. Then it says \
which nodes enforce them. Absent and new nodes get them from any peer before they attach a container. If another command has \
changed the policies since the preview, this one fails.

With --dry-run, the exit status is that of `weave policy check --observed`, or 0 if nothing would change.";

const POLICY_CHECK: &str = "\
List the connections that the network policies in manifests allow. This needs no agent.

The command reads pods, workloads, Namespaces, Nodes, Services, NetworkPolicies and ClusterNetworkPolicies. It skips \
other objects, with a note if they look like a policy or are no manifests. Misspelt kinds and fields are errors. It prints a line for each pair that may connect. A pair without a line may not.

With --from, --to and --port, it answers one question and gives the reason. The exit status is 0 if the connection is allowed \
and 1 if it is denied. It is 2 if a manifest has an error, or the workload is missing.

With --observed, it asks the agent for its pods and policies, and for the flow log of all nodes. It lists each flow that is \
allowed today, and would be denied after `kubectl apply` of the manifests. The exit status is 1 if there is one. Otherwise it is \
4 if a part of the log is missing, or if a rollout, a moved pod or a new node may cut a flow. A note gives each reason.";

const POLICY_CHECK_EXAMPLES: &str = "\
Examples:
  weave policy check manifests/
  kubectl get pods,ns,nodes,netpol -A -o yaml | weave policy check /dev/stdin
  weave policy check manifests/ --from shop/web --to shop/db --port 5432
  weave policy check manifests/ --from 203.0.113.7 --to shop/dns --port 53/UDP
  weave policy check --observed new-policy.yaml";

const POLICY_SUGGEST: &str = "\
Print NetworkPolicies that allow the flows of a namespace in the flow log, and nothing else. Each workload gets one policy, which \
selects it by labels that survive a rollout. A workload that opens connections may also use DNS. Nothing is applied.

The command then tries its policies on the flow log, as `weave policy check --observed` does, and prints the result to standard \
error.

The exit status is 0 if the application keeps working with these policies, also after a rollout or on a new node. It is 1 if they \
would deny a flow, such as a ping, or allow more than was seen. It is 4 if a rule rests on a guess, or a part of the log is \
missing. A comment that begins with WIDENED or UNSURE stands above each rule in doubt.";

const POLICY_SUGGEST_EXAMPLES: &str = "\
Examples:
  weave policy suggest shop > shop-policies.yaml";

const POLICY_WHY: &str = "\
Explain why a connection is allowed or denied. The answer names the policy and the rule that decided. If no rule \
allows the connection, it names the policies that isolate the pod.

The command asks the agent of this node, which knows all pods and policies. Name the pods behind a Service instead of the \
Service: policies see the pods.

The exit status is 0 if the connection is allowed and 1 if it is denied. It is 2 if there is no such pod.";

const POLICY_WHY_EXAMPLES: &str = "\
Examples:
  weave policy why shop/web shop/db 5432
  weave policy why shop/web shop/db:5432
  weave policy why shop/web 10.32.0.7 53/UDP
  weave policy why shop/web api.example.com 443
  weave policy why 203.0.113.7 shop/web 443";
