//! The software with which a step ran, in clear text.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostEnvironment {
    /// Such as `Debian GNU/Linux 12 (bookworm)`.
    pub os: String,
    /// Such as `x86_64`.
    pub architecture: String,
    /// None if the step had no interpreter.
    pub python: Option<PythonInstallation>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PythonInstallation {
    /// Such as `3.12.4`.
    pub version: String,
    /// Versions by normalized name.
    pub packages: BTreeMap<String, String>,
    /// Whether Dagmar has built it, and can build it again.
    pub is_managed: bool,
}
