//! Finds out why pods may not reach the domain names that their policies allow, for the status.
//!
//! The *reader* is the thread that reads DNS answers. It accepts only those of *trusted* resolvers.

use weave_os::sync::lock;
use weave_policy::{Compiler, Direction, MAX_RESOLUTIONS, allowing_domains};
use weave_reporting::notes::HOW_TO_SET;

use super::clock::uptime;
use super::shared::ReaderError;
use super::{Domains, ReaderState};
use crate::table::Denial;

/// How many seconds the status reports an error of the reader, or a pod that has reached its limit.
const WARNING_SECONDS: u64 = 120;
/// The most denied connections that are compared with the policies' names at a time. A scan of ports causes
/// thousands.
const MAX_JUDGED_DENIALS: usize = 100;

/// The last [`WARNING_SECONDS`]. Earlier events cause no warning.
#[derive(Clone, Copy)]
struct WarningPeriod {
    /// Its start, in seconds since the boot.
    start_uptime: u64,
}

impl WarningPeriod {
    fn ending_now() -> Self {
        Self { start_uptime: uptime().saturating_sub(WARNING_SECONDS) }
    }
}

impl Domains {
    /// Searches the denied connections for a pod that gets its addresses where the agent does not see them.
    pub(crate) fn handle_denials(&mut self, denials: &[Denial], compiler: &Compiler) {
        self.unanswered_pod = self.find_unanswered_pod(denials, compiler);
    }

    fn find_unanswered_pod(&self, denials: &[Denial], compiler: &Compiler) -> Option<String> {
        let candidates = denials.iter().filter(|denial| self.is_from_unanswered_pod(denial));
        for denial in candidates.take(MAX_JUDGED_DENIALS) {
            if could_name_allow(denial, compiler)
                && let Some(pod) = compiler.pod_name(denial.source)
            {
                return Some(pod.to_string());
            }
        }
        None
    }

    fn is_from_unanswered_pod(&self, denial: &Denial) -> bool {
        denial.direction == Direction::Egress && lock(&self.shared.resolutions).lacks_answers(denial.source)
    }

    /// Returns the reasons for which pods may not reach the names that their policies allow.
    pub(crate) fn warning(&self, compiler: &Compiler) -> Option<String> {
        let period = WarningPeriod::ending_now();
        let warnings = [
            self.reader_warning(compiler),
            self.refused_name_warning(period),
            self.last_error_warning(period),
            self.full_pods_warning(compiler, period),
        ];
        let found: Vec<_> = warnings.into_iter().flatten().collect();
        if found.is_empty() { None } else { Some(found.join("; ")) }
    }

    fn reader_warning(&self, compiler: &Compiler) -> Option<String> {
        match &self.reader {
            ReaderState::Stopped => None,
            ReaderState::Running { .. } => self.resolver_warning(compiler),
            ReaderState::Failed(error) => {
                Some(format!("domain names in network policies match nothing: {error}"))
            }
        }
    }

    fn refused_name_warning(&self, period: WarningPeriod) -> Option<String> {
        let resolutions = lock(&self.shared.resolutions);
        let name = resolutions.refused_name(period.start_uptime)?;
        Some(format!(
            "{name} has an address in the pods' range, which no outside name opens: to allow a pod, select it by its labels"
        ))
    }

    fn last_error_warning(&self, period: WarningPeriod) -> Option<String> {
        let last_error = lock(&self.shared.last_error);
        let ReaderError { text, .. } =
            last_error.as_ref().filter(|error| error.uptime >= period.start_uptime)?;
        Some(format!("network policies may deny connections to allowed domain names: {text}"))
    }

    fn full_pods_warning(&self, compiler: &Compiler, period: WarningPeriod) -> Option<String> {
        let name = |pod| compiler.pod_name(pod).map_or_else(|| format!("{pod}"), ToString::to_string);
        let full: Vec<_> = lock(&self.shared.resolutions).full_pods(period.start_uptime).map(name).collect();
        if full.is_empty() {
            return None;
        }
        Some(format!(
            "pods have resolved more than {MAX_RESOLUTIONS} addresses, so network policies close their oldest ones early: {}",
            full.join(", ")
        ))
    }

    /// Returns a warning if no resolver is trusted, or if a pod uses none of the trusted ones.
    fn resolver_warning(&self, compiler: &Compiler) -> Option<String> {
        let resolvers = self.trusted_resolvers(compiler);
        if resolvers.is_empty() {
            return Some(format!(
                "domain names in network policies match nothing, because no DNS server is known as trusted: \
                 set WEAVE_POLICY_RESOLVERS to the addresses that pods ask {HOW_TO_SET}"
            ));
        }
        let pod = self.unanswered_pod.as_ref()?;
        let trusted = Vec::from_iter(resolvers.iter().map(ToString::to_string)).join(",");
        Some(format!(
            "domain names allow nothing for {pod} yet, because no trusted DNS server ({trusted}) has answered it: let \
             it ask one of them (Docker: --dns), or list them and its server in WEAVE_POLICY_RESOLVERS {HOW_TO_SET}"
        ))
    }
}

/// Returns whether a domain name in a policy would allow a denied connection, if the pod had resolved it.
fn could_name_allow(denial: &Denial, compiler: &Compiler) -> bool {
    let connection = denial.connection(compiler);
    connection.destination.pod.is_none() && !allowing_domains(compiler.cluster(), &connection).is_empty()
}
