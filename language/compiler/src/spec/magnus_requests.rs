//! Detection of the secrets and files that Magnus code requests at run time.
//!
//! In Magnus, steps do not declare secrets and can get any file of the run. So the names of
//! secrets that appear in the code count as declared, but optional. Files are fetched on demand;
//! their names show which steps would collide in a shared directory.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use dagmar_types::artifact::PathPattern;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{
    Function, PYTHON_PATH_VARIABLE, PythonFunction, SecretSource, TaskCommand, is_env_name,
};

use super::defaults::Defaults;
use crate::diagnostic::Report;
use crate::file::read_file;

/// The name under which such code imports the API.
const MAGNUS: &str = "magnus";

/// Modules beyond this number are not read.
const MODULES_MAX: usize = 1_000;
/// Standard login variables, which are never meant as secrets.
const LOGIN_VARIABLES: [&str; 9] = [
    "HOME", "LANG", "LOGNAME", "PATH", "PWD", "SHELL", "TERM", "TMPDIR", "USER",
];

/// Names of secrets, and patterns of files.
#[derive(Clone, Debug, Default)]
pub(crate) struct ImplicitRequests {
    pub(crate) secrets: SortedSet<String>,
    pub(crate) files: SortedSet<String>,
}

/// Everything that [`scan`] depends on, and so the key under which its result is cached.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScanInputs {
    entry: PathBuf,
    dirs: Vec<PathBuf>,
    source: SecretSource,
}

/// Reads the code of a function or a notebook, and the modules of the project that it imports.
pub(super) fn read(
    function: &Function,
    defaults: &Defaults<'_>,
    report: &mut Report<'_>,
) -> ImplicitRequests {
    let environment = &defaults.environment;
    let Function::Process(command) = function else {
        return ImplicitRequests::default();
    };
    // Without a file stack, as for a generated section, the compiler may not read files.
    let Some(files) = &report.files else {
        return ImplicitRequests::default();
    };

    let working_dir = &files
        .base
        .join(environment.working_dir.as_deref().unwrap_or_default());
    let python_path = environment
        .env
        .iter()
        .filter(|(name, _)| name == PYTHON_PATH_VARIABLE)
        .flat_map(|(_, paths)| paths.split(':'))
        .map(|path| working_dir.join(path));
    let dirs: Vec<PathBuf> = std::iter::once(working_dir.to_owned())
        .chain(python_path)
        .collect();

    let Some(entry) = entry_file(command, working_dir, &dirs) else {
        return ImplicitRequests::default();
    };
    let inputs = ScanInputs {
        entry,
        dirs,
        source: defaults.secrets.clone(),
    };
    if let Some(cached) = report.implicit_requests.get(&inputs) {
        return cached.clone();
    }

    let requests = scan(&inputs);
    report.implicit_requests.insert(inputs, requests.clone());
    requests
}

/// The file with the code of a command, if that code uses the API of Magnus.
fn entry_file(command: &TaskCommand, working_dir: &Path, dirs: &[PathBuf]) -> Option<PathBuf> {
    let is_magnus = |names: &[String]| names.iter().any(|name| name == MAGNUS);
    match command {
        TaskCommand::Python(function) if is_magnus(&function.import_as) => {
            let path = function.path.replace(':', ".");
            dirs.iter().find_map(|dir| module_file(dir, &path))
        }
        TaskCommand::Notebook(notebook) if is_magnus(&notebook.import_as) => {
            Some(working_dir.join(&notebook.path))
        }
        _ => None,
    }
}

/// Collects the requests of a file and of the modules in `dirs` that it imports.
fn scan(
    ScanInputs {
        entry,
        dirs,
        source,
    }: &ScanInputs,
) -> ImplicitRequests {
    let mut requests = ImplicitRequests::default();
    let mut seen = SortedSet::from([entry.clone()]);
    let mut queue = VecDeque::from([entry.clone()]);
    while let Some(path) = queue.pop_front() {
        let Some(text) = read_code(&path) else {
            continue;
        };
        requests.add(&text, source);

        for name in imports(&text) {
            if let Some(imported) = resolve_import(&name, &path, dirs)
                && seen.len() < MODULES_MAX
                && seen.insert(imported.clone())
            {
                queue.push_back(imported);
            }
        }
    }
    requests
}

fn read_code(path: &Path) -> Option<String> {
    let text = read_file(path).ok()?;
    if path
        .extension()
        .is_none_or(|extension| extension != "ipynb")
    {
        return Some(text);
    }

    // Each line of a cell is a JSON string. Unquoting them roughly is enough to find calls and
    // imports.
    Some(
        text.replace("\\\"", "'")
            .replace("\\n", "\n")
            .replace('"', "\n"),
    )
}

