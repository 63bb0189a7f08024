//! Exports of a script: exported `*_PRM_*` variables that become outputs.
//!
//! The shell that runs the script writes its exported variables to a file when it exits, with
//! builtins alone. For that, [`PREAMBLE`] is put in front of the script's first line, so that line
//! numbers and messages stay as they are.

use std::borrow::Cow;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};

use dagmar_daemon::clock;
use dagmar_storage::files;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{ParameterKinds, Return};
use dagmar_types::ids::Digest;
use dagmar_types::large_value;
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::parameter::{self, PREFIXES};
use dagmar_types::scope::Scope;
use dagmar_types::step_metrics::{self, MetricRecord};
use dagmar_types::value::Value;

use super::output_error::{BadOutput, OutputLocation};
use super::shell_words::Commands;
use crate::host::run_as;

/// An EXIT trap that writes the exports, and an alias for `trap` that keeps it.
///
/// If the script sets an EXIT trap of its own, ours runs before it, in case it never returns, and
/// again after it. The exit status is preserved, and `set -x` shows nothing of this.
///
/// If the exports cannot be written, as on a full disk, the trap leaves an empty file. A script
/// that ends without the trap leaves [`UNTOUCHED`].
///
/// The text works in dash and bash, with any `set` options, IFS and umask that the script leaves
/// behind. Traps in subshells are not touched. After `exec` there are no exports.
const PREAMBLE: &str = concat!(
    // DAGMAR_LINE is a newline: the default IFS without its space and its tab.
    "DAGMAR_EXPORTS=$DAGMAR_OUTPUT.exports;DAGMAR_LINE=${IFS#??};",
    // Our trap. `&&:` keeps `set -e` from acting on the status, and the redirection hides `set -x`.
    "DAGMAR_END='{ dagmar_end&&:;} 2>/dev/null';",
    // The same at the very end, where it fails a script that cannot even empty the file.
    r#"DAGMAR_LAST=$DAGMAR_END';{ [ $? != 0 ]||[ -w "$DAGMAR_EXPORTS" ];} 2>/dev/null||"#,
    r#"{ echo "dagmar: cannot write the outputs to $DAGMAR_EXPORTS">&2;exit 125;}';"#,
    // Writes the exports, or else empties their file, and returns the status that it found.
    r#"dagmar_end(){ set -- "$?";{ \export -p;}>|"$DAGMAR_EXPORTS"||{ :;}>|"$DAGMAR_EXPORTS"||:;"#,
    r#"return "$1";};"#,
    // Stands in for `trap`: sets the trap, and calls `dagmar_both` if it is one for EXIT.
    r#"dagmar_trap(){ trap "$@"||return;for DAGMAR_WORD do case $DAGMAR_WORD in "#,
    r#"0|EXIT|exit|SIGEXIT)dagmar_both "$@";return;;esac;done;};"#,
    // Combines the two EXIT traps, except in a subshell, whose real pid differs from `$$`.
    r#"dagmar_both(){ IFS=' ' read -r DAGMAR_PID DAGMAR_WORD 2>/dev/null </proc/self/stat"#,
    r#"&&[ "$DAGMAR_PID" = "$$" ]||return 0;[ "$1" != -- ]||shift;"#,
    // An option such as `-p` sets no trap. A reset such as `trap - EXIT` becomes the action `:`.
    "case $1 in -?*)return;;-|EXIT|exit|SIGEXIT|[0-9]|[0-9][0-9])set -- :;;esac;",
    r#"trap "$DAGMAR_END;$1$DAGMAR_LINE$DAGMAR_LAST" EXIT;};"#,
    r#"alias trap=dagmar_trap;trap "$DAGMAR_LAST" EXIT; "#,
);

/// The content of the exports file before the script starts: a comment without exports.
pub const UNTOUCHED: &str = "# not written\n";

