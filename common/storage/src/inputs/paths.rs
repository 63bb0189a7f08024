//! Extraction and normalization of paths in shell commands: quotes, escapes, variables and `..`.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use dagmar_common::graph::Task;

/// Characters that end a word unless they are quoted or escaped.
const WORD_DELIMITERS: &str = "|&;<>()`";
/// The characters of variable expansions and globs.
const EXPANSION_CHARS: &[char] = &['$', '*', '?', '[', ']', '{', '}'];

/// Programs that read files which their command line does not mention.
const FILE_SCANNING_PROGRAMS: &[&str] = &[
    "ant",
    "bazel",
    "bun",
    "cargo",
    "cmake",
    "dbt",
    "deno",
    "docker",
    "dvc",
    "fd",
    "find",
    "git",
    "gmake",
    "go",
    "gradle",
    "gradlew",
    "java",
    "julia",
    "just",
    "ls",
    "make",
    "meson",
    "mvn",
    "ninja",
    "node",
    "nox",
    "npm",
    "npx",
    "php",
    "pnpm",
    "podman",
    "rake",
    "rg",
    "ruby",
    "Rscript",
    "sbt",
    "scons",
    "snakemake",
    "task",
    "tox",
    "tree",
    "yarn",
];
/// Keywords and wrappers that can precede the program in a command.
const COMMAND_PREFIXES: &[&str] = &[
    "!", "@make", "do", "elif", "else", "env", "exec", "if", "nice", "nohup", "sudo", "then",
    "time", "timeout", "until", "while", "xargs",
];

pub fn is_separator(c: char) -> bool {
    !c.is_alphanumeric() && !"._-/@+".contains(c)
}

/// Whether a command runs a program that discovers its own inputs, or passes it a whole directory.
pub fn scans_directories(text: &str) -> bool {
    // `$((a * b))` names no files.
    let without_arithmetic = text.split("((").enumerate().map(|(index, segment)| match index {
        0 => segment,
        _ => segment.split_once("))").map_or(segment, |(_, rest)| rest),
    });
    let commands =
        without_arithmetic.flat_map(|part| part.split(['\n', ';', '|', '&', '(', '`', '{']));
    commands.into_iter().any(|command| {
        let words = command.split_whitespace();
        let words = words.map(|word| word.trim_matches(['"', '\'', '@', ')', '}']));
        let is_prefix = |word: &&str| {
            let is_number = word.starts_with(|c: char| c.is_ascii_digit());
            COMMAND_PREFIXES.contains(word)
                || word.contains('=')
                || word.starts_with('-')
                || is_number
        };
        let mut words = words.skip_while(is_prefix);
        let program = words.next().and_then(|program| program.rsplit('/').next());
        program.is_some_and(|program| FILE_SCANNING_PROGRAMS.contains(&program))
            || words.any(|word| matches!(word, "." | "./" | ".." | "*" | "./*" | "**"))
    })
}

/// Expands `~` and the variables whose values are known.
pub fn expand_variables(text: &str, value: &dyn Fn(&str) -> Option<String>) -> String {
    let (mut expanded, mut rest) = (String::new(), text);
    while let Some(at) = rest.find(['$', '~']) {
        let (before, symbol) = (&rest[..at], &rest[at..=at]);
        expanded.push_str(before);
        rest = &rest[at + 1..];
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let (name, after) = match rest.strip_prefix('{').and_then(|tail| tail.split_once('}')) {
            _ if symbol == "~" => ("HOME", rest),
            Some(both) => both,
            None => rest.split_at(rest.find(|c| !is_name(c)).unwrap_or(rest.len())),
        };
        let starts_word = expanded.ends_with(|c: char| c.is_whitespace() || "=:(\"'".contains(c));
        let is_home = (starts_word || expanded.is_empty()) && rest.starts_with('/');
        match value(name).filter(|_| symbol == "$" || is_home) {
            Some(value) => (expanded, rest) = (expanded + &value, after),
            None => expanded.push_str(symbol),
        }
    }
    expanded + rest
}

