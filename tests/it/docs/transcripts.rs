//! The blocks for terminals in the documentation: typed as they stand, they say what the page says.

mod coverage;
mod plays;
mod scenes;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::panic::RefUnwindSafe;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::sdk::programs::repository;
use crate::support::project::{CommandOutput, RunningCommand, TestProject};

/// A section of a page whose blocks are typed in a new directory, from the first to the last.
pub struct Scene {
    pub page: &'static str,
    pub section: &'static str,
    /// A script that makes what the page takes for granted, after the first YAML blocks.
    pub before: &'static str,
    /// Words of the page, and what stands for them here.
    pub words: &'static [(&'static str, &'static str)],
}

/// A block of code: its section, its language and its text.
pub struct Block {
    pub section: String,
    /// Blocks count from 1 in each section.
    pub number: usize,
    pub language: String,
    pub text: String,
}

/// A signal ends a command that has to be killed after this time.
const KILLED_AFTER: &str = "2";

pub fn read(page: &str) -> String {
    fs::read_to_string(repository().join(page)).expect("the page is there")
}

/// The files that lie directly in a folder of the repository.
fn files(folder: &str) -> Vec<String> {
    let entries = fs::read_dir(repository().join(folder)).expect("the folder is there").flatten();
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

impl Scene {
    fn play(&self) {
        let project = with_program();
        let mut text = read(self.page);
        for (there, here) in self.words {
            assert!(text.contains(there), "{}: no page says {there:?}", self.section);
            text = text.replace(there, here);
        }
        shell(&project, scenes::STEPS);
        let blocks: Vec<Block> =
            blocks(&text).into_iter().filter(|block| block.section == self.section).collect();
        let mut files = 0;
        let mut has_begun = false;
        for (number, block) in blocks.iter().enumerate() {
            if block.language == "yaml" {
                files += 1;
                let rest = blocks[number..].iter().filter(|block| block.language != "yaml");
                let name = rest.flat_map(|block| block.text.split_whitespace()).find(is_file);
                let name = name.filter(|name| !project.path(name).exists());
                let name = name.map_or_else(|| format!("file{files}.yaml"), str::to_owned);
                project.write(&name, &block.text);
                continue;
            }
            if !has_begun {
                let said = shell(&project, self.before);
                assert_eq!(said.code, Some(0), "{}: {said:?}", self.section);
                has_begun = true;
            }
            match &*block.language {
                "console" => talk(&project, &block.text),
                "sh" => {
                    let said = shell(&project, &block.text);
                    assert_eq!(said.code, Some(0), "{}: {}\n{said:?}", self.section, block.text);
                }
                _ => {}
            }
        }
        assert!(has_begun, "{} has no section {:?} with commands", self.page, self.section);
    }
}

/// Types each line behind a `$`, and compares what follows with what the page says.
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

fn is_file(word: &&str) -> bool {
    word.ends_with(".yaml") && !word.contains('/')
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

/// Whether the expected lines come in their order, with others between them. Returns the first one
/// that does not.
fn follows(said: &str, expected: &str) -> Result<(), String> {
    let mut lines = said.lines().map(plain);
    for line in expected.lines().filter(|line| !line.trim().is_empty() && *line != "…") {
        let wanted = plain(line);
        if !lines.any(|line| fits(&line, &wanted)) {
            return Err(line.to_owned());
        }
    }
    Ok(())
}

/// Whether the line is the wanted one, in which `…` stands for any text.
fn fits(line: &str, wanted: &str) -> bool {
    let Some((first, later)) = wanted.split_once('…') else { return line == wanted };
    let Some(rest) = line.strip_prefix(first) else { return false };
    (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| fits(rest, later))
}

/// A line without what differs from run to run: names that were made up, times and hashes.
fn plain(line: &str) -> String {
    line.split_whitespace().map(word).collect::<Vec<_>>().join(" ")
}

fn word(word: &str) -> String {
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

/// Plays two at a time, and goes on after a failure.
fn play_all<T: Sync + RefUnwindSafe>(all: &[T], one: fn(&T)) {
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

#[test]
fn pages_say_what_happens() {
    play_all(scenes::SCENES, Scene::play);
}

#[test]
fn lines_are_compared_without_names_and_times() {
    let line = "✓ native-boar-1112 done in 77ms, 2026-11-21T11:12:52.069Z 830ccb22ba62 3m12s a-b";
    assert_eq!(plain(line), "✓ RUN done in TIME WHEN HASH TIME a-b");
    assert_eq!(word("tender-duckling-1118/load"), "RUN/load");
    assert!(fits("a ✓ b c", "a…b…") && !fits("a b c", "a…b"));
    let said = "one\ntwo  x\nthree\n";
    assert_eq!(follows(said, "one\n…\nthr…\n"), Ok(()));
    assert_eq!(follows(said, "three\none\n"), Err("one".to_owned()));
}
