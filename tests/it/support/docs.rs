//! Reads code blocks from the documentation, runs them, and compares their output.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::panic::RefUnwindSafe;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::support::project::{CommandOutput, RunningCommand, TestProject};
use crate::support::repository;

/// Languages of diagrams and of text that is not code.
const PROSE: [&str; 2] = ["text", "mermaid"];

/// The first keys of YAML files for other tools, such as Prometheus, Ansible and Hydra.
const FOREIGN_KEYS: [&str; 5] = [
    "optim:",
    "images:",
    "workerPools:",
    "scrape_configs:",
    "dagmar_coordinator_environment:",
];

/// The timeout of one command, which may have to install packages.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// A fenced code block, or the script in a `<!-- setup` comment.
pub struct Block {
    /// `PAGE:LINE`
    pub location: String,
    pub language: String,
    /// From `title="…"`.
    pub file_name: Option<String>,
    pub tested_by: TestedBy,
    pub text: String,
}

#[derive(Default)]
pub enum TestedBy {
    /// Runs with the other blocks of its page.
    #[default]
    Page,
    /// Follows `<!-- test: NAME -->`. Another test asks for it by this name.
    Name(String),
    /// Follows `<!-- not tested: REASON -->`.
    Nothing,
}

impl Block {
    pub fn name(&self) -> Option<&str> {
        match &self.tested_by {
            TestedBy::Name(name) => Some(name),
            TestedBy::Page | TestedBy::Nothing => None,
        }
    }
}

/// The paths of all hand-written pages for users.
pub fn pages() -> impl Iterator<Item = &'static str> {
    let docs = repository::files("docs/").filter(|(path, text)| {
        path.ends_with(".md")
            && !path.starts_with("docs/design/")
            && !text.contains("\n<!-- Generated")
    });
    docs.map(|(path, _)| path).chain(["README.md"])
}

/// The blocks with this name, in the order of their page.
pub fn named_blocks(name: &str) -> Vec<Block> {
    let all = pages().flat_map(|page| blocks(page, repository::text(page)));
    all.filter(|block| block.name() == Some(name)).collect()
}

/// The text of the only block with this name.
pub fn block(name: &str) -> String {
    let mut found = named_blocks(name);
    assert_eq!(found.len(), 1, "blocks named {name}");
    found.remove(0).text
}

pub fn blocks(page: &str, text: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut tested_by = TestedBy::Page;
    let mut lines = (1..).zip(text.lines());
    while let Some((number, line)) = lines.next() {
        let content = line.trim_start();
        let (info, end) = if let Some(info) = content.strip_prefix("```") {
            (info, "```")
        } else if content == "<!-- setup" {
            ("sh", "-->")
        } else {
            if let Some(name) = content.strip_prefix("<!-- test: ") {
                tested_by = TestedBy::Name(name.trim_end_matches(" -->").to_owned());
            } else if content.starts_with("<!-- not tested: ") {
                tested_by = TestedBy::Nothing;
            }
            continue;
        };

        let indent = &line[..line.len() - content.len()];
        let body = lines
            .by_ref()
            .map(|(_, line)| line.strip_prefix(indent).unwrap_or(line));
        blocks.push(Block {
            location: format!("{page}:{number}"),
            language: info.split(' ').next().unwrap_or_default().to_owned(),
            file_name: info.split('"').nth(1).map(str::to_owned),
            tested_by: std::mem::take(&mut tested_by),
            text: body
                .take_while(|line| *line != end)
                .flat_map(|line| [line, "\n"])
                .collect(),
        });
    }
    blocks
}

/// A reader's shell in an empty project. It finds `dagmar`, and a `python` with the SDK. Exported
/// variables and the working directory carry over from one command to the next.
pub struct Terminal {
    pub project: TestProject,
    home: TestProject,
}

impl Terminal {
    pub fn new() -> Terminal {
        let terminal = Terminal {
            project: TestProject::new(),
            home: TestProject::new(),
        };
        let sdk = repository::path("sdk/python/src");
        terminal.install(
            "dagmar",
            &format!("exec {} \"$@\"", env!("CARGO_BIN_EXE_test-dagmar")),
        );
        terminal.install(
            "python",
            &format!("PYTHONPATH={} exec python3 \"$@\"", sdk.display()),
        );
        terminal.home.write("state", "");
        terminal
    }