/// The globs in a command, as (directory, pattern). The directory is empty for a glob inside the
/// project.
pub fn glob_patterns(text: &str) -> BTreeSet<(String, String)> {
    let is_pattern = |word: &String| {
        word.contains(char::is_alphanumeric)
            && word.contains(['*', '?', '['])
            && !word.contains('$')
            && !word.contains(" * ")
    };
    // Nested commands may be quoted.
    let inner = text.split(|c: char| c.is_whitespace() || "\"'`;|&()<>=".contains(c));
    let globs =
        text.lines().flat_map(shell_words).chain(inner.map(str::to_owned)).filter(is_pattern);
    let parts = globs.map(|word| match word.rsplit_once('/') {
        Some((dir, name)) if is_outside(&resolve("", &word)) => (dir.to_owned(), name.to_owned()),
        _ => (String::new(), word),
    });
    parts.collect()
}

/// Removes the targets of `>>`: their content does not affect the command.
pub fn without_appended(text: &str) -> String {
    let mut segments = text.split(">>");
    let mut result = segments.next().unwrap_or_default().to_owned();
    for segment in segments {
        let name = segment.trim_start_matches([' ', '\t']);
        let quoted = name.strip_prefix(['"', '\'']).and_then(|tail| tail.split_once(&name[..1]));
        let rest = match quoted {
            // A variable may have any value.
            Some((inside, _)) if inside.contains(['$', '`']) => name,
            Some((_, rest)) => rest,
            None => name.trim_start_matches(|c| !is_separator(c)),
        };
        result.push_str("; ");
        result.push_str(rest);
    }
    result
}

/// Paths that contain separators, such as `my file.txt`, and fragments of such paths next to a
/// wildcard or a variable.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PathTokens {
    pub names: Vec<String>,
    pub fragments: Vec<String>,
}

impl PathTokens {
    pub fn in_text(text: &str) -> PathTokens {
        let mut tokens = PathTokens::default();
        // An apostrophe in a comment leaves a quote unclosed, and nested quotes hold nested
        // commands. So any text between two quotes may also be a path.
        for line in text.lines() {
            shell_words(line).iter().for_each(|word| tokens.add(word));
            line.split('"').for_each(|segment| tokens.add(segment));
            line.split('\'').for_each(|segment| tokens.add(segment));
        }
        tokens
    }

    /// Adds a word, and the value of `--option=VALUE`.
    pub fn add(&mut self, word: &str) {
        let value = word.split_once('=').map(|(_, value)| value);
        for name in [Some(word), value]
            .into_iter()
            .flatten()
            .filter(|candidate| candidate.contains(is_separator))
        {
            if !name.contains(EXPANSION_CHARS) {
                self.names.push(name.to_owned());
                continue;
            }
            for (index, segment) in name.split(EXPANSION_CHARS).enumerate() {
                let is_variable = |c: char| c.is_alphanumeric() || c == '_';
                let part =
                    if index == 0 { segment } else { segment.trim_start_matches(is_variable) };
                let is_distinctive =
                    part.contains(['.', '/']) && part.contains(char::is_alphanumeric);
                if is_distinctive && part.contains(is_separator) {
                    self.fragments.push(part.trim_start_matches('/').to_owned());
                }
            }
        }
    }
}

