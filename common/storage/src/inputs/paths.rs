//! Names of files as texts spell them: within quotes, behind backslashes, and with `..`.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use dagmar_common::graph::Task;

/// Characters that end a word where no quote and no backslash protects them.
const ENDS: &str = "|&;<>()`";
/// The beginnings of variables, and wildcards.
const OPEN: &[char] = &['$', '*', '?', '[', ']', '{', '}'];

/// Programs that look for files which no command names.
const SEARCHING: &[&str] = &[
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
/// Words that stand before the name of a program.
const BEFORE: &[&str] = &[
    "!", "@make", "do", "elif", "else", "env", "exec", "if", "nice", "nohup", "sudo", "then",
    "time", "timeout", "until", "while", "xargs",
];

pub fn is_separator(one: char) -> bool {
    !one.is_alphanumeric() && !"._-/@+".contains(one)
}

/// Whether a command starts a program that looks for its files itself, or gives it a whole folder.
pub fn looks_around(text: &str) -> bool {
    // `$((a * b))` names no files.
    let without_sums = text.split("((").enumerate().map(|(place, piece)| match place {
        0 => piece,
        _ => piece.split_once("))").map_or(piece, |(_, rest)| rest),
    });
    let commands = without_sums.flat_map(|it| it.split(['\n', ';', '|', '&', '(', '`', '{']));
    commands.into_iter().any(|command| {
        let words = command.split_whitespace();
        let words = words.map(|word| word.trim_matches(['"', '\'', '@', ')', '}']));
        let is_before = |word: &&str| {
            let is_number = word.starts_with(|one: char| one.is_ascii_digit());
            BEFORE.contains(word) || word.contains('=') || word.starts_with('-') || is_number
        };
        let mut words = words.skip_while(is_before);
        let program = words.next().and_then(|program| program.rsplit('/').next());
        program.is_some_and(|program| SEARCHING.contains(&program))
            || words.any(|word| matches!(word, "." | "./" | ".." | "*" | "./*" | "**"))
    })
}

/// A command with the values of its variables, as far as they are known, and the home directory
/// in place of `~`.
pub fn expanded(text: &str, value: &dyn Fn(&str) -> Option<String>) -> String {
    let (mut whole, mut rest) = (String::new(), text);
    while let Some(at) = rest.find(['$', '~']) {
        let (before, symbol) = (&rest[..at], &rest[at..=at]);
        whole.push_str(before);
        rest = &rest[at + 1..];
        let is_name = |one: char| one.is_ascii_alphanumeric() || one == '_';
        let (name, after) = match rest.strip_prefix('{').and_then(|it| it.split_once('}')) {
            _ if symbol == "~" => ("HOME", rest),
            Some(both) => both,
            None => rest.split_at(rest.find(|one| !is_name(one)).unwrap_or(rest.len())),
        };
        let begins_word =
            whole.ends_with(|one: char| one.is_whitespace() || "=:(\"'".contains(one));
        let is_home = (begins_word || whole.is_empty()) && rest.starts_with('/');
        match value(name).filter(|_| symbol == "$" || is_home) {
            Some(value) => (whole, rest) = (whole + &value, after),
            None => whole.push_str(symbol),
        }
    }
    whole + rest
}

/// The words in whose place a shell puts names of files: the folder of each, and the pattern there.
/// A pattern inside of the project stands whole.
pub fn patterns(text: &str) -> BTreeSet<(String, String)> {
    let is_pattern = |word: &String| {
        word.contains(char::is_alphanumeric)
            && word.contains(['*', '?', '['])
            && !word.contains('$')
            && !word.contains(" * ")
    };
    // Commands in other commands may stand in quotes.
    let inner = text.split(|one: char| one.is_whitespace() || "\"'`;|&()<>=".contains(one));
    let all = text.lines().flat_map(words).chain(inner.map(str::to_owned)).filter(is_pattern);
    let parts = all.map(|word| match word.rsplit_once('/') {
        Some((folder, name)) if leads_out(&resolved("", &word)) => {
            (folder.to_owned(), name.to_owned())
        }
        _ => (String::new(), word),
    });
    parts.collect()
}

/// A command without the names of files to which it appends: it does the same whatever they hold.
pub fn without_appended(text: &str) -> String {
    let mut pieces = text.split(">>");
    let mut kept = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let name = piece.trim_start_matches([' ', '\t']);
        let quoted = name.strip_prefix(['"', '\'']).and_then(|it| it.split_once(&name[..1]));
        let rest = match quoted {
            // A variable may have any value.
            Some((inside, _)) if inside.contains(['$', '`']) => name,
            Some((_, rest)) => rest,
            None => name.trim_start_matches(|one| !is_separator(one)),
        };
        kept.push_str("; ");
        kept.push_str(rest);
    }
    kept
}

/// Names with separators in them, such as `my file.txt`, and parts of such names beside a wildcard
/// or a variable.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PathTokens {
    pub names: Vec<String>,
    pub parts: Vec<String>,
}

