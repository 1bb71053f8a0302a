//! The options of other groups whose values stay in force after a start without them. Each keeps packets in a
//! tunnel or in the operator's firewall.

use weave_node::spec::ForwardAccept;

use super::Setting;
use super::setting::NodeOption;
use crate::Accelerate;
use crate::values::{SWITCH_OFF, SettingValue};

/// Declares the row of an option, with its field in [`crate::Settings`].
macro_rules! kept_option {
    ($group:ident.$field:ident: $type:ty, $name:literal, $variable:literal, $default:expr) => {
        Setting {
            is_kept: true,
            ..Setting::with_option::<$type>(
                $name,
                $default,
                NodeOption {
                    variable: $variable,
                    form: <$type as SettingValue>::FORM,
                    read: |settings| settings.$group.$field.text(),
                    write: |settings, text| {
                        settings.$group.$field = <$type>::parse_value(text)?;
                        Ok(())
                    },
                },
            )
        }
    };
}

pub(crate) const NO_FASTDP: Setting =
    kept_option!(tunnels.no_fastdp: bool, "no-fastdp", "WEAVE_NO_FASTDP", SWITCH_OFF);

pub(crate) const FORWARD_ACCEPT: Setting =
    kept_option!(node.forward_accept: ForwardAccept, "forward-accept", "WEAVE_FORWARD_ACCEPT", "auto");

pub(crate) const ACCELERATE: Setting =
    kept_option!(node.accelerate: Accelerate, "accelerate", "WEAVE_ACCELERATE", "auto");
