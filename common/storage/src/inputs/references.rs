//! The files of a project that tasks may read, as far as texts tell: their commands, the values
//! that these use, and the files that they name in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use dagmar_common::data::Pattern;
use dagmar_common::graph::{self, CompositeMode, Function, Graph, Task, TaskCommand};
use dagmar_common::ids::Digest;
use dagmar_common::value::Value;

use crate::inputs::paths::{self, PathTokens, is_separator, leads_out, plain, resolved, seen_from};
use crate::inputs::upstream::patterns;
use crate::{is_ignored_dir, regular};

/// The file by which a folder is known as a virtual environment.
const VIRTUAL: &str = "pyvenv.cfg";
/// Larger files are no texts that name others.
const TEXT_BYTES_MAX: u64 = 256 << 10;
/// Where more text names files, all files of the project count.
const TEXTS_BYTES_MAX: usize = 4 << 20;
/// Names are followed into this many composites.
const NESTED_MAX: usize = 16;
/// Knowledge of a run besides its graph.
#[derive(Clone, Debug, Default)]
pub struct InputContext {
    /// The texts of parameters, by name.
    values: BTreeMap<String, BTreeSet<String>>,
    /// The pipeline file. Its steps are compared one by one, so it counts only where it is named.
    pipeline: String,
    pub(crate) has_copies: bool,
    /// Parameters with paths outside of the project.
    elsewhere: BTreeSet<String>,
    /// Salted hashes of what steps find beside their files, such as `variable STAGE`. Without a
    /// hash it always counts as changed.
    pub(crate) facts: BTreeMap<String, Option<Digest>>,
}

impl InputContext {
    pub fn new<'v>(
        pipeline: &str,
        values: impl IntoIterator<Item = &'v (Arc<str>, Value)>,
    ) -> InputContext {
        let mut given = InputContext { pipeline: plain(pipeline), ..InputContext::default() };
        for (name, value) in values {
            let texts = given.values.entry(name.to_string()).or_default();
            texts.insert(value.spelled().to_owned());
        }
        given
    }

    /// The text of a parameter, as a shell has it.
    fn text(&self, name: &str) -> Option<String> {
        let text = self.values.get(name).filter(|_| !self.elsewhere.contains(name))?.first()?;
        Some(text.trim_matches('"').to_owned())
    }

    /// Steps get copies of the project. What a parameter names elsewhere is then no file of it.
    pub fn with_copies(mut self) -> InputContext {
        let is_elsewhere = |text: &String| text.starts_with("\"/");
        let elsewhere = self.values.iter().filter(|(_, texts)| texts.iter().all(is_elsewhere));
        self.elsewhere = elsewhere.map(|(name, _)| name.clone()).collect();
        InputContext { has_copies: true, ..self }
    }

    pub fn beside(self, facts: BTreeMap<String, Option<Digest>>) -> InputContext {
        InputContext { facts, ..self }
    }

    /// Adds the names that values have inside of composites: those of items, and of `with`.
    pub fn through(mut self, graph: &Graph) -> InputContext {
        let mut names = Vec::new();
        for composite in &graph.composites {
            match &composite.mode {
                CompositeMode::Map { iterate_on, iterate_as, .. } => {
                    names.push((iterate_on, iterate_as));
                }
                CompositeMode::Nested { with, .. } | CompositeMode::Written { with, .. } => {
                    for given in with {
                        match given {
                            graph::Given::Value { name, value } => {
                                let texts = self.values.entry(name.clone()).or_default();
                                texts.insert(value.spelled().to_owned());
                            }
                            graph::Given::Parameter { name, from } => names.push((from, name)),
                        }
                    }
                }
                _ => {}
            }
        }
        // One name may lead to the next, as deep as composites lie in each other.
        for _ in 0..names.len().min(NESTED_MAX) {
            for (from, name) in &names {
                let texts = self.values.get(*from).cloned().unwrap_or_default();
                self.values.entry((*name).clone()).or_default().extend(texts);
            }
        }
        self
    }
}

/// Folders with programs and devices, which count no more than programs that a shell finds.
const SYSTEM: &[&str] = &["/bin", "/dev", "/lib", "/proc", "/sbin", "/sys", "/usr"];

