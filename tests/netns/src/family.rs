//! Runs a test in both address families.

use anyhow::Result;

use crate::Lab;
use crate::settings::Settings;

/// The agents' option in a lab of [`Family::Ipv6`].
pub const IPV6_PREFIX: &str = "--ipv6-prefix=fd00:6::/64";

/// The family of the packets between pods: that of [`Pod::ip`](crate::Pod::ip) and [`Pod::service`](crate::Pod::service).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// Agents have no prefix.
    Ipv4,
    /// All agents get [`IPV6_PREFIX`]. The network between them has only IPv4.
    Ipv6,
}

impl Family {
    /// Like [`run_in_lab`](crate::run_in_lab), with this family.
    pub fn run_in_lab(self, test: impl FnOnce(&Lab) -> Result<()>) {
        crate::lab::run_with(Settings::read().map(|settings| Settings { family: self, ..settings }), test);
    }
}

/// Makes the tests `NAME::ipv4` and `NAME::ipv6` of a function that takes a [`Family`]. They belong to `make test`, unless `ignore`
/// names another command.
#[macro_export]
macro_rules! in_both_families {
    ($test:ident) => {
        $crate::in_both_families!($test, ignore = "needs root: make test");
    };
    ($test:ident, ignore = $reason:literal) => {
        mod $test {
            #[test]
            #[ignore = $reason]
            fn ipv4() {
                super::$test($crate::Family::Ipv4);
            }

            #[test]
            #[ignore = $reason]
            fn ipv6() {
                super::$test($crate::Family::Ipv6);
            }
        }
    };
}
