//! A plugin as a pipeline, a configuration or a flag selects it: `exec:NAME` with its settings.
//!
//! For example, `exec:vault {"mount": "ml"}` selects the program `dagmar-vault`. This module only
//! parses the selection; the protocol is in `common/integrations`.

use std::fmt;
use std::str::FromStr;

use bincode::{Decode, Encode};
use serde_json::Value as Json;

use crate::value::Value;

/// The settings of an executor are one argument of a command line, which Linux limits to 128 KiB.
const CONFIG_BYTES_MAX: usize = 64 << 10;

/// The program `dagmar-NAME` and its settings. The name is never a path.
///
/// Its text form is `exec:NAME`, followed by the settings as a JSON object if there are any.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Plugin {
    name: String,
    config: Value,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPlugin {
    #[error("expected `exec:NAME`, where NAME contains only letters, digits, `-`, `_` and `.`")]
    Name,
    #[error("plugin settings must be a JSON object of at most 64 KiB")]
    Config,
}

impl Plugin {
    pub const PREFIX: &str = "exec:";

    pub fn new(name: &str, config: &Json) -> Result<Plugin, InvalidPlugin> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_allowed) {
            return Err(InvalidPlugin::Name);
        }
        let text = Value::from_json(config);
        if !config.is_object() || text.raw_json().len() > CONFIG_BYTES_MAX {
            return Err(InvalidPlugin::Config);
        }
        Ok(Plugin {
            name: name.to_owned(),
            config: text,
        })
    }

    /// The plugin without its settings: `exec:NAME`.
    pub fn type_name(&self) -> String {
        format!("{}{}", Plugin::PREFIX, self.name)
    }

    pub fn binary_name(&self) -> String {
        format!("dagmar-{}", self.name)
    }

    pub fn config(&self) -> Json {
        self.config.to_json()
    }
}

impl FromStr for Plugin {
    type Err = InvalidPlugin;

    fn from_str(text: &str) -> Result<Plugin, InvalidPlugin> {
        let text = text
            .strip_prefix(Plugin::PREFIX)
            .ok_or(InvalidPlugin::Name)?;
        let (name, config) = text.split_once(' ').unwrap_or((text, "{}"));
        Plugin::new(
            name,
            &serde_json::from_str(config).map_err(|_| InvalidPlugin::Config)?,
        )
    }
}

impl fmt::Display for Plugin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.config.raw_json() {
            "{}" => write!(f, "{}", self.type_name()),
            config => write!(f, "{} {config}", self.type_name()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_form_round_trips() {
        for text in ["exec:mail", r#"exec:mail {"to": "a b"}"#] {
            let plugin: Plugin = text.parse().unwrap();
            assert_eq!(plugin.binary_name(), "dagmar-mail");
            assert_eq!(plugin.to_string().parse(), Ok(plugin));
        }
    }

    #[test]
    fn paths_and_malformed_settings_are_rejected() {
        for text in ["mail", "exec:", "exec:a/b", "exec:../sh", "exec:a\0"] {
            assert_eq!(text.parse::<Plugin>(), Err(InvalidPlugin::Name), "{text}");
        }
        let large = format!(r#"exec:a {{"b": "{}"}}"#, "x".repeat(CONFIG_BYTES_MAX));
        for text in ["exec:a b", "exec:a [1]", &large] {
            assert_eq!(text.parse::<Plugin>(), Err(InvalidPlugin::Config), "{text}");
        }
    }
}
