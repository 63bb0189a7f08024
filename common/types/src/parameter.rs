//! Names of parameters, and the environment variables in which a task finds them.
//!
//! A task finds the parameter `rate` in `DAGMAR_PRM_rate`, and usually also in plain `rate`. Magnus
//! and runnable are other workflow engines, whose pipelines and variables Dagmar supports.

use crate::limits::PARAMETER_NAME_BYTES_MAX;

/// The rule of [`is_name`], for messages.
pub const NAME_RULE: &str =
    "names must be at most 255 bytes, without spaces, `=` or control characters";

/// Prefixes of parameters in the environment, in increasing precedence. The first two are those of
/// Magnus and runnable, which only had lowercase names.
pub const PREFIXES: [&str; 3] = ["MAGNUS_PRM_", "RUNNABLE_PRM_", "DAGMAR_PRM_"];

const DAGMAR_PREFIX: &str = "DAGMAR_PRM_";

/// Variables that programs depend on, which a parameter must not replace.
const RESERVED: [&str; 11] = [
    "PATH",
    "HOME",
    "TMPDIR",
    "BASH_ENV",
    "PS4",
    "SHELLOPTS",
    "BASHOPTS",
    "OPTIND",
    "CDPATH",
    "FUNCNEST",
    "GLOBIGNORE",
];

/// Likewise, all variables with these prefixes.
const RESERVED_PREFIXES: [&str; 3] = ["LD_", "PYTHON", "DAGMAR_"];

/// True if `name` can be part of an environment variable and holds no invisible characters.
pub fn is_name(name: &str) -> bool {
    let is_forbidden = |c: char| c.is_control() || c.is_whitespace() || c == '=';
    !name.is_empty() && name.len() <= PARAMETER_NAME_BYTES_MAX && !name.chars().any(is_forbidden)
}

/// True for a name that tasks see only with a prefix and in the parameters file.
pub fn is_reserved(name: &str) -> bool {
    RESERVED.contains(&name)
        || RESERVED_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

/// The hash in the name that the Python SDK makes up for a constant.
pub fn constant_hash(name: &str) -> Option<&str> {
    let hash = name.strip_prefix("_constant_");
    hash.filter(|hash| hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// True for the name of a constant of the pipeline, which users neither see nor set.
pub fn is_hidden(name: &str) -> bool {
    name.starts_with('_')
}

/// True for a variable that a task would read as a parameter.
pub fn is_variable(variable: &str) -> bool {
    PREFIXES.iter().any(|prefix| variable.starts_with(prefix))
}

/// The variable of a parameter.
pub fn variable(name: &str) -> String {
    format!("{DAGMAR_PREFIX}{name}")
}

/// The name of the parameter in `variable` after `prefix`, one of [`PREFIXES`].
///
/// Magnus and runnable only had lowercase names, so `MAGNUS_PRM_Rows` gives `rows`, unless
/// `is_known` says that there is a parameter `Rows`.
pub fn name_after_prefix(
    prefix: &str,
    variable: &str,
    is_known: impl Fn(&str) -> bool,
) -> Option<String> {
    let name = variable.strip_prefix(prefix)?;
    let keeps_case = prefix == DAGMAR_PREFIX || is_known(name);
    Some(if keeps_case {
        name.to_owned()
    } else {
        name.to_lowercase()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_can_be_part_of_a_variable() {
        for name in [
            "x",
            "a-b",
            "naïve",
            "1",
            "PATH",
            &"x".repeat(PARAMETER_NAME_BYTES_MAX),
        ] {
            assert!(is_name(name), "{name}");
        }

        let long = "x".repeat(PARAMETER_NAME_BYTES_MAX + 1);
        for name in ["", " ", "a b", "a=b", "a\0", "a\u{a0}b", &long] {
            assert!(!is_name(name), "{name}");
        }
    }

    #[test]
    fn system_variables_are_reserved() {
        for name in RESERVED
            .into_iter()
            .chain(["LD_PRELOAD", "PYTHONPATH", "DAGMAR_RUN"])
        {
            assert!(is_reserved(name), "{name}");
        }
        for name in ["path", "HOMES", "LD", "python", "MY_PATH", "x"] {
            assert!(!is_reserved(name), "{name}");
        }
    }

    #[test]
    fn names_after_magnus_prefixes_are_lowercased() {
        #[track_caller]
        fn check(variable: &str, expected: Option<&str>) {
            let names = PREFIXES
                .iter()
                .filter_map(|prefix| name_after_prefix(prefix, variable, |name| name == "Known"));
            assert_eq!(
                names.collect::<Vec<_>>(),
                Vec::from_iter(expected),
                "{variable}"
            );
            assert_eq!(is_variable(variable), expected.is_some(), "{variable}");
        }
        check("DAGMAR_PRM_Rows", Some("Rows"));
        check("MAGNUS_PRM_Rows", Some("rows"));
        check("RUNNABLE_PRM_Known", Some("Known"));
        check("MAGNUS_PRM_", Some(""));
        check("MAGNUS_TRACK_x", None);
        check("x_MAGNUS_PRM_x", None);
    }
}
