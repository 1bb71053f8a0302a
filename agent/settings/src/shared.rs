//! Parses the shared settings of a locked mesh, and checks a change of them.
//!
//! The member list has the settings as text, so that an agent passes on the keys and values of later versions.
//! The admin node's agent checks each change.

use std::num::NonZeroU16;

use weave_proto::ipv6::IPV6_MIN_MTU;
use weave_proto::peer::members::InvitationId;
use weave_proto::{PeerName, routes};

use crate::table::{
    ENCRYPT, GATEWAYS, IPV6_PREFIX, MTU, NO_GATEWAY, Setting, Sharing, TEMPORARY, TRUSTED_SUBNETS, Values,
};
use crate::values::{SettingValue, ValueError};
use crate::{Encrypt, Mtu, Networks};

/// Why a mesh must not have these settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SharedSettingsError {
    #[error("{key}={value}: {error}")]
    Value { key: &'static str, value: String, error: ValueError },
    #[error("mtu={0} is too large even for jumbo frames: set at most {max}", max = Mtu::MAX_JUMBO)]
    MtuTooLarge(NonZeroU16),
    #[error("mtu={0} is too small for IPv6: set at least {IPV6_MIN_MTU}, or ipv6-prefix=off")]
    MtuTooSmallForIpv6(NonZeroU16),
    #[error(transparent)]
    TrustedSubnets(ValueError),
    #[error(
        "a mesh with gateways needs no-gateway=true: add `no-gateway=true` to open only the gateways, or \
         `gateways=` to have none"
    )]
    GatewaysInOpenMesh,
    #[error(
        "encrypt= would end encryption on some nodes: if you want that, set encrypt=auto or encrypt=false first"
    )]
    EncryptionUnset,
    #[error("change routes with `weave route add` and `weave route remove`")]
    Routes,
}

/// The shared settings that depend on each other.
///
/// A field is `None` if each node has its own value, or if this version cannot parse the mesh's value.
#[derive(Debug, Clone)]
pub struct SharedSettings {
    encrypt: Option<Encrypt>,
    no_gateway: Option<bool>,
    mtu: Option<Mtu>,
    has_ipv6: Option<bool>,
    has_gateways: bool,
    /// Keeps the error, which a change reports. Unlike the setting's own parser, [`Networks`] limits the length
    /// of the list.
    trusted_subnets: Option<Result<Networks, ValueError>>,
}

impl SharedSettings {
    /// Parses the values of a member list. Ignores unknown keys.
    pub fn parse(values: &Values) -> Self {
        Self {
            encrypt: parse_value(values, &ENCRYPT),
            no_gateway: parse_value(values, &NO_GATEWAY),
            mtu: parse_value(values, &MTU),
            has_ipv6: values.get(IPV6_PREFIX.name).map(|prefix| prefix != IPV6_PREFIX.default),
            has_gateways: values.get(GATEWAYS.name).is_some_and(|members| members != GATEWAYS.default),
            trusted_subnets: values.get(TRUSTED_SUBNETS.name).map(|subnets| subnets.parse()),
        }
    }

    /// Returns whether the mesh makes all nodes encrypt.
    pub fn encrypts(&self) -> bool {
        self.encrypt == Some(Encrypt::Always)
    }

    fn check_mtu(&self, node_has_ipv6: bool) -> Result<(), SharedSettingsError> {
        let Some(Mtu(Some(mtu))) = self.mtu else { return Ok(()) };
        if mtu.get() > Mtu::MAX_JUMBO {
            return Err(SharedSettingsError::MtuTooLarge(mtu));
        }
        if self.has_ipv6.unwrap_or(node_has_ipv6) && u32::from(mtu.get()) < IPV6_MIN_MTU {
            return Err(SharedSettingsError::MtuTooSmallForIpv6(mtu));
        }
        Ok(())
    }
}

/// Returns `None` if the setting has no value that this version knows. A later version may have stored it, so
/// that is no error. [`check_changes`] refuses invalid new values.
fn parse_value<T: SettingValue>(values: &Values, setting: &Setting) -> Option<T> {
    T::parse_value(values.get(setting.name)?).ok()
}

/// Checks each new value, and then the combination that results. An empty value removes its key.
///
/// # Errors
/// Returns an error if a known setting gets an invalid value, or if the values contradict each other, exceed
/// a limit, or end encryption implicitly.
pub fn check_changes(
    before: &Values,
    changes: &Values,
    node_has_ipv6: bool,
) -> Result<(), SharedSettingsError> {
    let mut after = before.clone();
    for (key, value) in changes {
        if key == routes::SETTING {
            return Err(SharedSettingsError::Routes);
        }
        if value.is_empty() {
            after.remove(key);
            continue;
        }
        if let Some(setting) = Setting::named(key)
            && let Err(error) = check_value(setting, value)
        {
            return Err(SharedSettingsError::Value { key: setting.name, value: value.clone(), error });
        }
        after.insert(key.clone(), value.clone());
    }
    check_combination(before, &after, node_has_ipv6)
}

/// Checks the form of a value as the member list stores it.
fn check_value(setting: &Setting, value: &str) -> Result<(), ValueError> {
    match setting.sharing {
        Sharing::Restart => (setting.normalise)(value).map(drop),
        // The items of `temporary` are no members, and the agent writes them itself.
        Sharing::Members(keywords) if setting.name != TEMPORARY.name => {
            check_members(setting, keywords, value)
        }
        Sharing::Members(_) | Sharing::Never | Sharing::Policies => Ok(()),
    }
}