fn resolve_import(name: &str, importer: &Path, dirs: &[PathBuf]) -> Option<PathBuf> {
    let relative_name = name.trim_start_matches('.');
    let levels_up = name.len() - relative_name.len();
    if levels_up == 0 {
        return dirs.iter().find_map(|dir| module_file(dir, name));
    }
    let package = importer.ancestors().nth(levels_up)?;
    module_file(package, relative_name)
}

impl ImplicitRequests {
    fn add(&mut self, text: &str, source: &SecretSource) {
        for argument in first_arguments(text, "get_secret", "secret_name") {
            match argument {
                Argument::Literal(name) => {
                    if is_env_name(name) {
                        self.secrets.insert(name.to_owned());
                    }
                }
                // Querying an external source for every guess would be slow.
                Argument::Unknown if source.is_external() => {}
                Argument::Unknown => self.guess_secrets(text),
            }
        }

        for argument in first_arguments(text, "get_from_catalog", "name") {
            let pattern = match argument {
                Argument::Literal(pattern) => pattern,
                Argument::Unknown => "**",
            };
            if PathPattern::validate(pattern).is_ok() {
                self.files.insert(pattern.to_owned());
            }
        }
    }

    /// Adds each string in the code that could name a secret. A computed name is usually one of them,
    /// as in `for name in ["A", "B"]: get_secret(name)`.
    fn guess_secrets(&mut self, text: &str) {
        for name in text.split(['"', '\'']) {
            if PythonFunction::is_identifier(name)
                && is_env_name(name)
                && !LOGIN_VARIABLES.contains(&name)
            {
                self.secrets.insert(name.to_owned());
            }
        }
    }
}

enum Argument<'t> {
    Literal(&'t str),
    /// The value is only known at run time.
    Unknown,
}

/// The first argument of each call of `function`, which may be passed as `keyword=…`.
fn first_arguments<'t>(text: &'t str, function: &str, keyword: &str) -> Vec<Argument<'t>> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut found = Vec::new();
    for (at, _) in text.match_indices(function) {
        if text[..at].ends_with(is_word) {
            continue;
        }
        let rest = text[at + function.len()..].trim_start();
        if let Some(arguments) = rest.strip_prefix('(') {
            let literal = leading_literal(arguments.trim_start(), keyword);
            found.push(literal.map_or(Argument::Unknown, Argument::Literal));
        } else if rest.starts_with("as ") {
            // The function is imported under another name, whose calls this search does not find.
            found.push(Argument::Unknown);
        }
    }
    found
}

/// The first argument in a list of arguments, if it is just a string literal without escapes.
fn leading_literal<'t>(text: &'t str, keyword: &str) -> Option<&'t str> {
    let named = text
        .strip_prefix(keyword)
        .and_then(|rest| rest.trim_start().strip_prefix('='));
    let text = named.unwrap_or(text).trim_start();
    let quote = text
        .chars()
        .next()
        .filter(|first| ['"', '\''].contains(first))?;
    let (inside, rest) = text[1..].split_once(quote)?;
    let is_valid = rest.trim_start().starts_with([',', ')']) && !inside.contains(['\\', '\n']);
    is_valid.then_some(inside)
}

/// The names of all modules that a text may import, relative ones with their dots.
fn imports(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut start = 0;
    for line in text.split_inclusive('\n') {
        // Look beyond the end of the line, because names in parentheses can span several lines.
        let rest = text[start..].trim_start_matches([' ', '\t']);
        start += line.len();

        if let Some(names) = rest.strip_prefix("import ") {
            found.extend(first_words(names.lines().next().unwrap_or_default(), ""));
        } else if let Some((module, rest)) = rest
            .strip_prefix("from ")
            .and_then(|rest| rest.trim_start().split_once(' '))
            && let Some(names) = rest.trim_start().strip_prefix("import ")
        {
            let names = match names.strip_prefix('(') {
                Some(names) => names.split(')').next(),
                None => names.lines().next(),
            };
            let prefix = if module.ends_with('.') {
                module.to_owned()
            } else {
                format!("{module}.")
            };
            found.extend(first_words(names.unwrap_or_default(), &prefix));
        }
    }
    found
}

/// The names in a list such as `a as x, b`, each with `prefix`.
fn first_words(names: &str, prefix: &str) -> Vec<String> {
    let names = names
        .split(',')
        .filter_map(|name| name.split_whitespace().next());
    names.map(|name| format!("{prefix}{name}")).collect()
}

