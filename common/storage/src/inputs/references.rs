//! Infers which files a task may read: from its command, the parameters that this uses, and
//! transitively the files that they reference.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::{env, fs, io};

use dagmar_common::artifact::PathPattern;
use dagmar_common::data;
use dagmar_common::graph::{self, CompositeMode, Function, Graph, Task, TaskCommand};
use dagmar_common::ids::Digest;
use dagmar_common::value::Value;

use crate::inputs::paths::{
    self, PathTokens, is_outside, is_separator, normal_components, relative_to, resolve,
};
use crate::inputs::upstream::compile_patterns;
use crate::{is_ignored_dir, regular_file};

/// Identifies a directory as a Python virtual environment.
const VENV_MARKER_FILE: &str = "pyvenv.cfg";
/// Larger files are not scanned for references.
pub(crate) const TEXT_BYTES_MAX: u64 = 256 << 10;
/// After scanning this much text, a task is assumed to read every file.
const TOTAL_TEXT_BYTES_MAX: usize = 4 << 20;
/// The nesting depth of composites up to which parameter bindings are followed.
const NESTING_DEPTH_MAX: usize = 16;
/// What input inference needs to know about a run besides its graph.
#[derive(Clone, Debug, Default)]
pub struct InputContext {
    /// The possible values of each parameter.
    values: BTreeMap<String, BTreeSet<String>>,
    /// The pipeline file. Its steps are compared individually, so it is an input only if it is
    /// referenced explicitly.
    pipeline: String,
    pub(crate) uses_snapshot: bool,
    /// Parameters with paths outside of the project.
    external_parameters: BTreeSet<String>,
    /// Salted hashes of environment inputs, such as `variable STAGE`. One without a hash always
    /// counts as changed.
    pub(crate) environment: BTreeMap<String, Option<Digest>>,
}

impl InputContext {
    pub fn new<'v>(
        pipeline: &str,
        values: impl IntoIterator<Item = &'v (Arc<str>, Value)>,
    ) -> InputContext {
        let mut context =
            InputContext { pipeline: normal_components(pipeline), ..InputContext::default() };
        for (name, value) in values {
            // The name in a reference is not a path in the project.
            let value = data::replace_references(value, |_| Some(Value::from_raw_json("null")));
            let texts = context.values.entry(name.to_string()).or_default();
            texts.insert(value.raw_json().to_owned());
        }
        context
    }

    /// The value of a parameter as a shell variable.
    fn shell_value(&self, name: &str) -> Option<String> {
        let text =
            self.values.get(name).filter(|_| !self.external_parameters.contains(name))?.first()?;
        Some(text.trim_matches('"').to_owned())
    }

    /// For steps that run in a code snapshot. Absolute paths in parameters are then not inputs.
    pub fn with_snapshot(mut self) -> InputContext {
        let is_external = |text: &String| text.starts_with("\"/");
        let external_parameters =
            self.values.iter().filter(|(_, texts)| texts.iter().all(is_external));
        self.external_parameters = external_parameters.map(|(name, _)| name.clone()).collect();
        InputContext { uses_snapshot: true, ..self }
    }

    pub fn with_environment(self, environment: BTreeMap<String, Option<Digest>>) -> InputContext {
        InputContext { environment, ..self }
    }

    /// Adds the names to which steps bind values: map items, and `with`.
    pub fn with_composite_bindings(mut self, graph: &Graph) -> InputContext {
        let mut names = Vec::new();
        let mut arguments: Vec<_> =
            graph.tasks.iter().flat_map(|task| task.arguments.iter().flatten()).collect();
        for composite in &graph.composites {
            match &composite.mode {
                CompositeMode::Map { items, .. } => {
                    for from in items.source_names() {
                        names.extend(items.item_names().map(|name| (from, name)));
                    }
                }
                CompositeMode::Nested { arguments: with, .. }
                | CompositeMode::Dynamic { arguments: with, .. } => arguments.extend(with),
                _ => {}
            }
        }
        for argument in arguments {
            match argument {
                graph::StepArgument::Value { name, value } => {
                    let texts = self.values.entry(name.clone()).or_default();
                    texts.insert(value.raw_json().to_owned());
                }
                graph::StepArgument::Parameter { name, from } => names.push((from, name)),
            }
        }
        // Bindings can be chained, once per level of nesting.
        for _ in 0..names.len().min(NESTING_DEPTH_MAX) {
            for (from, name) in &names {
                let texts = self.values.get(*from).cloned().unwrap_or_default();
                self.values.entry((*name).to_owned()).or_default().extend(texts);
            }
        }
        self
    }
}