/// Words that a script needs to export anything; without them it gets no preamble.
const EXPORT_HINTS: [&str; 7] = [
    "_PRM_", "eval", "export", "read", "source", "declare", "typeset",
];

/// Adds the preamble to a script that needs it, and returns whether it did. Variables in `returns`
/// are collected with or without an `export`.
pub fn with_preamble<'a>(script: &'a str, returns: &[Return]) -> (Cow<'a, str>, bool) {
    if returns.is_empty() && !may_export(script) {
        return (Cow::Borrowed(script), false);
    }
    let declared: Vec<&str> = returns
        .iter()
        .map(|entry| &*entry.name)
        .filter(|name| is_variable_name(name))
        .collect();
    let preamble = if declared.is_empty() {
        Cow::Borrowed(PREAMBLE)
    } else {
        let exporting = format!("{{ \\export {};\\export -p;}}", declared.join(" "));
        Cow::Owned(PREAMBLE.replacen(r"{ \export -p;}", &exporting, 1))
    };

    let start = script.len() - script.trim_start_matches([' ', '\t', '\n']).len();
    let (blank, text) = script.split_at(start);
    // The shell expands an alias only after the line that defines it, so a `trap` at the start of
    // the script is replaced here.
    let result = match text.strip_prefix("trap") {
        Some(rest) if rest.starts_with([' ', '\t']) => {
            format!("{preamble}{blank}dagmar_trap{rest}")
        }
        // For a `trap` later in the first line, the script moves down by a line. Correct exports
        // matter more than line numbers.
        _ if script
            .lines()
            .next()
            .is_some_and(|line| line.contains("trap")) =>
        {
            format!("{preamble}\n{script}")
        }
        _ => format!("{preamble}{script}"),
    };
    (Cow::Owned(result), true)
}

/// Whether a shell accepts the name as a variable.
pub fn is_variable_name(name: &str) -> bool {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    !name.starts_with(|first: char| first.is_ascii_digit()) && name.bytes().all(is_word)
}

fn may_export(script: &str) -> bool {
    let ends_word = |character: char| character.is_whitespace() || ";&|(){}`".contains(character);
    EXPORT_HINTS.iter().any(|hint| script.contains(hint))
        || script.split(ends_word).any(|word| word == ".")
}

/// The file that the shell writes its exports to, beside `$DAGMAR_OUTPUT`.
pub fn exports_path(output: &Path) -> PathBuf {
    let mut name = output.as_os_str().to_owned();
    name.push(".exports");
    name.into()
}

/// Creates a file of the task user in place of whatever is there. A link from a step is not
/// followed.
pub fn recreate(path: &Path) -> io::Result<fs::File> {
    files::remove_if_exists(path).map_err(io::Error::other)?;
    let file = fs::File::create_new(path)?;
    if let Some(user) = run_as::current() {
        // Use the descriptor, because a step may have replaced the file at the path by now.
        fchown(&file, Some(user.uid), Some(user.gid))?;
    }
    Ok(file)
}

/// Creates the exports file of a script, so that a full disk cannot pass for a script without
/// exports.
pub fn create_file(output: &Path) -> io::Result<()> {
    recreate(&exports_path(output))?.write_all(UNTOUCHED.as_ref())
}

/// Whether a variable still has the text that the step was given.
fn is_unchanged(value: &Value, text: &[u8]) -> bool {
    match large_value::as_reference(value) {
        Some(stored) => stored == Digest::of(text),
        None => value.raw_json().as_bytes() == text,
    }
}

