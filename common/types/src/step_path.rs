//! The one spelling of a step's path: `each[3].fit`.
//!
//! A path alternates between the name of a step and the key of one of its frames. The index of an
//! item or an iteration is written in brackets, and any other key after a dot: `both.left.fit`,
//! `outer[1].inner[2].fit`. `each[*].fit` stands for the step in every item.
//!
//! The engine identifies steps by dot paths (`each.3.fit`), which are also the keys and the
//! `internal_name`s of the run log, as in Magnus. Rust types hold dot paths. Messages, variables,
//! sinks and the protobuf messages of the API hold step paths, and convert with these functions.

use std::sync::Arc;

use crate::error::{Code, Error, sanitize, shell_quote};

const WILDCARD: &str = "*";

/// Characters that have a meaning in `RUN/MAP[INDEX].STEP:ATTEMPT`, and their escapes. Names never
/// contain `%`.
const ESCAPES: [(char, &str); 3] = [('[', "%5B"), (']', "%5D"), (':', "%3A")];

/// Formats a dot path: `each.3.fit` as `each[3].fit`.
pub fn format_step_path(dot_path: &str) -> String {
    let mut path = String::with_capacity(dot_path.len() + 2);
    for (position, part) in dot_path.split('.').enumerate() {
        let is_frame_key = position % 2 == 1;
        if is_frame_key {
            path += &format_frame_key(part);
            continue;
        }
        if position > 0 {
            path.push('.');
        }
        push_name(&mut path, part);
    }
    path
}

/// Formats a step of a run as commands accept it: `etl-7/each[3].fit`.
pub fn format_step_reference(run: impl std::fmt::Display, dot_path: &str) -> String {
    format!("{run}/{}", format_step_path(dot_path))
}

/// The flags with which `retry` reruns the steps at some dot paths: `--step each --step load`. They
/// name top-level steps, because `--step` takes no wildcards.
pub fn step_flags<'a>(dot_paths: impl IntoIterator<Item = &'a str>) -> String {
    let mut flags = Vec::new();
    for path in dot_paths {
        let top_level = path.split('.').next().unwrap_or(path);
        let flag = format!("--step {}", shell_quote(&format_step_path(top_level)));
        if !flags.contains(&flag) {
            flags.push(flag);
        }
    }
    flags.join(" ")
}

/// What a frame appends to the path of its composite: `[3]` or `.left`.
pub fn format_frame_key(key: &str) -> String {
    // The round trip keeps a branch named `01` from being taken for an index.
    let is_index = key
        .parse::<u32>()
        .is_ok_and(|index| index.to_string() == key);
    if is_index || key == WILDCARD {
        return format!("[{key}]");
    }
    let mut suffix = ".".to_owned();
    push_name(&mut suffix, key);
    suffix
}

fn push_name(path: &mut String, name: &str) {
    // A colon is ambiguous only before a number, which would be read as an attempt.
    let ends_like_attempt = name
        .rsplit_once(':')
        .is_some_and(|(_, number)| number.parse::<u32>().is_ok());
    for character in name.chars() {
        match ESCAPES.iter().find(|(symbol, _)| *symbol == character) {
            Some((symbol, escape)) if *symbol != ':' || ends_like_attempt => path.push_str(escape),
            _ => path.push(character),
        }
    }
}

/// Converts a step path from a user or a client to a dot path. Rejects every other spelling.
pub fn parse_step_path(path: &str) -> Result<String, Error> {
    // `to_dot_path` accepts anything, so a path is valid only if formatting brings it back.
    let dot_path = to_dot_path(path);
    let expected = format_step_path(&dot_path);
    let has_empty_name = !path.is_empty() && dot_path.split('.').any(str::is_empty);
    if !has_empty_name && unescape(&expected) == unescape(path) {
        return Ok(dot_path);
    }

    let error = Error::new(
        Code::Usage,
        format!("invalid step path `{}`", sanitize(path)),
    );
    // Suggest `each[3].fit` for `each.3.fit`, but no spelling that drops the user's brackets.
    let keeps_brackets = expected.matches('[').count() >= path.matches('[').count();
    Err(if keeps_brackets && !has_empty_name {
        error.with_help(format!("write it as {}", shell_quote(&sanitize(&expected))))
    } else {
        error
            .with_detail("use MAP[INDEX].STEP for a map item, or PARALLEL.BRANCH.STEP for a branch")
            .with_detail("in a name, write `[` as %5B and `]` as %5D")
    })
}

/// The inverse of [`format_step_path`], for paths that it has produced.
pub fn to_dot_path(path: &str) -> String {
    unescape(&path.replace('[', ".").replace(']', ""))
}

fn unescape(path: &str) -> String {
    if !path.contains('%') {
        return path.to_owned();
    }
    let mut unescaped = path.to_owned();
    for (symbol, escape) in ESCAPES {
        let symbol = symbol.to_string();
        unescaped = unescaped
            .replace(escape, &symbol)
            .replace(&escape.to_lowercase(), &symbol);
    }
    unescaped
}

/// The path of a step with `*` in place of the numbers of items and iterations.
pub fn wildcard_path(path: &str) -> String {
    let mut parts = Vec::new();
    for (index, part) in path.split('.').enumerate() {
        // Names of steps alternate with keys of frames, as in `each.3.fit`.
        let is_frame_key = index % 2 == 1;
        let is_number = part.bytes().all(|byte| byte.is_ascii_digit());
        parts.push(if is_frame_key && is_number { "*" } else { part });
    }
    parts.join(".")
}

/// The dot path that names the log of a rank.
pub fn rank_path(step: &str, rank: usize) -> Arc<str> {
    format!("{step}.{rank}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_survive_a_round_trip() {
        for (dot_path, path) in [
            ("", ""),
            ("fit", "fit"),
            ("each.3", "each[3]"),
            ("each.3.fit", "each[3].fit"),
            ("each.*.fit", "each[*].fit"),
            ("each.all.reducer", "each.all.reducer"),
            (
                "both.left.outer.10.inner.0.fit",
                "both.left.outer[10].inner[0].fit",
            ),
            // Only the keys of frames are indices, and only in their shortest form.
            ("1.2.3", "1[2].3"),
            ("each.0.*", "each[0].*"),
            ("agent.007.fit", "agent.007.fit"),
            ("load: all", "load: all"),
            ("p:1.3.a[0]", "p%3A1[3].a%5B0%5D"),
        ] {
            assert_eq!(format_step_path(dot_path), path);
            assert_eq!(parse_step_path(path).as_deref(), Ok(dot_path));
        }
        assert_eq!(parse_step_path("load%3a all").as_deref(), Ok("load: all"));
    }

    #[test]
    fn other_spellings_are_rejected_with_the_right_one() {
        for (path, expected) in [
            ("each.3.fit", "each[3].fit"),
            ("a[1].b.2", "a[1].b[2]"),
            ("each.*.fit", "each[*].fit"),
            ("each[3", "each[3]"),
        ] {
            let message = format!("invalid step path `{path}`");
            let error = Error::new(Code::Usage, message);
            let error = error.with_help(format!("write it as '{expected}'"));
            assert_eq!(parse_step_path(path), Err(error));
        }
    }

    #[test]
    fn brackets_hold_only_indices() {
        for path in [
            "each[b.csv].fit",
            "both[left].fit",
            "both.left[1]",
            "[1]",
            "a[1]b",
            "a[]",
        ] {
            let error = format!("{:?}", parse_step_path(path).unwrap_err());
            assert!(error.contains("MAP[INDEX].STEP"), "{path}: {error}");
        }
    }
}
