//! The files of two runs compared: those that a task reads, and that are not the same.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use dagmar_common::graph::{Function, Task, TaskCommand};
use dagmar_common::ids::Digest;
use dagmar_common::time::WallTime;

use crate::inputs::fingerprints::{
    FACT, FileFingerprint, InputFingerprints, PACKAGE, PYTHON, SECRET, VARIABLE, fact_of,
};
use crate::inputs::paths::seen_by;
use crate::inputs::references::{InputContext, InputReferences};
use crate::inputs::upstream::{Written, writes};

/// Follows the name of a file that may have had several contents for one run.
pub const WRITTEN_MEANWHILE: &str = ", which was written while that run went on";

/// Signs of code that gets parameters without naming them.
const TAKING_ALL: [&str; 5] = ["DAGMAR_LISTS", "get_parameter", "**", "Namespace", "dagmar-call"];

/// Something that a task reads, and that was not the same for two runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputChange {
    /// Such as `file a.csv` or `variable STAGE`.
    pub what: String,
    /// The path of a file.
    pub path: Option<String>,
    sources: [Option<FileFingerprint>; 2],
}

impl InputChange {
    /// The hashes of the content; None where it is not there, or too large to be hashed.
    pub fn blobs(&self) -> [Option<Digest>; 2] {
        self.sources.map(|source| source?.hash)
    }

    /// Says in which way a file is not the same. The values of facts are not known.
    pub fn texts(&self) -> [Option<String>; 2] {
        if self.path.is_none() {
            let [then, now] = self.sources;
            return [then.map(|_| "one value".to_owned()), now.map(|_| "another".to_owned())];
        }
        let ways: [fn(&FileFingerprint) -> Option<String>; 4] = [
            |it| it.hash.map(|hash| format!("{hash:.12}")),
            |it| Some(format!("{} bytes", it.size)),
            |it| {
                it.is_program.map(|is| if is { "executable" } else { "not executable" }.to_owned())
            },
            |it| Some(format!("written {}", WallTime(it.changed / 1_000).rfc3339())),
        ];
        let texts = ways.map(|way| self.sources.map(|source| source.as_ref().and_then(way)));
        texts.into_iter().find(|[one, other]| one != other).unwrap_or_default()
    }
}

/// Files as they were for an earlier run, and as they are now.
pub struct InputComparison<'a> {
    then: &'a InputFingerprints,
    now: &'a InputFingerprints,
    given: &'a InputContext,
    /// The text of a file as it is now, by its path and its hash.
    text: &'a dyn Fn(&str, Option<Digest>) -> Option<String>,
    /// The names that lie in files, by path.
    followed: RefCell<BTreeMap<String, Rc<InputReferences>>>,
}