/// Directories of binaries and devices. Like the programs in `PATH`, they are not inputs.
const SYSTEM_DIRS: &[&str] = &["/bin", "/dev", "/lib", "/proc", "/sbin", "/sys", "/usr"];

/// References to files and directories, relative to the working directory of a task.
#[derive(Clone, Debug, Default)]
pub struct InputReferences {
    /// Every word of the scanned text, since any may be a path.
    pub(crate) words: BTreeSet<String>,
    /// Path fragments next to a wildcard or a variable, such as `.csv` in `$name.csv`.
    fragments: BTreeSet<String>,
    /// Imports are not traced, so every Python file is an input.
    uses_python: bool,
    reads_all_files: bool,
    /// Python code can read parameters without mentioning them.
    reads_all_parameters: bool,
    /// The patterns of `reads`.
    read_patterns: Vec<PathPattern>,
    /// The step's artifacts, which are outputs and not inputs.
    pub(crate) put_patterns: Vec<PathPattern>,
    pipeline: String,
    external_parameters: BTreeSet<String>,
}

impl InputReferences {
    pub fn of_task(task: &Task, context: &InputContext) -> InputReferences {
        let mut references = InputReferences {
            read_patterns: compile_patterns(&[]),
            put_patterns: compile_patterns(&task.catalog.put),
            pipeline: context.pipeline.clone(),
            external_parameters: context.external_parameters.clone(),
            ..InputReferences::default()
        };
        if let Some(configured) = &task.environment.python {
            [&configured.requirements, &configured.lockfile]
                .into_iter()
                .for_each(|name| references.add_word(name));
            configured
                .packages
                .iter()
                .filter(|package| package.contains('/'))
                .for_each(|path| references.scan_text(path));
        }
        let value = |name: &str| {
            let mut configured = task.environment.env.iter();
            let configured =
                configured.find(|(known, _)| known == name).map(|(_, value)| value.clone());
            configured.or_else(|| context.shell_value(name))
        };
        match &task.function {
            Function::Process(TaskCommand::Argv(words)) => {
                references.scan_command(&words.join(" "), &value);
                words.iter().for_each(|word| references.scan_argument(word));
            }
            Function::Process(TaskCommand::Script { text, .. }) => {
                references.scan_command(text, &value)
            }
            Function::Process(TaskCommand::Notebook(notebook)) => {
                references.scan_argument(&notebook.path)
            }
            Function::Process(TaskCommand::Python(_)) => {
                (references.uses_python, references.reads_all_parameters) = (true, true);
            }
            Function::Noop => {}
        }
        for (name, value) in &task.environment.env {
            // The pipeline sets this variable, so it is not an environment input.
            references.words.remove(name);
            references.scan_argument(value);
        }
        references.scan_parameters(context);
        references
    }

    pub(crate) fn merge(&mut self, other: &InputReferences) {
        self.words.extend(other.words.iter().cloned());
        self.fragments.extend(other.fragments.iter().cloned());
        self.read_patterns.extend(other.read_patterns.iter().cloned());
        self.uses_python |= other.uses_python;
        self.reads_all_files |= other.reads_all_files;
        self.reads_all_parameters |= other.reads_all_parameters;
    }

    /// The references in a project file.
    pub(crate) fn of_file(path: &str, text: &str) -> InputReferences {
        let mut references = InputReferences::default();
        let first = text.lines().next().unwrap_or_default();
        let is_script = [".sh", ".bash", ".zsh", ".ksh"].iter().any(|end| path.ends_with(end))
            || first.starts_with("#!") && first.contains("sh");
        if is_script {
            references.scan_command(text, &|_| None)
        } else {
            references.scan_text(text)
        }
        // Paths may also be relative to the file itself.
        if let Some((dir, _)) = path.rsplit_once('/') {
            let siblings = references.words.iter().filter(|word| !word.starts_with('/'));
            let siblings: Vec<_> = siblings.map(|word| resolve(dir, word)).collect();
            references.words.extend(siblings);
        }
        references
    }

    /// Scans a shell command. `value` resolves variables before the environment of this process
    /// does.
    fn scan_command(&mut self, text: &str, value: &dyn Fn(&str) -> Option<String>) {
        let expanded =
            paths::expand_variables(text, &|name| value(name).or_else(|| env::var(name).ok()));
        // The names of variables count, too.
        for text in BTreeSet::from([text, &*expanded]) {
            let text = &paths::without_appended(text);
            self.scan_text(text);
            self.reads_all_files |= paths::scans_directories(text);
            for (dir, name) in paths::glob_patterns(text) {
                self.add_word(&dir);
                self.read_patterns.extend(PathPattern::new(&name));
            }
        }
        self.reads_all_parameters |= self.uses_python;
    }

