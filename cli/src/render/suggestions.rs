//! Adapts the commands that messages suggest to the user's `--namespace`.
//!
//! Messages are written without knowing that flag, so their text is rewritten before printing:
//! `dagmar logs etl-4` becomes `dagmar --namespace ml logs etl-4`.

use dagmar_types::namespace::Namespace;

const PROGRAM: &str = "dagmar ";
/// The commands whose arguments mean something else in another namespace.
const SCOPED_COMMANDS: &[&str] = &[
    "approve",
    "backfill",
    "cancel",
    "catalog",
    "deploy",
    "diff",
    "export",
    "logs",
    "ls",
    "metrics",
    "pause",
    "pipeline",
    "pool",
    "reproduce",
    "resume",
    "retry",
    "rm",
    "run",
    "shell",
    "show",
    "wait",
    "why",
];

/// Adds `--namespace` to the suggested commands, so that they work when they are copied.
pub fn in_namespace(text: &str, namespace: Option<&Namespace>) -> String {
    let Some(namespace) = namespace else {
        return text.to_owned();
    };
    let mut parts = text.split(PROGRAM);
    let mut adapted = parts.next().unwrap_or_default().to_owned();
    for rest in parts {
        let command = rest
            .split(|character: char| !character.is_ascii_lowercase())
            .next()
            .unwrap_or_default();
        let has_target = ["--namespace", "--local"]
            .iter()
            .any(|flag| rest.contains(flag));
        adapted += PROGRAM;
        if SCOPED_COMMANDS.contains(&command) && !has_target {
            adapted += &format!("--namespace {namespace} ");
        }
        adapted += rest;
    }
    adapted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_depend_on_the_namespace_get_it() {
        let ml = Namespace::parse("ml").unwrap();
        assert_eq!(
            in_namespace("`dagmar ls`, or dagmar why r", Some(&ml)),
            "`dagmar --namespace ml ls`, or dagmar --namespace ml why r"
        );
        for text in [
            "dagmar worker ls",
            "dagmar ls --namespace etl",
            "dagmar runs pipelines",
        ] {
            assert_eq!(in_namespace(text, Some(&ml)), text);
        }
    }
}