impl<'a> InputComparison<'a> {
    pub fn new(
        [then, now]: [&'a InputFingerprints; 2],
        given: &'a InputContext,
        text: &'a dyn Fn(&str, Option<Digest>) -> Option<String>,
    ) -> Self {
        InputComparison { then, now, given, text, followed: RefCell::default() }
    }

    /// Names what a task reads and what is not the same any more: `file a.csv`. Files that the run
    /// `makes` for the task itself do not count.
    pub fn differing(&self, task: &Task, makes: &dyn Fn(&str) -> bool) -> Vec<String> {
        let differs = |name: &&String| {
            let [then, now] = [self.then, self.now].map(|all| all.0.get(*name).copied().flatten());
            !then.zip(now).is_some_and(|(then, now)| then.is_same(&now))
        };
        let told = |name: &String| match (fact_of(name), self.then.0.get(name)) {
            (Some(fact), _) => fact.to_owned(),
            (None, Some(None)) => format!("file {name}{WRITTEN_MEANWHILE}"),
            _ => format!("file {name}"),
        };
        let mut read = self.read_by(task);
        if self.given.has_copies && !task.catalog.put.is_empty() {
            // No step writes to the project itself, so a file that it puts may be its input, too.
            let written = Written::by(task);
            let both = self.then.0.keys().filter(|name| self.now.0.contains_key(*name));
            read.extend(both.filter(|name| fact_of(name).is_none() && written.puts(name)));
        }
        let differing = read.into_iter().filter(differs);
        differing.filter(|name| !makes(name)).map(told).collect()
    }

    /// The same without what is not known of one of the times, such as files that changed while a
    /// run went on.
    pub fn changes(&self, task: &Task) -> Vec<InputChange> {
        let change = |name: &String| {
            let pair = [self.then, self.now].map(|all| all.0.get(name).copied());
            if pair.contains(&Some(None)) || writes(task, name) {
                return None;
            }
            let pair = pair.map(Option::flatten);
            if let [Some(then), Some(now)] = pair
                && (then.is_same(&now) || then.hash.is_some() != now.hash.is_some())
            {
                return None;
            }
            let file = fact_of(name).is_none();
            let what = fact_of(name).map_or_else(|| format!("file {name}"), str::to_owned);
            Some(InputChange { what, path: file.then(|| name.clone()), sources: pair })
        };
        self.read_by(task).into_iter().filter_map(change).collect()
    }

    /// Whether a task and the files that it reads name a parameter, be it as a variable such as
    /// `DAGMAR_PRM_region`.
    pub fn names(&self, task: &Task, parameter: &str) -> bool {
        let mut words = self.named(task).words.into_iter();
        words.any(|word| {
            let before = word.strip_suffix(parameter);
            before.is_some_and(|before| before.is_empty() || before.ends_with('_'))
        })
    }

    /// Whether a task in a map may read the list of the map, which is in none of its variables.
    pub fn reads_list(&self, task: &Task, list: &str) -> bool {
        let text = |path: &String| (self.text)(path, self.now.0.get(path).copied()??.hash);
        let mut texts: Vec<String> = self.read_by(task).into_iter().filter_map(text).collect();
        match &task.function {
            Function::Process(TaskCommand::Script { text, .. }) => texts.push(text.clone()),
            Function::Process(TaskCommand::Words(words)) => texts.extend(words.clone()),
            Function::Process(TaskCommand::Python(function)) => {
                // The arguments of a function outside of the project are not known.
                let name = function.path.rsplit(['.', ':']).next().unwrap_or_default();
                if !texts.iter().any(|text| text.contains(&format!("def {name}("))) {
                    return true;
                }
            }
            Function::Process(TaskCommand::Notebook(_)) | Function::Noop => return true,
        }
        let takes_all = |text: &String| TAKING_ALL.iter().any(|sign| text.contains(sign));
        self.names(task, list) || texts.iter().any(takes_all)
    }

    /// The files and facts that a task reads.
    fn read_by(&self, task: &Task) -> BTreeSet<&String> {
        let named = self.named(task);
        let is_read = |path: &str| match fact_of(path) {
            Some(fact) => concerns(task, &named, fact),
            None => named.reads(&seen_by(task, path)),
        };
        let names = self.then.0.keys().chain(self.now.0.keys());
        let mut read: BTreeSet<&String> = names.filter(|name| is_read(name)).collect();
        let version = interpreter(task).map(|of| format!("{FACT}{PYTHON}{of}"));
        if version.is_some_and(|version| self.then.0.get(&version) != self.now.0.get(&version)) {
            // All packages of another interpreter differ, too.
            read.retain(|name| !fact_of(name).is_some_and(|fact| fact.starts_with(PACKAGE)));
        }
        read
    }

    /// Files that are gone or changed, with the times of their last changes. Those that tasks hand
    /// on are stored.
    pub fn lost<'t>(&self, tasks: impl Iterator<Item = &'t Task>) -> Vec<(String, WallTime)> {
        let written: Vec<Written> = tasks.map(Written::by).collect();
        let is_stored = |path: &str| written.iter().any(|by| by.puts(path));
        let lost = self.then.0.iter().filter_map(|(path, then)| {
            let then = then.filter(|_| fact_of(path).is_none() && !is_stored(path))?;
            let now = self.now.0.get(path).copied().flatten();
            let is_lost = !now.is_some_and(|now| then.is_same(&now));
            is_lost.then(|| (path.clone(), WallTime(then.changed / 1_000)))
        });
        lost.collect()
    }

    /// The names in the command of a task, and in all files that it leads to.
    fn named(&self, task: &Task) -> InputReferences {
        let (mut named, mut seen) = (InputReferences::by(task, self.given), BTreeSet::new());
        while !named.has_all() {
            let paths = self.now.0.iter().filter_map(|(path, source)| {
                if seen.contains(path) || fact_of(path).is_some() {
                    return None;
                }
                let own = seen_by(task, path);
                named.reads(&own).then_some((path, own, source))
            });
            let paths: Vec<_> = paths.collect();
            if paths.is_empty() {
                break;
            }
            for (path, own, source) in paths {
                named.merge(&self.within(path, &own, source.and_then(|source| source.hash)));
                seen.insert(path);
            }
            named.take_values(self.given);
        }
        named
    }