    /// Scans text that may be a single path, even if it contains separators.
    fn scan_argument(&mut self, text: &str) {
        let mut tokens = PathTokens::default();
        tokens.add(text);
        self.add_tokens(tokens);
        self.scan_text(text);
    }

    fn add_tokens(&mut self, PathTokens { names, fragments }: PathTokens) {
        names.iter().for_each(|name| self.add_word(name));
        self.fragments.extend(fragments);
    }

    fn scan_text(&mut self, text: &str) {
        self.add_tokens(PathTokens::in_text(text));
        let mut end = 0;
        for word in text.split(is_separator) {
            let start = end;
            let before = text[..start].chars().next_back();
            let after = text[start + word.len()..].chars().next();
            end = start + word.len() + after.map_or(0, char::len_utf8);
            // A variable name may be followed directly by the rest of a path.
            let is_delimiter = |c: char| !c.is_alphanumeric() && c != '_';
            let name = match before {
                Some('$') => word.find(is_delimiter).unwrap_or(word.len()),
                _ => 0,
            };
            let (variable, rest) = word.split_at(name);
            self.add_word(variable);
            if self.external_parameters.contains(variable) {
                continue;
            }
            self.add_word(rest);
            let is_expansion = |c: Option<char>| c.is_some_and(|c| "*?{}$%".contains(c));
            let is_fragment = is_expansion(after)
                || !variable.is_empty()
                || before.is_some_and(|c| "*?]}".contains(c))
                || rest.starts_with('.') && before != Some(')');
            let fragment = rest.trim_start_matches(['.', '/']);
            let fragment =
                if rest.starts_with('.') && !rest.starts_with("./") { rest } else { fragment };
            let is_distinctive = fragment.contains(['.', '/', '_', '-']) || before == Some('*');
            if is_fragment && is_distinctive && fragment.contains(char::is_alphanumeric) {
                self.fragments.insert(fragment.to_owned());
            }
        }
    }

    fn add_word(&mut self, word: &str) {
        let calls_python =
            word.ends_with(".py") || word.ends_with(".ipynb") || word.starts_with("python");
        self.uses_python |= calls_python;
        let name = normal_components(word);
        if word.starts_with('/') {
            // Any prefix of an absolute path may be the project root.
            let suffixes = name.match_indices('/').map(|(at, _)| name[at + 1..].to_owned());
            self.words.extend(suffixes);
        }
        let resolved_path = resolve("", word);
        self.words.extend([name, resolved_path].into_iter().filter(|name| !name.is_empty()));
    }

    /// Scans the values of the referenced parameters, up to a fixed point.
    pub(crate) fn scan_parameters(&mut self, context: &InputContext) {
        loop {
            let word_count = self.words.len();
            for (name, texts) in &context.values {
                if self.reads_all_parameters || self.words.contains(name) {
                    texts.iter().for_each(|text| self.scan_text(text));
                }
            }
            if self.words.len() == word_count {
                return;
            }
        }
    }

    pub(crate) fn reads_all_files(&self) -> bool {
        self.reads_all_files
    }