    /// Puts a shell script on the `PATH`.
    pub fn install(&self, name: &str, script: &str) {
        let path = self.home.path("bin").join(name);
        write_with_parents(&path, &format!("#!/bin/sh\n{script}\n"));
        fs::set_permissions(path, Permissions::from_mode(0o755)).expect("the file is writable");
    }

    pub fn save(&self, name: &str, text: &str) {
        write_with_parents(&self.project.path(name), text);
    }

    pub fn run(&self, script: &str) -> CommandOutput {
        let state = self.home.path("state").display().to_string();
        let save_state = format!("(export -p; echo cd \\\"$PWD\\\") > {state}");
        let script = format!("exec 2>&1; . {state}; trap '{save_state}' EXIT\n{script}");
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new("/bin/sh");
        command
            .args(["-ec", &script])
            .current_dir(self.project.path(""));
        command.env(
            "PATH",
            format!("{}:{path}", self.home.path("bin").display()),
        );
        command
            .env("HOME", self.home.path(""))
            .env("COLUMNS", "120")
            .env_remove("DAGMAR_LOG");

        // With it, `print` writes a line in pieces, and the engine's progress can come between them.
        command.env_remove("PYTHONUNBUFFERED");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        RunningCommand::start(command).wait_with_timeout(COMMAND_TIMEOUT)
    }

    /// Runs a page from top to bottom, except for the blocks that are left to other tests.
    pub fn run_page(&self, page: &str, text: &str) {
        for block in blocks(page, text) {
            if block.language == "yaml" && !matches!(block.tested_by, TestedBy::Nothing) {
                lint(&block);
            }
            if matches!(block.tested_by, TestedBy::Page) {
                self.run_block(&block);
            }
        }
    }

    pub fn run_block(&self, block: &Block) {
        match (&block.file_name, &*block.language) {
            (Some(name), _) => self.save(name, &block.text),
            (None, "console") => self.run_transcript(&block.location, &block.text),
            (None, "sh") => self.run_script(&block.location, &block.text),
            (None, "python") => {
                self.save("example.py", &block.text);
                let program = self.project.path("example.py");
                self.run_script(&block.location, &format!("python {}", program.display()));
            }
            (None, language) => assert!(
                language == "yaml" || PROSE.contains(&language),
                "{}: no test runs this block; see CONTRIBUTING.md",
                block.location
            ),
        }
    }

    pub fn run_script(&self, location: &str, script: &str) {
        let output = self.run(script);
        assert_eq!(
            output.code,
            Some(0),
            "{location}:\n{script}\n{}",
            output.out
        );
    }

    /// Runs each line that starts with `$`, and compares its output with the lines that follow. A
    /// command may only fail if the transcript shows an error, a failed run or a difference.
    pub fn run_transcript(&self, location: &str, text: &str) {
        for (command, expected) in exchanges(text) {
            let output = self.run(command);
            assert_output_matches(&format!("{command}    # {location}"), &output.out, expected);
            let shows_failure = ["error", "✗", "→"]
                .iter()
                .any(|sign| expected.contains(sign));
            assert!(
                output.code == Some(0) || shows_failure,
                "{location}: {command}: {output:?}"
            );
        }
    }
}

/// Pipelines and configuration files must have no errors and no warnings.
fn lint(block: &Block) {
    let has_key = |key: &&str| block.text.lines().any(|line| line.starts_with(key));
    if ["steps:", "dag:", "start_at:"].iter().any(has_key) {
        let diagnostics = dagmar_compiler::lint(&block.location, &block.text);
        assert!(
            diagnostics.iter().next().is_none(),
            "{}",
            diagnostics.render(false)
        );
    } else if !FOREIGN_KEYS.iter().any(has_key) {
        let project = TestProject::new();
        project.write("config.yaml", &block.text);
        let output = project.dagmar(&["lint", "-c", "config.yaml"]);
        let is_clean = output.code == Some(0) && !output.err.contains("warning");
        assert!(is_clean, "{}: {output:?}", block.location);
    }
}

