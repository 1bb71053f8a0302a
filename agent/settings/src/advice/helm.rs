//! Spells a setting as options of `helm upgrade`.

use super::options::shell_word;
use crate::table::{ENCRYPT, Setting};
use crate::values::{SWITCH_OFF, SWITCH_ON};

/// The options outside the table for which the chart has a key.
const OTHER_CHART_KEYS: [(&str, ChartKey); 6] = [
    ("gateway-nodes", ChartKey { path: "gateways.nodes", form: Form::List }),
    ("gateway-clients", ChartKey { path: "gateways.clients", form: Form::List }),
    ("flow-log", ChartKey { path: "flowLog", form: Form::Plain }),
    ("no-masquerade", ChartKey { path: "noMasquerade", form: Form::List }),
    ("migrate-from", ChartKey { path: "migrateFrom", form: Form::Plain }),
    ("password", ChartKey { path: "encryption.passwordSecret", form: Form::SecretName }),
];

/// The place of an option in the chart's values.
#[derive(Clone, Copy)]
struct ChartKey {
    path: &'static str,
    form: Form,
}

/// How the chart takes the value of an option.
#[derive(Clone, Copy)]
enum Form {
    Plain,
    List,
    /// The chart takes the name of a Secret that has the value.
    SecretName,
}

impl ChartKey {
    /// Returns `None` if the chart takes the option's variable in `env`.
    fn of(option: &str) -> Option<Self> {
        if let Some(path) = Setting::named(option).and_then(|setting| setting.chart_key) {
            return Some(Self { path, form: Form::Plain });
        }
        OTHER_CHART_KEYS.iter().find(|(name, _)| *name == option).map(|&(_, key)| key)
    }

    fn assignment(self, value: &str) -> String {
        let path = self.path;
        match self.form {
            Form::Plain => format!("{path}={}", shell_word(value)),
            Form::List => {
                let list = format!("{{{value}}}");
                format!("{path}={}", shell_word(&list))
            }
            Form::SecretName => format!("{path}=NAME-OF-SECRET"),
        }
    }
}

/// Returns the options of Helm that give an agent a value, whether the release has used the chart's key or
/// `env` so far. It quotes the value for a shell.
pub(super) fn helm_options(name: &str, variable: &str, value: &str) -> String {
    let Some(key) = ChartKey::of(name) else {
        // `--set` would split a list at its commas.
        return format!("--set-literal env.{variable}={}", shell_word(value));
    };

    // The chart's key only switches encryption on. Its default is no choice of the operator, so the variable
    // carries the other values.
    if name == ENCRYPT.name && value != SWITCH_ON {
        return format!("--set {},env.{variable}={}", key.assignment(SWITCH_OFF), shell_word(value));
    }
    // `null` deletes a variable that the release has set earlier.
    format!("--set {},env.{variable}=null", key.assignment(value))
}
