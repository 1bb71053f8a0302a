//! Names the policies or the rule that have denied a connection.
//!
//! The kernel notes only the addresses and the port. So the connection is evaluated again, with the current policies.

use std::net::IpAddr;

use weave_policy::{Compiler, Connection, Decision, Direction, evaluate};
use weave_proto::text::abridged;

/// Maximum number of policies that are named for a denied connection.
const MAX_NAMED: usize = 3;
/// The reason for a denial if the labels of one end are not known.
const UNKNOWN_LABELS: &str = "unknown labels of a new pod";
/// The reason if the current policies allow the connection. They have changed since the packet was denied.
const EARLIER_POLICIES: &str = "earlier policies";

/// Returns the policies or the rule that denied a connection, in whichever direction.
pub fn denied_by(compiler: &Compiler, connection: &Connection<'_>) -> String {
    reason_in_direction(denying_direction(compiler, connection), compiler, connection)
}

/// Returns whose policies have denied a connection: the sender's (egress) or the receiver's (ingress).
///
/// The current policies may allow it in both directions. The receiver is then blamed if it is a pod whose
/// labels are unknown, or if the sender is no pod and so has no policies.
fn denying_direction(compiler: &Compiler, connection: &Connection<'_>) -> Direction {
    let Connection { source, destination, .. } = *connection;
    let verdict = evaluate(compiler.cluster(), connection);
    // A new pod has a name as soon as it is attached. Its endpoint gets a `pod` only with its labels.
    let is_named =
        |address: Option<IpAddr>| address.is_some_and(|address| compiler.pod_name(address).is_some());
    let is_receiver_unknown = destination.pod.is_none() && is_named(destination.address);
    let is_sender_no_pod = source.pod.is_none() && !is_named(source.address);
    let blames_receiver = !verdict.ingress.is_allowed() || is_receiver_unknown || is_sender_no_pod;
    if verdict.egress.is_allowed() && blames_receiver { Direction::Ingress } else { Direction::Egress }
}

/// Returns the policies or the rule of one direction that denied a connection.
pub(super) fn reason_in_direction(
    direction: Direction,
    compiler: &Compiler,
    connection: &Connection<'_>,
) -> String {
    let verdict = evaluate(compiler.cluster(), connection);
    let (own, decision) = match direction {
        Direction::Egress => (connection.source, verdict.egress),
        Direction::Ingress => (connection.destination, verdict.ingress),
    };
    match decision {
        Decision::Denied(rule) => rule.to_string(),
        Decision::Unlabelled(_) => UNKNOWN_LABELS.to_owned(),
        Decision::Isolated(policies) => abridged(policies, MAX_NAMED),
        Decision::Separated(reason) => reason.summary().to_owned(),
        // The kernel restricts only pods. So an end without a known pod is one whose labels are missing.
        _ if own.pod.is_none() => UNKNOWN_LABELS.to_owned(),
        Decision::Unrestricted | Decision::OwnNode | Decision::Itself | Decision::Accepted(_) => {
            EARLIER_POLICIES.to_owned()
        }
    }
}