/// Returns the exported parameters whose text differs from `parameters`, and the variables that
/// the script `returns`, by name.
pub fn outputs(
    exports: &[u8],
    parameters: &Scope,
    returns: &[Return],
    kinds: &ParameterKinds,
) -> Result<SortedMap<String, OutputValue>, BadOutput> {
    // The file starts as `UNTOUCHED`, so it is empty only after a failed write.
    if exports.is_empty() {
        return Err(OutputLocation::Exports.error("write failed; the disk may be full"));
    }

    let mut changed = SortedMap::new();
    let exported = parse_variables(exports, returns)?;
    // The prefixes are in increasing precedence, so a later one overwrites an earlier one.
    for prefix in PREFIXES {
        for (variable, text) in &exported {
            let is_known = |name: &str| parameters.get(name).is_some();
            let name = parameter::name_after_prefix(prefix, variable, is_known);
            let Some(name) = name.filter(|name| !name.is_empty()) else {
                continue;
            };

            // `export -p` also lists the parameters that the step was given, which are no outputs.
            if parameters
                .get(&name)
                .is_some_and(|value| is_unchanged(value, text))
            {
                continue;
            }

            let output = exported_parameter(&name, variable, text, kinds)?;
            changed.insert(name, output);
        }
    }

    for Return { name, .. } in returns {
        let Some(text) = exported.get(name) else {
            continue;
        };
        let output = OutputValue {
            name: name.as_str().into(),
            value: kinds.parse(name, text_of(name, text)?),
            source: OutputSource::File,
        };
        changed.insert(name.clone(), output);
    }
    Ok(changed)
}

fn exported_parameter(
    name: &str,
    variable: &str,
    bytes: &[u8],
    kinds: &ParameterKinds,
) -> Result<OutputValue, BadOutput> {
    if !parameter::is_name(name) {
        let reason = format!("invalid parameter name: {}", parameter::NAME_RULE);
        return Err(OutputLocation::Variable(variable.to_owned()).error(reason));
    }
    Ok(OutputValue {
        name: name.into(),
        value: kinds.parse_variable(name, text_of(variable, bytes)?),
        source: OutputSource::Variable,
    })
}

fn text_of<'a>(variable: &str, bytes: &'a [u8]) -> Result<&'a str, BadOutput> {
    let reason = "invalid UTF-8; a parameter must be text or JSON";
    str::from_utf8(bytes).map_err(|_| OutputLocation::Variable(variable.to_owned()).error(reason))
}

/// The `*_TRACK_*` variables of a script, in the order of their steps.
pub fn metrics(exports: &[u8]) -> Vec<MetricRecord<'static>> {
    if !String::from_utf8_lossy(exports).contains("_TRACK_") {
        return Vec::new();
    }
    let exported = parse_variables(exports, &[]).unwrap_or_default();
    let now = clock::wall();
    let mut records: Vec<_> = exported
        .iter()
        .filter_map(|(variable, text)| {
            MetricRecord::from_variable(variable, &String::from_utf8_lossy(text), now)
        })
        .collect();
    records.sort_by_key(|record| record.step);
    records
}

/// Parses the exports of a shell: variables of parameters and metrics and those in `returns`, with
/// their texts.
fn parse_variables(
    exports: &[u8],
    returns: &[Return],
) -> Result<SortedMap<String, Vec<u8>>, BadOutput> {
    let mut exported = SortedMap::new();
    for command in Commands::new(exports) {
        let Ok(words) = command else {
            let reason = "cannot be parsed; write outputs to $DAGMAR_OUTPUT instead";
            return Err(OutputLocation::Exports.error(reason));
        };

        let Some(assignment) = Assignment::parse(&words) else {
            continue;
        };
        let name = assignment.name;

        let is_reserved = parameter::is_variable(name) || step_metrics::is_variable(name);
        if is_reserved || returns.iter().any(|entry| entry.name == name) {
            if assignment.is_array {
                let reason = "shell arrays are not supported; write JSON to $DAGMAR_OUTPUT, \
                              such as `echo \"names=[1, 2]\" >> \"$DAGMAR_OUTPUT\"`";
                return Err(OutputLocation::Variable(name.to_owned()).error(reason));
            }
            exported.insert(name.to_owned(), assignment.text.to_vec());
        }
    }
    Ok(exported)
}

