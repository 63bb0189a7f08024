//! The environment of a step.

use dagmar_common::host_environment::HostEnvironment;

use super::text::escaped;

/// One line without the packages, which the JSON run log lists.
pub fn summary(environment: &HostEnvironment) -> String {
    let mut text = format!("{}, {}", environment.os, environment.architecture);
    if let Some(python) = &environment.python {
        let count = python.packages.len();
        let plural = if count == 1 { "" } else { "s" };
        text += &format!(", Python {} with {count} package{plural}", python.version);
    }
    format!("  environment  {}", escaped(&text))
}