fn write_with_parents(path: &std::path::Path, text: &str) {
    let parent = path.parent().expect("the path is absolute");
    fs::create_dir_all(parent)
        .and_then(|()| fs::write(path, text))
        .expect("it is writable");
}

/// The commands of a transcript, each with its expected output.
pub fn exchanges(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let exchanges = text
        .strip_prefix("$ ")
        .expect("a command comes first")
        .split("\n$ ");
    exchanges.map(|exchange| exchange.split_once('\n').unwrap_or((exchange, "")))
}

pub fn assert_output_matches(command: &str, actual: &str, expected: &str) {
    if let Err(missing) = match_lines(actual, expected) {
        panic!("$ {command}\nexpected the line {missing:?} in:\n{actual}");
    }
}

/// Checks that the expected lines appear in order, possibly with others between them. The error is
/// the first missing line.
pub fn match_lines(actual: &str, expected: &str) -> Result<(), String> {
    let mut lines = actual.lines().map(normalize_line);
    for line in expected
        .lines()
        .filter(|line| !line.trim().is_empty() && *line != "…")
    {
        let pattern = normalize_line(line);
        if !lines.any(|line| matches_pattern(&line, &pattern)) {
            return Err(line.to_owned());
        }
    }
    Ok(())
}

/// Whether a line matches `pattern`, in which `…` matches any text.
pub fn matches_pattern(line: &str, pattern: &str) -> bool {
    let Some((first, later)) = pattern.split_once('…') else {
        return line == pattern;
    };
    let Some(rest) = line.strip_prefix(first) else {
        return false;
    };
    (0..=rest.len())
        .filter_map(|at| rest.get(at..))
        .any(|rest| matches_pattern(rest, later))
}

/// Strips what differs from run to run: generated names, times and hashes.
pub fn normalize_line(line: &str) -> String {
    line.split_whitespace()
        .map(normalize_word)
        .collect::<Vec<_>>()
        .join(" ")
}

pub fn normalize_word(word: &str) -> String {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_hex = |text: &str| text.len() >= 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if let Some((run, step)) = word.split_once('/') {
        let run = self::normalize_word(run);
        return if run == "RUN" {
            format!("RUN/{step}")
        } else {
            word.to_owned()
        };
    }

    let parts: Vec<&str> = word.split('-').collect();
    let [first, second, number] = parts[..] else {
        let trimmed = word.trim_matches(|character: char| ",.:;()".contains(character));
        let number = trimmed.trim_end_matches(|character: char| character.is_ascii_lowercase());
        let is_duration = trimmed.len() > number.len()
            && ["ms", "s", "m", "h", "d"].contains(&&trimmed[number.len()..])
            && number
                .bytes()
                .all(|byte| byte.is_ascii_digit() || b".hm".contains(&byte));
        return match () {
            // A random id such as `7866464d` would also pass for a number of days.
            () if is_hex(word) => "HASH".to_owned(),
            () if is_duration && !number.is_empty() => "TIME".to_owned(),
            () => word.to_owned(),
        };
    };

    let is_word =
        |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_lowercase());
    match () {
        () if is_word(first) && is_word(second) && is_digits(number) => "RUN".to_owned(),
        () if is_digits(first) && is_digits(second) && number.contains('T') => "WHEN".to_owned(),
        () => word.to_owned(),
    }
}

/// Runs two at a time, and continues after a failure.
pub fn run_in_parallel<T: Sync + RefUnwindSafe>(cases: &[T], run_case: fn(&T)) {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut failed = 0;
        while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            failed += u32::from(std::panic::catch_unwind(|| run_case(case)).is_err());
        }
        failed
    };

    let failed = std::thread::scope(|scope| {
        let threads = [(); 2].map(|()| scope.spawn(work));
        threads
            .map(|thread| thread.join().expect("it catches panics"))
            .iter()
            .sum::<u32>()
    });
    assert_eq!(failed, 0, "cases whose output differs from the docs");
}
