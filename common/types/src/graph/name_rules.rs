//! Which names are valid for steps, environment variables, container images and pools.

use crate::limits::{IMAGE_BYTES_MAX, POOL_NAME_BYTES_MAX, STEP_NAME_BYTES_MAX};
use crate::parameter;

/// Why a text cannot be the name of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepNameError {
    Empty,
    TooLong,
    /// `.` separates the names in a path, and `%` starts an escape there, such as `%5B` for `[`.
    Separator(char),
    Control(char),
    Bidirectional(char),
}

/// Variables that describe an attempt, as Magnus and runnable name them.
const ATTEMPT_VARIABLES: [&str; 7] = [
    "MAGNUS_RUN_ID",
    "MAGNUS_RUN_TAG",
    "MAGNUS_STEP_ATTEMPT",
    "MAGNUS_MAP_VARIABLE",
    "RUNNABLE_RUN_ID",
    "RUNNABLE_RUN_TAG",
    "RUNNABLE_STEP_ATTEMPT",
];

/// Lists the directories in which Python functions look for modules after their step's directory.
pub const PYTHON_PATH_VARIABLE: &str = "DAGMAR_PYTHONPATH";

/// True if `env` may set this variable. It may not set those through which Dagmar passes parameters
/// or describes an attempt.
pub fn is_env_name(name: &str) -> bool {
    let is_internal = name.starts_with("DAGMAR_") && name != PYTHON_PATH_VARIABLE;
    let is_reserved =
        is_internal || ATTEMPT_VARIABLES.contains(&name) || parameter::is_variable(name);
    !name.is_empty() && !name.contains(['=', '\0']) && !is_reserved
}

/// True if `name` can name an image, such as `python:3.12` or `host:5000/team/tool@sha256:…`. The
/// container engine checks the exact rules.
pub fn is_image(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:/@".contains(c);
    // An Apptainer image is a file. No name may start with `-`, which would make it an option.
    let is_path = name.starts_with(['/', '.']) && name.ends_with(".sif");
    name.len() <= IMAGE_BYTES_MAX
        && (is_path || name.starts_with(|first: char| first.is_ascii_alphanumeric()))
        && name.chars().all(is_allowed)
}

/// The rule of [`is_pool_name`], for messages.
pub const POOL_NAME_RULE: &str =
    "use at most 128 letters, digits, `-`, `_` and `.`, starting with a letter or digit";

/// True if `name` can be the name of a pool or a mutex, which may become the name of a file.
pub fn is_pool_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || "-_.".contains(c);
    name.starts_with(char::is_alphanumeric)
        && name.len() <= POOL_NAME_BYTES_MAX
        && name.chars().all(is_allowed)
}

/// Checks that a name can be part of a step path, and cannot disturb the text around it.
pub fn check_step_name(name: &str) -> Result<(), StepNameError> {
    if name.is_empty() {
        return Err(StepNameError::Empty);
    }
    if name.len() > STEP_NAME_BYTES_MAX {
        return Err(StepNameError::TooLong);
    }

    for c in name.chars() {
        match c {
            '.' | '%' => return Err(StepNameError::Separator(c)),
            '\u{061c}'
            | '\u{200e}'
            | '\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => return Err(StepNameError::Bidirectional(c)),
            // The line and paragraph separators break lines without being control characters.
            '\u{2028}' | '\u{2029}' => return Err(StepNameError::Control(c)),
            _ if c.is_control() => return Err(StepNameError::Control(c)),
            _ => {}
        }
    }
    Ok(())
}
