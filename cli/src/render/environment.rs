//! Formats the line of `dagmar show` with the operating system and the Python that a step ran with.

use dagmar_proto::v1;

use super::text::escaped;

/// One line without the packages, which the JSON run log lists.
pub fn summary(environment: &v1::StepEnvironment) -> String {
    let mut text = environment.system.clone();
    if !environment.python.is_empty() {
        let count = environment.packages.len();
        let plural = if count == 1 { "" } else { "s" };
        text += &format!(
            ", Python {} with {count} package{plural}",
            environment.python
        );
    }
    format!("  environment  {}", escaped(&text))
}