/// Names of files and folders, relative to the directory of a task.
#[derive(Clone, Debug, Default)]
pub struct InputReferences {
    /// All words of the texts, whatever they mean.
    pub(crate) words: BTreeSet<String>,
    /// Parts of names beside a wildcard or a variable, such as `.csv` of `$name.csv`.
    parts: BTreeSet<String>,
    /// Modules import each other in ways that no text tells, so all of them count.
    has_python: bool,
    has_all: bool,
    /// Programs and functions in Python find parameters without naming them in a text.
    has_all_values: bool,
    /// The patterns of `reads`.
    read: Vec<Pattern>,
    /// Files that the step hands on belong to its result.
    pub(crate) put: Vec<Pattern>,
    pipeline: String,
    elsewhere: BTreeSet<String>,
}

impl InputReferences {
    pub fn by(task: &Task, given: &InputContext) -> InputReferences {
        let mut named = InputReferences {
            read: patterns(&task.reads),
            put: patterns(&task.catalog.put),
            pipeline: given.pipeline.clone(),
            elsewhere: given.elsewhere.clone(),
            ..InputReferences::default()
        };
        if let Some(own) = &task.surroundings.python {
            [&own.requirements, &own.lockfile].into_iter().for_each(|name| named.add_word(name));
            own.packages.iter().filter(|it| it.contains('/')).for_each(|path| named.take(path));
        }
        let value = |name: &str| {
            let mut own = task.surroundings.env.iter();
            let own = own.find(|(known, _)| known == name).map(|(_, value)| value.clone());
            own.or_else(|| given.text(name))
        };
        match &task.function {
            Function::Process(TaskCommand::Words(words)) => {
                named.take_command(&words.join(" "), &value);
                words.iter().for_each(|word| named.take_whole(word));
            }
            Function::Process(TaskCommand::Script { text, .. }) => named.take_command(text, &value),
            Function::Process(TaskCommand::Notebook(notebook)) => named.take_whole(&notebook.path),
            Function::Process(TaskCommand::Python(_)) => {
                (named.has_python, named.has_all_values) = (true, true);
            }
            Function::Noop => {}
        }
        for (name, value) in &task.surroundings.env {
            // The value stands here.
            named.words.remove(name);
            named.take_whole(value);
        }
        named.take_values(given);
        named
    }

    /// Adds the names that another one has.
    pub(crate) fn merge(&mut self, other: &InputReferences) {
        self.words.extend(other.words.iter().cloned());
        self.parts.extend(other.parts.iter().cloned());
        self.read.extend(other.read.iter().cloned());
        self.has_python |= other.has_python;
        self.has_all |= other.has_all;
        self.has_all_values |= other.has_all_values;
    }

    /// The names in a file of the project.
    pub(crate) fn within(path: &str, text: &str) -> InputReferences {
        let mut named = InputReferences::default();
        let first = text.lines().next().unwrap_or_default();
        let is_script = [".sh", ".bash", ".zsh", ".ksh"].iter().any(|end| path.ends_with(end))
            || first.starts_with("#!") && first.contains("sh");
        if is_script {
            named.take_command(text, &|_| None)
        } else {
            named.take(text)
        }
        // Scripts also name what lies beside them.
        if let Some((folder, _)) = path.rsplit_once('/') {
            let beside = named.words.iter().filter(|word| !word.starts_with('/'));
            let beside: Vec<_> = beside.map(|word| resolved(folder, word)).collect();
            named.words.extend(beside);
        }
        named
    }

    /// Takes a text that a shell reads. `value` knows variables besides those of this process.
    fn take_command(&mut self, text: &str, value: &dyn Fn(&str) -> Option<String>) {
        let whole = paths::expanded(text, &|name| value(name).or_else(|| env::var(name).ok()));
        // The names of variables count, too.
        for text in BTreeSet::from([text, &*whole]) {
            let text = &paths::without_appended(text);
            self.take(text);
            self.has_all |= paths::looks_around(text);
            for (folder, name) in paths::patterns(text) {
                self.add_word(&folder);
                self.read.extend(Pattern::new(&name));
            }
        }
        self.has_all_values |= self.has_python;
    }

