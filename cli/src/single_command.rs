//! A pipeline of one step, for a command or a Python function on the command line.
//!
//! `dagmar run -- make test` and `dagmar run report:load` generate the text of a pipeline here,
//! which is then compiled and recorded like any other.

use dagmar_types::graph::{PythonFunction, check_step_name};
use dagmar_types::ids::Digest;
use serde_json::json;

use crate::terminal::is_control;

/// A longer command is cut off in the name of its pipeline.
const NAME_CHARS_MAX: usize = 500;

/// A pipeline without a file.
#[derive(Debug, PartialEq, Eq)]
pub struct InlinePipeline {
    /// Shown instead of a file name in lists and messages.
    pub(crate) name: String,
    pub(crate) text: String,
}

/// The pipeline for `notebook.ipynb` or `module:function`. The form `module.function` is refused,
/// because a mistyped file such as `report.yaml` would look like a function.
pub fn function(text: &str) -> Option<InlinePipeline> {
    if let Some(stem) = text.strip_suffix(".ipynb") {
        let step_name = stem.rsplit('/').next().unwrap_or_default();
        let step = json!({ "command_type": "notebook", "command": text });
        return Some(one_step_pipeline(text, step_name, step));
    }
    let (_, function) = text.split_once(':')?;
    if !PythonFunction::is_path(text) {
        return None;
    }
    let step = json!({ "command_type": "python", "command": text });
    Some(one_step_pipeline(text, &function.replace('.', " "), step))
}

/// `step` has all keys of the step except the command.
pub fn command(argv: &[String], mut step: serde_json::Value) -> InlinePipeline {
    step["command"] = json!(argv);
    one_step_pipeline(&argv.join(" "), program_name(argv), step)
}

/// The pipeline for `dagmar run --cache`.
///
/// The cache finds the last execution of a step by its name. So each command in each `directory` of
/// the project gets a name of its own, such as `python-3f9c1e07`.
pub fn cached_command(
    argv: &[String],
    directory: &str,
    mut step: serde_json::Value,
) -> InlinePipeline {
    let hash = Digest::of(json!([directory, argv]).to_string().as_bytes());
    let mut step_name = format!("{}-{hash:.8}", program_name(argv));
    if check_step_name(&step_name).is_err() {
        step_name = format!("command-{hash:.8}");
    }
    step["command"] = json!(argv);
    one_step_pipeline(&argv.join(" "), &step_name, step)
}

fn program_name(argv: &[String]) -> &str {
    let program = argv.first().map_or("", String::as_str);
    let file_name = program.rsplit('/').next().unwrap_or_default();
    file_name.split('.').next().unwrap_or_default()
}

fn one_step_pipeline(
    pipeline_name: &str,
    step_name: &str,
    body: serde_json::Value,
) -> InlinePipeline {
    // `success` and `fail` are reserved for terminal steps.
    let is_valid = check_step_name(step_name).is_ok() && !["success", "fail"].contains(&step_name);
    let step_name = if is_valid { step_name } else { "command" };
    InlinePipeline {
        name: pipeline_name.chars().take(NAME_CHARS_MAX).collect(),
        text: to_yaml(&json!({ "steps": { step_name: body } })),
    }
}

/// JSON is YAML, once the characters that YAML forbids or takes for line breaks are escaped.
fn to_yaml(json: &serde_json::Value) -> String {
    let mut text = String::new();
    for character in json.to_string().chars() {
        if is_control(character) || matches!(character, '\u{feff}' | '\u{fffe}' | '\u{ffff}') {
            text.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            text.push(character);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_step_is_named_after_its_program_or_function() {
        #[track_caller]
        fn check(single: Option<InlinePipeline>, step: &str) {
            let text = single.expect("there is a step").text;
            let pipeline: serde_json::Value = serde_json::from_str(&text).expect("it is JSON");
            let steps = pipeline["steps"].as_object().expect("there are steps");
            assert_eq!(steps.keys().collect::<Vec<_>>(), [step]);
        }
        let argv = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        check(
            Some(command(&argv("/usr/bin/python3.11 fit.py"), json!({}))),
            "python3",
        );
        check(Some(command(&argv("./.hidden"), json!({}))), "command");
        check(Some(command(&argv("fail"), json!({}))), "command");
        check(function("a.b:C.load"), "C load");
        check(function("notebooks/fit.ipynb"), "fit");
        for text in ["report.yaml", "report.load", "a/b:c", ":c", "a b:c"] {
            assert_eq!(function(text), None, "{text}");
        }
    }
}