/// Splits a line into words with shell quoting rules.
pub fn shell_words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), String::new(), None);
    let mut rest = line.chars();
    while let Some(c) = rest.next() {
        match (c, quote) {
            ('\\', None | Some('"')) => word.extend(rest.next()),
            ('"' | '\'', None) => quote = Some(c),
            (_, Some(open)) if open == c => quote = None,
            (_, None) if c.is_whitespace() || WORD_DELIMITERS.contains(c) => {
                words.push(std::mem::take(&mut word));
            }
            _ => word.push(c),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

/// A relative path without `.` and `..`, and without a slash at its end.
pub fn normal_components(name: &str) -> String {
    let parts = Path::new(name).components().filter_map(|part| match part {
        Component::Normal(part) => part.to_str(),
        _ => None,
    });
    parts.collect::<Vec<_>>().join("/")
}

/// Joins `name` to `base` and normalizes the result lexically. It starts with `..` or `/` only if
/// it is outside the project.
pub fn resolve(base: &str, name: &str) -> String {
    let path = Path::new(base).join(name);
    let mut parts: Vec<&str> = Vec::new();
    for part in path.components() {
        match part {
            Component::ParentDir if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            Component::ParentDir if !path.is_absolute() => parts.push(".."),
            Component::Normal(part) => parts.extend(part.to_str()),
            _ => {}
        }
    }
    format!("{}{}", if path.is_absolute() { "/" } else { "" }, parts.join("/"))
}

/// A resolved path, relative to the directory `base`.
pub fn relative_to(base: &str, path: &str) -> String {
    let base = resolve("", base);
    if path.starts_with('/') || base.is_empty() {
        return path.to_owned();
    }
    let mut base = base.split('/').peekable();
    let mut rest = path.split('/').peekable();
    while base.peek().is_some() && base.peek() == rest.peek() {
        base.next();
        rest.next();
    }
    base.map(|_| "..").chain(rest).collect::<Vec<_>>().join("/")
}

pub fn is_outside(resolved: &str) -> bool {
    resolved.starts_with('/') || resolved == ".." || resolved.starts_with("../")
}

/// A project path, relative to the working directory of a task.
pub(crate) fn relative_to_task(task: &Task, path: &str) -> String {
    relative_to(task.environment.working_dir.as_deref().unwrap_or_default(), path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_parsed_with_shell_quoting() {
        let cases = [
            (r"cat 'my file.txt'", "my file.txt"),
            (r#"cat "it's (1).txt""#, "it's (1).txt"),
            (r"cat my\ file.txt|sort", "my file.txt"),
            (r"cat my' 'file.txt", "my file.txt"),
            (r"cat 'my dir'/a.txt>b", "my dir/a.txt"),
            (r#"x="$(cat "my file.txt")""#, "my file.txt"),
            (r#"sh -c "cat 'a(1).txt'""#, "a(1).txt"),
            (r"tool --in=a\(1\).txt", "a(1).txt"),
            ("don't\ncat 'a b'", "a b"),
            ("it's open('a b.txt')", "a b.txt"),
        ];
        for (text, name) in cases {
            let tokens = PathTokens::in_text(text);
            assert!(tokens.names.iter().any(|token| token == name), "{text}: {tokens:?}");
        }
        let parts = |text: &str| PathTokens::in_text(text).fragments;
        assert!(parts(r#"cat "$dir/my file.txt""#).contains(&"my file.txt".to_owned()));
        assert!(parts(r"cat my\ dir/a*").contains(&"my dir/a".to_owned()));
        assert_eq!(parts(r#"echo "x is $x""#), Vec::<String>::new());
    }

    #[test]
    fn variables_and_the_home_directory_are_expanded() {
        let value = |name: &str| match name {
            "HOME" => Some("/house".to_owned()),
            "d" => Some("data".to_owned()),
            _ => None,
        };
        for (text, expected) in [
            ("cat ~/c $HOME/c a~/c", "cat /house/c /house/c a~/c"),
            ("x=\"$(cat ~/c)\" y=~/d", "x=\"$(cat /house/c)\" y=/house/d"),
            ("cat $d/a ${d}b $e/${f} 5~ $", "cat data/a datab $e/${f} 5~ $"),
        ] {
            assert_eq!(expand_variables(text, &value), expected);
        }
        let tokens = glob_patterns("echo \"x=$(cat /abs/th*.csv)\" *.txt");
        assert!(tokens.contains(&("/abs".to_owned(), "th*.csv".to_owned())), "{tokens:?}");
        assert!(tokens.contains(&(String::new(), "*.txt".to_owned())), "{tokens:?}");
    }

    #[test]
    fn append_targets_are_removed_from_a_command() {
        let cases = [
            ("echo x >> ran; cat a", "echo x ; ; cat a"),
            ("echo x >>'my log'&& cat ran >>ran", "echo x ; && cat ran ; "),
            ("echo x >> \"$log\"", "echo x ; \"$log\""),
            ("cat >> log <<< \"$(cat a)\"", "cat ;  <<< \"$(cat a)\""),
            ("cat a > b", "cat a > b"),
        ];
        for (text, expected) in cases {
            assert_eq!(without_appended(text), expected);
        }
    }

    #[test]
    fn paths_are_resolved_and_made_relative() {
        for (base, name, path) in [
            ("", "./a//b/", "a/b"),
            ("sub", "../d.txt", "d.txt"),
            ("sub", "../../d.txt", "../d.txt"),
            ("", "a/../../b", "../b"),
            ("sub", "/etc/../x", "/x"),
            ("a/b", "../c", "a/c"),
        ] {
            assert_eq!(resolve(base, name), path, "{base} {name}");
            assert_eq!(resolve(base, &relative_to(base, path)), path, "{base} {name}");
        }
        assert_eq!(relative_to("a/b", "a/c/d"), "../c/d");
        assert_eq!(relative_to("a", "a/c"), "c");
        assert!(is_outside("../a") && is_outside("/a") && !is_outside("..a"));
    }
}