    /// Takes a text that may be one name, whatever separators it has.
    fn take_whole(&mut self, text: &str) {
        let mut spelled = PathTokens::default();
        spelled.add(text);
        self.take_spelled(spelled);
        self.take(text);
    }

    fn take_spelled(&mut self, PathTokens { names, parts }: PathTokens) {
        names.iter().for_each(|name| self.add_word(name));
        self.parts.extend(parts);
    }

    fn take(&mut self, text: &str) {
        self.take_spelled(PathTokens::in_text(text));
        let mut end = 0;
        for word in text.split(is_separator) {
            let start = end;
            let before = text[..start].chars().next_back();
            let after = text[start + word.len()..].chars().next();
            end = start + word.len() + after.map_or(0, char::len_utf8);
            // The name of a variable ends where that of a file may go on.
            let is_ending = |one: char| !one.is_alphanumeric() && one != '_';
            let name = match before {
                Some('$') => word.find(is_ending).unwrap_or(word.len()),
                _ => 0,
            };
            let (variable, rest) = word.split_at(name);
            self.add_word(variable);
            if self.elsewhere.contains(variable) {
                continue;
            }
            self.add_word(rest);
            let is_open = |one: Option<char>| one.is_some_and(|one| "*?{}$%".contains(one));
            let is_part = is_open(after)
                || !variable.is_empty()
                || before.is_some_and(|one| "*?]}".contains(one))
                || rest.starts_with('.') && before != Some(')');
            let part = rest.trim_start_matches(['.', '/']);
            let part = if rest.starts_with('.') && !rest.starts_with("./") { rest } else { part };
            let is_telling = part.contains(['.', '/', '_', '-']) || before == Some('*');
            if is_part && is_telling && part.contains(char::is_alphanumeric) {
                self.parts.insert(part.to_owned());
            }
        }
    }

    fn add_word(&mut self, word: &str) {
        let calls_python =
            word.ends_with(".py") || word.ends_with(".ipynb") || word.starts_with("python");
        self.has_python |= calls_python;
        let name = plain(word);
        if word.starts_with('/') {
            // The project itself may lie at any place of an absolute path.
            let ends = name.match_indices('/').map(|(at, _)| name[at + 1..].to_owned());
            self.words.extend(ends);
        }
        let own = resolved("", word);
        self.words.extend([name, own].into_iter().filter(|name| !name.is_empty()));
    }

    /// Takes the texts of the parameters that have been named.
    pub(crate) fn take_values(&mut self, given: &InputContext) {
        loop {
            let known = self.words.len();
            for (name, texts) in &given.values {
                if self.has_all_values || self.words.contains(name) {
                    texts.iter().for_each(|text| self.take(text));
                }
            }
            if self.words.len() == known {
                return;
            }
        }
    }

    pub(crate) fn has_all(&self) -> bool {
        self.has_all
    }

