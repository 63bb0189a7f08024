//! Reads code blocks from the documentation, runs them, and compares their output.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::panic::RefUnwindSafe;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::support::project::{CommandOutput, RunningCommand, TestProject};
use crate::support::repository;

/// A block of code: its section, its language and its text.
pub struct Block {
    pub section: String,
    /// Blocks count from 1 in each section.
    pub number: usize,
    pub language: String,
    pub text: String,
}

/// Seconds after which a command that the page shows as killed gets SIGKILL.
pub const KILLED_AFTER: &str = "2";

pub fn read(page: &str) -> String {
    fs::read_to_string(repository::path(page)).expect("the page is there")
}

/// The files directly in a directory of the repository.
pub fn files(dir: &str) -> Vec<String> {
    let entries = fs::read_dir(repository::path(dir)).expect("the folder is there").flatten();
    let files = entries.filter(|entry| entry.path().is_file());
    files.map(|file| format!("{dir}/{}", file.file_name().to_string_lossy())).collect()
}

/// All pages for users.
pub fn pages() -> Vec<String> {
    [vec!["README.md".to_owned()], files("docs")].concat()
}

pub fn block(page: &str, section: &str, number: usize) -> String {
    let mut output = blocks(&read(page)).into_iter();
    output.find(|it| it.section == section && it.number == number).expect("the block is there").text
}

pub fn blocks(text: &str) -> Vec<Block> {
    let (mut blocks, mut section, mut open) = (Vec::<Block>::new(), String::new(), None::<Block>);
    for line in text.lines() {
        match (&mut open, line.trim_start().strip_prefix("```")) {
            (Some(_), Some("")) => blocks.extend(open.take()),
            (Some(block), _) => block.text += &format!("{line}\n"),
            (None, Some(language)) => {
                let (section, language) = (section.clone(), language.to_owned());
                let number = 1 + blocks.iter().filter(|it| it.section == section).count();
                open = Some(Block { section, number, language, text: String::new() });
            }
            (None, None) if line.starts_with('#') => {
                section = line.trim_start_matches('#').trim().to_owned();
            }
            (None, None) => {}
        }
    }
    blocks
}

/// Runs each line that starts with `$`, and compares its output with the lines that follow.
pub fn run_transcript(project: &TestProject, text: &str) {
    // Each command has a shell of its own, which gets the variables of earlier ones.
    let mut variables = String::new();
    for exchange in text.strip_prefix("$ ").expect("a command comes first").split("\n$ ") {
        let (command, expected) = exchange.split_once('\n').unwrap_or((exchange, ""));
        let is_killed = expected.lines().any(|line| line == "Killed");
        let script = if is_killed {
            format!("timeout --signal KILL {KILLED_AFTER} {command} || echo Killed")
        } else {
            command.to_owned()
        };
        let output = shell(project, &format!("exec 2>&1\n{variables}{script}")).out;
        if command.starts_with("eval ") {
            variables += &format!("{command}\n");
        }
        assert_output_matches(command, &output, expected);
    }
}

pub fn assert_output_matches(command: &str, actual: &str, expected: &str) {
    if let Err(missing) = match_lines(actual, expected) {
        panic!("$ {command}\nexpected the line {missing:?} in:\n{actual}");
    }
}

/// A directory in which a shell finds the program `dagmar`.
pub fn project_with_binary() -> TestProject {
    let project = TestProject::new();
    fs::create_dir(project.path("bin")).expect("the directory is writable");
    let program = env!("CARGO_BIN_EXE_test-dagmar");
    project.write("bin/dagmar", &format!("#!/bin/sh\nexec {program} \"$@\"\n"));
    fs::set_permissions(project.path("bin/dagmar"), Permissions::from_mode(0o755))
        .expect("the file is writable");
    project
}

pub fn shell(project: &TestProject, script: &str) -> CommandOutput {
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new("/bin/sh");
    command.args(["-ec", script]).current_dir(project.path("")).env("HOME", project.path(""));
    command
        .env("PATH", format!("{}:{path}", project.path("bin").display()))
        .env_remove("DAGMAR_LOG");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    RunningCommand::start(command).wait()
}

/// Checks that the expected lines appear in order, possibly with others between them. The error is
/// the first missing line.
pub fn match_lines(actual: &str, expected: &str) -> Result<(), String> {
    let mut lines = actual.lines().map(normalize_line);
    for line in expected.lines().filter(|line| !line.trim().is_empty() && *line != "…") {
        let pattern = normalize_line(line);
        if !lines.any(|line| matches_pattern(&line, &pattern)) {
            return Err(line.to_owned());
        }
    }
    Ok(())
}

/// Whether a line matches `pattern`, in which `…` matches any text.
pub fn matches_pattern(line: &str, pattern: &str) -> bool {
    let Some((first, later)) = pattern.split_once('…') else { return line == pattern };
    let Some(rest) = line.strip_prefix(first) else { return false };
    (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| matches_pattern(rest, later))
}

/// Strips what differs from run to run: generated names, times and hashes.
pub fn normalize_line(line: &str) -> String {
    line.split_whitespace().map(normalize_word).collect::<Vec<_>>().join(" ")
}

pub fn normalize_word(word: &str) -> String {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    let is_hex = |text: &str| text.len() >= 8 && text.bytes().all(|it| it.is_ascii_hexdigit());
    if let Some((run, step)) = word.split_once('/') {
        let run = self::normalize_word(run);
        return if run == "RUN" { format!("RUN/{step}") } else { word.to_owned() };
    }
    let parts: Vec<&str> = word.split('-').collect();
    let [first, second, number] = parts[..] else {
        let trimmed = word.trim_matches(|it: char| ",.:;()".contains(it));
        let number = trimmed.trim_end_matches(|it: char| it.is_ascii_lowercase());
        let is_duration = trimmed.len() > number.len()
            && ["ms", "s", "m", "h", "d"].contains(&&trimmed[number.len()..])
            && number.bytes().all(|it| it.is_ascii_digit() || b".hm".contains(&it));
        return match () {
            () if is_duration && !number.is_empty() => "TIME".to_owned(),
            () if is_hex(word) => "HASH".to_owned(),
            () => word.to_owned(),
        };
    };
    let is_word = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_lowercase());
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
        threads.map(|thread| thread.join().expect("it catches panics")).iter().sum::<u32>()
    });
    assert_eq!(failed, 0, "sections whose output differs from the docs");
}