/// The file of a module in a directory. `name` may end with attributes of the module, so for `a.b.c`
/// this tries `a/b/c`, then `a/b`, then `a`.
fn module_file(dir: &Path, name: &str) -> Option<PathBuf> {
    let name = name.trim_end_matches(".*");
    if !PythonFunction::is_module(name) {
        return None;
    }
    let mut path = dir.join(name.replace('.', "/"));
    loop {
        let files = [path.with_extension("py"), path.join("__init__.py")];
        if let Some(file) = files.into_iter().find(|file| file.is_file()) {
            return Some(file);
        }
        if !path.pop() || path == dir {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dagmar_types::graph::Notebook;

    use super::*;
    use crate::nested_pipelines::FileStack;

    #[track_caller]
    fn check(text: &str, secrets: &[&str], files: &[&str]) {
        let mut requests = ImplicitRequests::default();
        requests.add(text, &SecretSource::default());
        let texts = |found: &SortedSet<String>| found.iter().cloned().collect::<Vec<_>>();
        assert_eq!(
            (texts(&requests.secrets), texts(&requests.files)),
            (owned(secrets), owned(files))
        );
    }

    fn owned(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn string_literals_in_calls_count_as_requests() {
        check(
            "x = get_secret('A') + magnus.get_secret( secret_name = \"B\" )",
            &["A", "B"],
            &[],
        );
        check(
            "get_from_catalog('**/*'); get_from_catalog(name=\"a.csv\", x)",
            &[],
            &["**/*", "a.csv"],
        );
        check(
            "from magnus import get_secret, get_from_catalog\nprint('A')",
            &[],
            &[],
        );
        check("forget_secret('A')", &[], &[]);

        // A computed name or pattern can be anything.
        check("get_from_catalog(f'{x}.csv')", &[], &["**"]);
        check("get_from_catalog('a' + x)", &[], &["**"]);
        check("from magnus import get_from_catalog as get", &[], &["**"]);
        check(
            "for name in ['A', 'B C', 'HOME']: get_secret(name)",
            &["A"],
            &[],
        );
    }

    #[test]
    fn a_notebook_inherits_the_requests_of_its_imports() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::create_dir_all(dir.join("lib")).unwrap();
        let cell = r#"{"source": ["from lib import helpers\n", "x = get_secret(\"A\")\n"]}"#;
        fs::write(dir.join("n.ipynb"), cell).unwrap();
        fs::write(dir.join("lib/helpers.py"), "from . import other\n").unwrap();
        fs::write(dir.join("lib/other.py"), "get_secret('B')").unwrap();
        let mut defaults = Defaults::magnus();
        defaults.environment.working_dir = Some(dir.display().to_string());
        let import_as = defaults.import_as.clone();
        let notebook = Notebook {
            path: "n.ipynb".to_owned(),
            import_as,
            ..Notebook::default()
        };
        let mut report = Report::new("p.yaml", "");
        report.files = Some(FileStack::of("p.yaml", PathBuf::new()));
        let function = Function::Process(TaskCommand::Notebook(notebook));
        let requests = read(&function, &defaults, &mut report);
        assert_eq!(requests.secrets.into_iter().collect::<Vec<_>>(), ["A", "B"]);
    }

    #[test]
    fn imports_yield_all_possible_module_names() {
        let text = "import a.b as c, d  # e\nif x:\n    from f import (g,\n  h as i)\n\
                    from . import j\nfrom ..k import l\nx = 'from m'\n";
        assert_eq!(imports(text), ["a.b", "d", "f.g", "f.h", ".j", "..k.l"]);
    }

    #[test]
    fn steps_that_share_code_resolve_its_imports_on_their_own_paths() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(dir.join("n.ipynb"), r#"{"source": ["import helpers\n"]}"#).unwrap();
        let mut defaults = Defaults::magnus();
        defaults.environment.working_dir = Some(dir.display().to_string());
        let function = Function::Process(TaskCommand::Notebook(Notebook {
            path: "n.ipynb".to_owned(),
            import_as: defaults.import_as.clone(),
            ..Notebook::default()
        }));
        let mut report = Report::new("p.yaml", "");
        report.files = Some(FileStack::of("p.yaml", PathBuf::new()));

        for name in ["A", "B"] {
            let library = dir.join(name);
            fs::create_dir(&library).unwrap();
            fs::write(library.join("helpers.py"), format!("get_secret('{name}')")).unwrap();
            defaults.environment.env = vec![(PYTHON_PATH_VARIABLE.into(), name.into())];
            let requests = read(&function, &defaults, &mut report);
            assert_eq!(Vec::from_iter(requests.secrets), [name]);
        }
    }
}