    /// Calls `visit` with the path of each file that is there, and with its name as seen from the
    /// project `root`. The task runs in the folder `own` there. Hidden files in folders do not
    /// count.
    pub fn each(
        &mut self,
        (root, own): (&Path, &str),
        given: &InputContext,
        visit: &mut dyn FnMut(&Path, &str) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut looked, mut seen) = (BTreeSet::new(), BTreeSet::new());
        let (mut all, mut bytes) = (None, 0);
        loop {
            self.take_values(given);
            let mut found = Vec::new();
            let mut find = |name: &str| found.push(name.to_owned());
            for word in &self.words {
                let name = resolved(own, word);
                if leads_out(&name) {
                    self.walk_outside(root, &name, &mut find);
                } else if !looked.contains(word) {
                    walk(root, &name, &mut find)?;
                }
            }
            looked.extend(self.words.iter().cloned());
            for pattern in &self.read {
                walk(root, &resolved(own, pattern.base()), &mut |name| {
                    if pattern.matches(&seen_from(own, name)) {
                        find(name)
                    }
                })?;
            }
            if self.has_python || self.has_all || !self.parts.is_empty() {
                if all.is_none() {
                    let mut names = Vec::new();
                    walk(root, &resolved("", own), &mut |name| names.push(name.to_owned()))?;
                    all = Some(names);
                }
                let all = all.iter().flatten();
                found.extend(all.filter(|name| self.reads(&seen_from(own, name))).cloned());
            }
            found.retain(|name| !self.hands_on(&seen_from(own, name)) && seen.insert(name.clone()));
            if found.is_empty() {
                return Ok(());
            }
            for name in found {
                let path = root.join(&name);
                visit(&path, &name)?;
                if let Some(text) = text_of(&path).filter(|_| !self.has_all) {
                    bytes += text.len();
                    self.has_all |= bytes > TEXTS_BYTES_MAX;
                    self.merge(&InputReferences::within(&seen_from(own, &name), &text));
                }
            }
        }
    }

    /// Visits a file outside of the project. A folder there may be of any size and belong to
    /// anybody, so only those of its files count whose own names stand in the text, too.
    fn walk_outside(&self, root: &Path, name: &str, visit: &mut dyn FnMut(&str)) {
        let path = root.join(name);
        if path.starts_with(root) && name.starts_with('/')
            || SYSTEM.iter().any(|folder| path.starts_with(folder))
        {
            return;
        }
        let is_file = |path: &Path| fs::metadata(path).is_ok_and(|it| it.is_file());
        if is_file(&path) {
            visit(name);
        }
        for entry in fs::read_dir(&path).into_iter().flatten().flatten() {
            let Ok(own) = entry.file_name().into_string() else { continue };
            let is_named = self.words.contains(&own)
                || self.parts.iter().any(|part| own.contains(part))
                || self.read.iter().any(|pattern| pattern.matches(&own));
            if is_named && is_file(&entry.path()) {
                visit(&format!("{}/{own}", name.trim_end_matches('/')));
            }
        }
    }

    /// The name, as seen from the project, under which [`each`](Self::each) would visit a file that
    /// is yet to come to the folder `own`.
    pub fn would_visit(&self, own: &str, path: &str) -> Option<String> {
        self.reads(path).then(|| resolved(own, path))
    }

    fn hands_on(&self, name: &str) -> bool {
        self.put.iter().any(|pattern| pattern.matches(name))
    }

    /// Whether a file belongs to these names. `path` is its way from the directory of the task.
    pub(crate) fn reads(&self, path: &str) -> bool {
        let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
        let is_named = ends.into_iter().any(|end| self.words.contains(&path[..end]))
            || self.read.iter().any(|pattern| pattern.matches(path));
        let is_found = || {
            self.has_all
                || self.has_python && path.ends_with(".py")
                || self.parts.iter().any(|part| path.contains(&**part))
        };
        let is_found = || !leads_out(path) && path != self.pipeline && is_found();
        (is_named || is_found()) && !self.hands_on(path)
    }
}

/// The text of a file that may name others.
pub fn text_of(path: &Path) -> Option<String> {
    text(regular::read(regular::open(path).ok()?, TEXT_BYTES_MAX).ok()?)
}

/// The content of a file as a text that may name others.
pub fn text(content: Vec<u8>) -> Option<String> {
    let is_text = content.len() as u64 <= TEXT_BYTES_MAX && !content.contains(&0);
    is_text.then(|| String::from_utf8(content).ok())?
}

fn walk(directory: &Path, name: &str, visit: &mut dyn FnMut(&str)) -> io::Result<()> {
    let path = directory.join(name);
    let Ok(metadata) = fs::metadata(&path) else { return Ok(()) };
    if metadata.is_file() {
        visit(name);
        return Ok(());
    }
    let is_other = !name.is_empty() && (path.join(VIRTUAL).exists() || is_ignored_dir(&path));
    if !metadata.is_dir() || is_other || leads_back(&path) {
        return Ok(());
    }
    for entry in fs::read_dir(&path)? {
        let Some(own) = entry?.file_name().to_str().map(str::to_owned) else { continue };
        if !own.starts_with('.') && own != "__pycache__" {
            let name = if name.is_empty() { own } else { format!("{name}/{own}") };
            walk(directory, &name, visit)?;
        }
    }
    Ok(())
}

/// Whether a folder is a link to one that it lies in.
fn leads_back(path: &Path) -> bool {
    let is_link = fs::symlink_metadata(path).is_ok_and(|it| it.is_symlink());
    let real = |path: &Path| fs::canonicalize(path).ok();
    is_link
        && path.parent().and_then(real).zip(real(path)).is_some_and(|(it, to)| it.starts_with(to))
}
