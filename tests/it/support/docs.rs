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
pub fn files(folder: &str) -> Vec<String> {
    let entries = fs::read_dir(repository::path(folder)).expect("the folder is there").flatten();
    let files = entries.filter(|entry| entry.path().is_file());
    files.map(|file| format!("{folder}/{}", file.file_name().to_string_lossy())).collect()
}

/// All pages for users.
pub fn pages() -> Vec<String> {
    [vec!["README.md".to_owned()], files("docs")].concat()
}

pub fn block(page: &str, section: &str, number: usize) -> String {
    let mut all = blocks(&read(page)).into_iter();
    all.find(|it| it.section == section && it.number == number).expect("the block is there").text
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
pub fn talk(project: &TestProject, text: &str) {
    // Each command has a shell of its own, which gets the variables of earlier ones.
    let mut variables = String::new();
    for turn in text.strip_prefix("$ ").expect("a command comes first").split("\n$ ") {
        let (command, expected) = turn.split_once('\n').unwrap_or((turn, ""));
        let is_killed = expected.lines().any(|line| line == "Killed");
        let typed = match is_killed {
            true => format!("timeout --signal KILL {KILLED_AFTER} {command} || echo Killed"),
            false => command.to_owned(),
        };
        let all = shell(project, &format!("exec 2>&1\n{variables}{typed}")).out;
        if command.starts_with("eval ") {
            variables += &format!("{command}\n");
        }
        compare(command, &all, expected);
    }
}

pub fn compare(command: &str, said: &str, expected: &str) {
    if let Err(missing) = follows(said, expected) {
        panic!("$ {command}\nsays not {missing:?}, but\n{said}");
    }
}

/// A directory in which a shell finds the program `dagmar`.
pub fn with_program() -> TestProject {
    let project = TestProject::new();
    fs::create_dir(project.path("bin")).expect("the room can be written");
    let program = env!("CARGO_BIN_EXE_test-dagmar");
    project.write("bin/dagmar", &format!("#!/bin/sh\nexec {program} \"$@\"\n"));
    fs::set_permissions(project.path("bin/dagmar"), Permissions::from_mode(0o755))
        .expect("the file is ours");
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
    RunningCommand::start(command).end()
}

/// Checks that the expected lines appear in order, possibly with others between them. The error is
/// the first missing line.
pub fn follows(said: &str, expected: &str) -> Result<(), String> {
    let mut lines = said.lines().map(plain);
    for line in expected.lines().filter(|line| !line.trim().is_empty() && *line != "…") {
        let wanted = plain(line);
        if !lines.any(|line| fits(&line, &wanted)) {
            return Err(line.to_owned());
        }
    }
    Ok(())
}

/// Whether a line matches `wanted`, in which `…` matches any text.
pub fn fits(line: &str, wanted: &str) -> bool {
    let Some((first, later)) = wanted.split_once('…') else { return line == wanted };
    let Some(rest) = line.strip_prefix(first) else { return false };
    (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| fits(rest, later))
}

/// Strips what differs from run to run: generated names, times and hashes.
pub fn plain(line: &str) -> String {
    line.split_whitespace().map(word).collect::<Vec<_>>().join(" ")
}

pub fn word(word: &str) -> String {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    let is_hex = |text: &str| text.len() >= 8 && text.bytes().all(|it| it.is_ascii_hexdigit());
    if let Some((run, step)) = word.split_once('/') {
        let run = self::word(run);
        return if run == "RUN" { format!("RUN/{step}") } else { word.to_owned() };
    }
    let parts: Vec<&str> = word.split('-').collect();
    let [first, second, number] = parts[..] else {
        let length = word.trim_matches(|it: char| ",.:;()".contains(it));
        let number = length.trim_end_matches(|it: char| it.is_ascii_lowercase());
        let is_length = length.len() > number.len()
            && ["ms", "s", "m", "h", "d"].contains(&&length[number.len()..])
            && number.bytes().all(|it| it.is_ascii_digit() || b".hm".contains(&it));
        return match () {
            () if is_length && !number.is_empty() => "TIME".to_owned(),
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
pub fn run_all_scenes<T: Sync + RefUnwindSafe>(all: &[T], one: fn(&T)) {
    let next = AtomicUsize::new(0);
    let play = || {
        let mut failed = 0;
        while let Some(scene) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
            failed += u32::from(std::panic::catch_unwind(|| one(scene)).is_err());
        }
        failed
    };
    let failed = std::thread::scope(|scope| {
        let players = [(); 2].map(|()| scope.spawn(play));
        players.map(|player| player.join().expect("it catches panics")).iter().sum::<u32>()
    });
    assert_eq!(failed, 0, "sections that say something else");
}
