//! Warns that the mesh's pod CIDR is a guess, until kube-proxy or the operator states one.

use tokio::time::sleep;
use weave_diagnose::doctor::kube_proxy;
use weave_proto::Cidr;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_settings::table::RANGE;

use super::stated::cidr_of_kube_proxy;

/// Shows the warning, and returns when kube-proxy states a pod CIDR. [`kube_proxy::watch`] reports if that does
/// not suit the guess.
pub(crate) async fn warn_of_guess(guess: Cidr, notes: &Notes) {
    let warning = format!(
        "the pod CIDR {guess} is a guess from the Nodes, because kube-proxy reports none. If another network uses \
         any of its addresses, run `kubectl weave uninstall`, and install weave with the cluster's pod CIDR. To \
         confirm the guess, {}",
        RANGE.advice_for_this_node(&guess.to_string())
    );
    while kube_proxy::running_configuration().await.as_ref().and_then(cidr_of_kube_proxy).is_none() {
        notes.set(ProblemKind::GuessedPodCidr, Some(warning.clone()));
        sleep(kube_proxy::WATCH_INTERVAL).await;
    }
    notes.set(ProblemKind::GuessedPodCidr, None);
}