    /// Calls `visit` for each referenced file that exists, with its full path and its path relative
    /// to `root`. Hidden files in referenced directories are skipped.
    pub fn visit_files(
        &mut self,
        (root, working_dir): (&Path, &str),
        context: &InputContext,
        visit: &mut dyn FnMut(&Path, &str) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut walked, mut seen) = (BTreeSet::new(), BTreeSet::new());
        let (mut project_files, mut bytes) = (None, 0);
        loop {
            self.scan_parameters(context);
            let mut found = Vec::new();
            let mut find = |name: &str| found.push(name.to_owned());
            for word in &self.words {
                let name = resolve(working_dir, word);
                if is_outside(&name) {
                    self.walk_outside(root, &name, &mut find);
                } else if !walked.contains(word) {
                    walk(root, &name, &mut find)?;
                }
            }
            walked.extend(self.words.iter().cloned());
            for pattern in &self.read_patterns {
                walk(root, &resolve(working_dir, pattern.base()), &mut |name| {
                    if pattern.matches(relative_to(working_dir, name)) {
                        find(name)
                    }
                })?;
            }
            if self.uses_python || self.reads_all_files || !self.fragments.is_empty() {
                if project_files.is_none() {
                    let mut names = Vec::new();
                    walk(root, &resolve("", working_dir), &mut |name| names.push(name.to_owned()))?;
                    project_files = Some(names);
                }
                let project_files = project_files.iter().flatten();
                found.extend(
                    project_files
                        .filter(|name| self.reads(&relative_to(working_dir, name)))
                        .cloned(),
                );
            }
            found.retain(|name| {
                !self.is_artifact(&relative_to(working_dir, name)) && seen.insert(name.clone())
            });
            if found.is_empty() {
                return Ok(());
            }
            for name in found {
                let path = root.join(&name);
                visit(&path, &name)?;
                if let Some(text) = read_text_file(&path).filter(|_| !self.reads_all_files) {
                    bytes += text.len();
                    self.reads_all_files |= bytes > TOTAL_TEXT_BYTES_MAX;
                    self.merge(&InputReferences::of_file(&relative_to(working_dir, &name), &text));
                }
            }
        }
    }

    /// Visits a path outside the project. A directory there may be huge or belong to anybody, so
    /// only its files whose names are also referenced count.
    fn walk_outside(&self, root: &Path, name: &str, visit: &mut dyn FnMut(&str)) {
        let path = root.join(name);
        if path.starts_with(root) && name.starts_with('/')
            || SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
        {
            return;
        }
        let is_file = |path: &Path| fs::metadata(path).is_ok_and(|metadata| metadata.is_file());
        if is_file(&path) {
            visit(name);
        }
        for entry in fs::read_dir(&path).into_iter().flatten().flatten() {
            let Ok(file_name) = entry.file_name().into_string() else { continue };
            let is_named = self.words.contains(&file_name)
                || self.fragments.iter().any(|fragment| file_name.contains(fragment))
                || self.read_patterns.iter().any(|pattern| pattern.matches(&file_name));
            if is_named && is_file(&entry.path()) {
                visit(&format!("{}/{file_name}", name.trim_end_matches('/')));
            }
        }
    }

    /// The project-relative path under which [`Self::visit_files`] would visit a file that does not
    /// exist yet in `working_dir`.
    pub fn would_visit(&self, working_dir: &str, path: &str) -> Option<String> {
        self.reads(path).then(|| resolve(working_dir, path))
    }

    fn is_artifact(&self, name: &str) -> bool {
        self.put_patterns.iter().any(|pattern| pattern.matches(name))
    }

    /// Whether a file is referenced. `path` is relative to the working directory of the task.
    pub(crate) fn reads(&self, path: &str) -> bool {
        let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
        let is_named = ends.into_iter().any(|end| self.words.contains(&path[..end]))
            || self.read_patterns.iter().any(|pattern| pattern.matches(path));
        let is_found = || {
            self.reads_all_files
                || self.uses_python && path.ends_with(".py")
                || self.fragments.iter().any(|fragment| path.contains(&**fragment))
        };
        let is_found = || !is_outside(path) && path != self.pipeline && is_found();
        (is_named || is_found()) && !self.is_artifact(path)
    }
}

/// Reads a file for scanning; None if it is binary or too large.
pub fn read_text_file(path: &Path) -> Option<String> {
    decode_text(regular_file::read(regular_file::open(path).ok()?, TEXT_BYTES_MAX).ok()?)
}

/// Decodes content for scanning; None if it is binary or too large.
pub fn decode_text(content: Vec<u8>) -> Option<String> {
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
    let is_excluded =
        !name.is_empty() && (path.join(VENV_MARKER_FILE).exists() || is_ignored_dir(&path));
    if !metadata.is_dir() || is_excluded || is_link_cycle(&path) {
        return Ok(());
    }
    for entry in fs::read_dir(&path)? {
        let Some(file_name) = entry?.file_name().to_str().map(str::to_owned) else { continue };
        if !file_name.starts_with('.') && file_name != "__pycache__" {
            let name = if name.is_empty() { file_name } else { format!("{name}/{file_name}") };
            walk(directory, &name, visit)?;
        }
    }
    Ok(())
}

/// Whether a path is a symbolic link to one of its ancestors.
fn is_link_cycle(path: &Path) -> bool {
    let is_link = fs::symlink_metadata(path).is_ok_and(|it| it.is_symlink());
    let canonical = |path: &Path| fs::canonicalize(path).ok();
    is_link
        && path
            .parent()
            .and_then(canonical)
            .zip(canonical(path))
            .is_some_and(|(it, to)| it.starts_with(to))
}