/// Checks that `value` is a keyword or a list of peer names. If the setting marks members, the list may also
/// have IDs of invitations. Whether the mesh knows an item is not checked.
fn check_members(
    setting: &Setting,
    keywords: &'static [&'static str],
    value: &str,
) -> Result<(), ValueError> {
    if keywords.contains(&value) {
        return Ok(());
    }
    for item in value.split(',') {
        if item.parse::<PeerName>().is_ok() {
            continue;
        }
        if !setting.marks_members {
            return Err(ValueError::Members { keywords });
        }
        if item.parse::<InvitationId>().is_err() {
            return Err(ValueError::MembersOrInvitations { keywords });
        }
    }
    Ok(())
}

/// Checks that a mesh may change to the values `after`. `node_has_ipv6` counts if they have no `ipv6-prefix`.
fn check_combination(
    before: &Values,
    after: &Values,
    node_has_ipv6: bool,
) -> Result<(), SharedSettingsError> {
    let before = SharedSettings::parse(before);
    let after = SharedSettings::parse(after);

    after.check_mtu(node_has_ipv6)?;
    if let Some(Err(error)) = after.trusted_subnets {
        return Err(SharedSettingsError::TrustedSubnets(error));
    }
    if after.has_gateways && after.no_gateway == Some(false) {
        return Err(SharedSettingsError::GatewaysInOpenMesh);
    }
    // `encrypt=$UNSET` in a script must not switch encryption off.
    if before.encrypts() && after.encrypt.is_none() {
        return Err(SharedSettingsError::EncryptionUnset);
    }
    Ok(())
}

/// Returns a note if a change starts encryption, but leaves its exceptions to the nodes.
pub fn encryption_note(before: &Values, after: &Values) -> Option<&'static str> {
    let before = SharedSettings::parse(before);
    let after = SharedSettings::parse(after);
    let starts_encrypting = !before.encrypts() && after.encrypts();
    if !starts_encrypting || after.trusted_subnets.is_some() {
        return None;
    }
    Some("nodes keep their own --trusted-subnets, unless you set trusted-subnets=off")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(line: &str) -> Values {
        let pairs = line.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    fn check(before: &str, changes: &str) -> Result<(), SharedSettingsError> {
        check_changes(&values(before), &values(changes), false)
    }

    #[test]
    fn keys_and_stored_values_of_later_versions_are_accepted() {
        assert_eq!(check("colour=red mtu=auto", "shape=round multicast=true"), Ok(()));
    }

    #[test]
    fn invalid_new_value_is_refused() {
        assert_eq!(
            check("", "encrypt=maybe").unwrap_err().to_string(),
            "encrypt=maybe: write true, false or auto"
        );
    }

    #[test]
    fn lists_of_members_must_have_the_stored_form() {
        for change in [
            "gateways=none",
            "gateways=7a:00:00:00:00:01,7a:00:00:00:00:02",
            "flow-readers=",
            "flow-readers=admin",
            "flow-readers=all",
            "flow-readers=7a:00:00:00:00:01",
            "often-off=none",
            "often-off=7a:00:00:00:00:01,0000002a",
            "temporary=0000002a:60",
        ] {
            assert_eq!(check("no-gateway=true", change), Ok(()), "{change}");
        }
        for change in [
            "gateways=node",
            "gateways=all",
            "gateways=0000002a",
            "flow-readers=all,7a:00:00:00:00:01",
            "flow-readers=7a:00:00:00:00:01,",
            "often-off=laptop",
        ] {
            let result = check("no-gateway=true", change);
            assert!(matches!(result, Err(SharedSettingsError::Value { .. })), "{change}: {result:?}");
        }
    }

    #[test]
    fn change_is_checked_together_with_the_stored_values() {
        let small = Err(SharedSettingsError::MtuTooSmallForIpv6(NonZeroU16::new(1200).unwrap()));
        assert_eq!(check("mtu=1200", "ipv6-prefix=auto"), small);
        assert_eq!(check_changes(&values(""), &values("mtu=1200"), true), small);
        assert_eq!(check_changes(&values("ipv6-prefix=off"), &values("mtu=1200"), true), Ok(()));
        assert!(matches!(check("", "mtu=9000"), Err(SharedSettingsError::MtuTooLarge(_))));
        assert_eq!(check("", "gateways=7a:00:00:00:00:01"), Ok(()));
        assert_eq!(
            check("no-gateway=true gateways=node", "no-gateway=false"),
            Err(SharedSettingsError::GatewaysInOpenMesh)
        );
    }

    #[test]
    fn routes_cannot_be_set_or_removed_as_a_setting() {
        assert_eq!(check("", "routes={}"), Err(SharedSettingsError::Routes));
        assert_eq!(check("routes={}", "routes="), Err(SharedSettingsError::Routes));
        assert_eq!(check("routes={}", "multicast=true"), Ok(()));
    }

    #[test]
    fn encryption_ends_only_explicitly() {
        assert_eq!(check("encrypt=true", "encrypt="), Err(SharedSettingsError::EncryptionUnset));
        assert_eq!(check("encrypt=true", "encrypt=false"), Ok(()));
        assert_eq!(check("encrypt=false", "encrypt="), Ok(()));
    }
}