    fn within(&self, path: &str, own: &str, hash: Option<Digest>) -> Rc<InputReferences> {
        if let Some(known) = self.followed.borrow().get(path) {
            return known.clone();
        }
        let text = (self.text)(path, hash);
        let found = Rc::new(
            text.map_or_else(InputReferences::default, |text| InputReferences::within(own, &text)),
        );
        self.followed.borrow_mut().insert(path.to_owned(), found.clone());
        found
    }
}

/// Whether a task finds this beside its files.
pub fn concerns(task: &Task, named: &InputReferences, fact: &str) -> bool {
    if let Some(name) = fact.strip_prefix(VARIABLE) {
        let is_own = task.surroundings.env.iter().any(|(known, _)| known == name);
        return !is_own && named.words.contains(name);
    }
    if let Some(name) = fact.strip_prefix(SECRET) {
        return task.secrets.given().any(|known| known == name);
    }
    let of = match fact.strip_prefix(PACKAGE) {
        Some(package) => package.split_once(" of ").map(|(_, of)| of),
        None => fact.strip_prefix(PYTHON),
    };
    of.is_some() && of == interpreter(task)
}

/// The interpreter of a task, or the folder of its virtual environment, as the pipeline or the
/// command names it. None without Python, and if the image or an environment that Dagmar builds
/// has it.
pub fn interpreter(task: &Task) -> Option<&str> {
    let (chosen, found) = match &task.function {
        Function::Process(TaskCommand::Python(function)) => (&function.interpreter, active(task)),
        Function::Process(TaskCommand::Notebook(notebook)) => (&notebook.interpreter, active(task)),
        Function::Process(TaskCommand::Script { text, .. }) => (&None, called(text)),
        Function::Process(TaskCommand::Words(words)) => {
            (&None, words.iter().find_map(|word| called(word)))
        }
        Function::Noop => (&None, None),
    };
    let own = &task.surroundings;
    let is_elsewhere = own.container.is_some() || own.python.is_some();
    chosen.as_deref().or(found.filter(|_| !is_elsewhere))
}

/// The interpreter of functions that name none.
fn active(task: &Task) -> Option<&str> {
    let own = task.surroundings.env.iter().find(|(name, _)| name == "VIRTUAL_ENV");
    Some(own.map_or("python3", |(_, folder)| folder))
}

/// The interpreter that a command calls first: `python3.12`, or `.venv` of `.venv/bin/python`.
fn called(text: &str) -> Option<&str> {
    let is_end = |one: char| one.is_whitespace() || "\"'`;&|()<>=".contains(one);
    text.split(is_end).find_map(|word| {
        let (folder, name) = word.rsplit_once('/').unwrap_or(("", word));
        if folder == "." && name.ends_with(".py") {
            return Some("python3");
        }
        let version = name.strip_prefix("python")?;
        let is_one = version.chars().all(|one| one.is_ascii_digit() || one == '.');
        let folder = folder.strip_suffix("/bin").filter(|folder| !folder.is_empty());
        is_one.then_some(folder.unwrap_or(name))
    })
}

#[cfg(test)]
mod tests {
    use dagmar_common::graph::Shell;

    use super::*;

    #[test]
    fn the_interpreter_of_a_command_is_known_by_its_name_or_its_folder() {
        let check = |text: &str, expected| {
            let script = TaskCommand::Script { text: text.to_owned(), shell: Shell::Sh };
            let mut task = Task { function: Function::Process(script), ..Task::default() };
            assert_eq!(interpreter(&task), expected, "{text}");
            task.surroundings.container = Some("python:3.12".to_owned());
            assert_eq!(interpreter(&task), None, "{text}");
        };
        check("cd src && python3.12 -m train", Some("python3.12"));
        check("x=$(python a.py)", Some("python"));
        check(".venv/bin/python a.py", Some(".venv"));
        check("/opt/conda/bin/python3 a.py", Some("/opt/conda"));
        check("./train.py --fast", Some("python3"));
        check("cat a.py pythonic.txt", None);
    }
}
