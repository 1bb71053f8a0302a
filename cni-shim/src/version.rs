//! The versions of the CNI specification that the shim supports.

/// All versions of the CNI specification, oldest first.
pub(crate) const VERSIONS: [&str; 7] = ["0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// An index into [`VERSIONS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(usize);

impl Version {
    /// The first version with chains of plugins, and with interfaces in a result.
    pub(crate) const V0_3: Self = Self(2);
    /// The first version with CHECK.
    pub(crate) const V0_4: Self = Self(4);
    /// The first version whose results do not name the address family.
    pub(crate) const V1_0: Self = Self(5);
    /// The first version with GC, STATUS and the MTU of an interface.
    pub(crate) const V1_1: Self = Self(6);
    pub(crate) const NEWEST: Self = Self(VERSIONS.len() - 1);

    /// Parses a version, which must be one of [`VERSIONS`]. An empty text means the oldest.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = if text.is_empty() { VERSIONS[0] } else { text };
        VERSIONS.iter().position(|&version| version == text).map(Self)
    }

    pub(crate) const fn text(self) -> &'static str {
        VERSIONS[self.0]
    }
}