/// One command in the output of `export -p`: `export name=text` or `declare -x name=text`.
struct Assignment<'a> {
    name: &'a str,
    text: &'a [u8],
    /// Bash writes `declare -ax` for an array, and `declare -Ax` for an associative one.
    is_array: bool,
}

impl<'a> Assignment<'a> {
    /// None if the variable has no value, or its name is not UTF-8.
    fn parse(words: &'a [Vec<u8>]) -> Option<Self> {
        let (_builtin, arguments) = words.split_first()?;
        let flags = arguments.first()?.strip_prefix(b"-").unwrap_or_default();
        let word = arguments.iter().find(|word| !word.starts_with(b"-"))?;
        let equals = word.iter().position(|byte| *byte == b'=')?;
        Some(Assignment {
            name: std::str::from_utf8(&word[..equals]).ok()?,
            text: &word[equals + 1..],
            is_array: flags.contains(&b'a') || flags.contains(&b'A'),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dagmar_types::limits::{COMMAND_ARGUMENT_BYTES_MAX, SCRIPT_BYTES_MAX};
    use dagmar_types::parameter_kind::ParameterKind;
    use dagmar_types::scope::ValueView;
    use dagmar_types::value::Value;

    use super::*;

    fn test_parameters() -> Scope {
        let values = [("x", "1"), ("Big", "true"), ("text", "\"a b\"")];
        let overlay = values
            .iter()
            .fold(ValueView::default(), |view, (name, value)| {
                view.with(&Arc::from(*name), 0, Value::infer(value))
            });
        Scope {
            overlay,
            base: None,
        }
    }

    fn kinds() -> ParameterKinds {
        [("version".to_owned(), ParameterKind::Text)]
            .into_iter()
            .collect()
    }

    #[track_caller]
    fn check(exports: &[u8], expected: &[(&str, &str)]) {
        let changed = outputs(exports, &test_parameters(), &[], &kinds()).unwrap();
        let changed: Vec<_> = changed
            .values()
            .map(|entry| (&*entry.name, entry.value.raw_json()))
            .collect();
        assert_eq!(changed, expected);
    }

    #[track_caller]
    fn assert_rejected(exports: &[u8], message: &str) {
        let error = outputs(exports, &test_parameters(), &[], &kinds())
            .unwrap_err()
            .to_string();
        assert!(error.starts_with(message), "{error}");
    }

    #[test]
    fn a_changed_variable_is_an_output() {
        check(b"export HOME='/root'\nexport MAGNUS_PRM_x='1'\n", &[]);
        check(
            b"export MAGNUS_PRM_text='\"a b\"'\nexport DAGMAR_PRM_x='1'",
            &[],
        );
        check(
            b"export MAGNUS_PRM_x='2'\nexport DAGMAR_PRM_x='1'\n",
            &[("x", "2")],
        );
        check(b"export MAGNUS_PRM_text='a b'\n", &[("text", "\"a b\"")]);
        check(
            b"declare -x RUNNABLE_PRM_y=\"[1,\n2]\"\nexport MAGNUS_PRM_z\n",
            &[("y", "[1, 2]")],
        );
        check(b"export MAGNUS_PRM_=1\nexport JUNK=\xff\n", &[]);
        check(b"export MAGNUS_TRACK_m='1'\n", &[]);
    }

    #[test]
    fn tracked_variables_are_ordered_by_step() {
        let exports = b"export MAGNUS_TRACK_m_STEP_10='1'\nexport MAGNUS_TRACK_m_STEP_9='2'\n";
        let steps: Vec<_> = metrics(exports).iter().map(|record| record.step).collect();
        assert_eq!(steps, [Some(9), Some(10)]);
    }

    #[test]
    fn a_declared_variable_is_an_output_changed_or_not() {
        let name = |name: &str| Return::named(name);
        let exports = b"export text='a b'\nexport new='{\"a\":1}'\nexport other=1\nexport unset\n";
        let returns = [name("text"), name("new"), name("unset")];
        let actual = outputs(exports, &test_parameters(), &returns, &kinds()).unwrap();
        let actual: Vec<_> = actual
            .values()
            .map(|entry| (&*entry.name, entry.value.raw_json(), entry.source))
            .collect();
        use OutputSource::File;
        assert_eq!(
            actual,
            [("new", "{\"a\": 1}", File), ("text", "\"a b\"", File)]
        );

        let (script, has_preamble) = with_preamble("x=1", &returns);
        assert!(
            has_preamble && script.contains(r"\export text new unset;\export -p"),
            "{script}"
        );
    }

    #[test]
    fn a_shell_array_is_rejected() {
        let array = b"declare -ax v=([0]=\"1\" [1]=\"2\")\n";
        let error =
            outputs(array, &test_parameters(), &[Return::named("v")], &kinds()).unwrap_err();
        assert!(
            error.to_string().starts_with("variable v: shell arrays"),
            "{error}"
        );
        check(array, &[]);
    }

    #[test]
    fn a_declared_text_keeps_its_digits_and_loses_its_quotes() {
        check(
            b"export MAGNUS_PRM_version='1.10'\n",
            &[("version", "\"1.10\"")],
        );
        check(
            b"export MAGNUS_PRM_version='\"1.10\"'\n",
            &[("version", "\"1.10\"")],
        );
        check(
            b"export MAGNUS_PRM_sha='12e4567'\n",
            &[("sha", "\"12e4567\"")],
        );
    }

    #[test]
    fn an_empty_file_means_that_the_exports_could_not_be_written() {
        check(UNTOUCHED.as_bytes(), &[]);
        assert_rejected(b"", "exported variables: write failed");
    }

    #[test]
    fn the_prefix_dagmar_wins_over_others() {
        let exports = b"export DAGMAR_PRM_x=4\nexport RUNNABLE_PRM_x=3\nexport MAGNUS_PRM_x=2\n";
        check(exports, &[("x", "4")]);
        check(&exports[22..], &[("x", "3")]);
    }

    #[test]
    fn uppercase_variables_match_lowercase_parameters() {
        check(
            b"export MAGNUS_PRM_ROWS=1\nexport DAGMAR_PRM_Ours=2",
            &[("Ours", "2"), ("rows", "1")],
        );
        check(b"export MAGNUS_PRM_Big=false\n", &[("Big", "false")]);
    }

    #[test]
    fn an_invalid_export_is_named() {
        assert_rejected(
            b"export MAGNUS_PRM_x=\xff\n",
            "variable MAGNUS_PRM_x: invalid UTF-8",
        );
        let long = format!("export DAGMAR_PRM_{}=1\n", "y".repeat(300));
        assert_rejected(long.as_bytes(), "variable DAGMAR_PRM_yyyy");
        assert_rejected(
            b"export MAGNUS_PRM_x='1",
            "exported variables: cannot be parsed",
        );
    }

    #[test]
    fn only_scripts_that_may_export_get_the_preamble() {
        let has_preamble = |script| with_preamble(script, &[]).1;
        for script in [
            "/bin/true",
            "echo \"rows=$x\" >> \"$DAGMAR_OUTPUT\"",
            "python3 a.py ./b.c",
        ] {
            assert!(!has_preamble(script), "{script}");
        }

        for script in [
            "export MAGNUS_PRM_x=1",
            "cd a;. ./b",
            "eval \"$code\"",
            "set -a\n. x",
        ] {
            assert!(has_preamble(script), "{script}");
        }
    }

    #[test]
    fn the_preamble_is_one_line_and_fits_in_front_of_the_longest_script() {
        assert!(!PREAMBLE.contains('\n'));
        assert!(
            PREAMBLE.len() + "\ndagmar_".len() + SCRIPT_BYTES_MAX <= COMMAND_ARGUMENT_BYTES_MAX
        );
    }
}