impl PathTokens {
    pub fn in_text(text: &str) -> PathTokens {
        let mut found = PathTokens::default();
        // An apostrophe in a comment opens a quote that nobody closes, and quotes in quotes hold
        // commands of their own. So whatever stands between two quotes may be a name, too.
        for line in text.lines() {
            words(line).iter().for_each(|word| found.add(word));
            line.split('"').for_each(|piece| found.add(piece));
            line.split('\'').for_each(|piece| found.add(piece));
        }
        found
    }

    /// Adds a whole name, or one behind `--option=`.
    pub fn add(&mut self, word: &str) {
        let value = word.split_once('=').map(|(_, value)| value);
        for name in [Some(word), value].into_iter().flatten().filter(|it| it.contains(is_separator))
        {
            if !name.contains(OPEN) {
                self.names.push(name.to_owned());
                continue;
            }
            for (place, piece) in name.split(OPEN).enumerate() {
                let is_variable = |one: char| one.is_alphanumeric() || one == '_';
                let part = if place == 0 { piece } else { piece.trim_start_matches(is_variable) };
                let is_telling = part.contains(['.', '/']) && part.contains(char::is_alphanumeric);
                if is_telling && part.contains(is_separator) {
                    self.parts.push(part.trim_start_matches('/').to_owned());
                }
            }
        }
    }
}

/// The words of a line, as a shell takes them.
pub fn words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), String::new(), None);
    let mut rest = line.chars();
    while let Some(one) = rest.next() {
        match (one, quote) {
            ('\\', None | Some('"')) => word.extend(rest.next()),
            ('"' | '\'', None) => quote = Some(one),
            (_, Some(open)) if open == one => quote = None,
            (_, None) if one.is_whitespace() || ENDS.contains(one) => {
                words.push(std::mem::take(&mut word));
            }
            _ => word.push(one),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

/// A relative path without `.` and `..`, and without a slash at its end.
pub fn plain(name: &str) -> String {
    let parts = Path::new(name).components().filter_map(|part| match part {
        Component::Normal(part) => part.to_str(),
        _ => None,
    });
    parts.collect::<Vec<_>>().join("/")
}

/// The shortest path from one directory to `name`, which stands in the directory `own` below it.
/// Only paths that lead out of it begin with `..` or `/`.
pub fn resolved(own: &str, name: &str) -> String {
    let path = Path::new(own).join(name);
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

/// The way from the directory `own` to a resolved path.
pub fn seen_from(own: &str, path: &str) -> String {
    let own = resolved("", own);
    if path.starts_with('/') || own.is_empty() {
        return path.to_owned();
    }
    let mut own = own.split('/').peekable();
    let mut rest = path.split('/').peekable();
    while own.peek().is_some() && own.peek() == rest.peek() {
        own.next();
        rest.next();
    }
    own.map(|_| "..").chain(rest).collect::<Vec<_>>().join("/")
}

pub fn leads_out(resolved: &str) -> bool {
    resolved.starts_with('/') || resolved == ".." || resolved.starts_with("../")
}

/// A path of the project as a task names it.
pub(crate) fn seen_by(task: &Task, path: &str) -> String {
    seen_from(task.surroundings.working_dir.as_deref().unwrap_or_default(), path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_a_shell_reads_them() {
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
            let found = PathTokens::in_text(text);
            assert!(found.names.iter().any(|it| it == name), "{text}: {found:?}");
        }
        let parts = |text: &str| PathTokens::in_text(text).parts;
        assert!(parts(r#"cat "$dir/my file.txt""#).contains(&"my file.txt".to_owned()));
        assert!(parts(r"cat my\ dir/a*").contains(&"my dir/a".to_owned()));
        assert_eq!(parts(r#"echo "x is $x""#), Vec::<String>::new());
    }

    #[test]
    fn variables_and_the_home_directory_have_their_values() {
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
            assert_eq!(expanded(text, &value), expected);
        }
        let found = patterns("echo \"x=$(cat /abs/th*.csv)\" *.txt");
        assert!(found.contains(&("/abs".to_owned(), "th*.csv".to_owned())), "{found:?}");
        assert!(found.contains(&(String::new(), "*.txt".to_owned())), "{found:?}");
    }

    #[test]
    fn a_command_only_adds_to_files_behind_arrows() {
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
    fn paths_lead_from_one_directory_to_another() {
        for (own, name, path) in [
            ("", "./a//b/", "a/b"),
            ("sub", "../d.txt", "d.txt"),
            ("sub", "../../d.txt", "../d.txt"),
            ("", "a/../../b", "../b"),
            ("sub", "/etc/../x", "/x"),
            ("a/b", "../c", "a/c"),
        ] {
            assert_eq!(resolved(own, name), path, "{own} {name}");
            assert_eq!(resolved(own, &seen_from(own, path)), path, "{own} {name}");
        }
        assert_eq!(seen_from("a/b", "a/c/d"), "../c/d");
        assert_eq!(seen_from("a", "a/c"), "c");
        assert!(leads_out("../a") && leads_out("/a") && !leads_out("..a"));
    }
}
