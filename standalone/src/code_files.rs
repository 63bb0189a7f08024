//! Tells the code of a project from its data, which steps rewrite in every run.
//!
//! If a file changes during a run, that matters more for code: steps may have run another version
//! than was recorded. The test is a heuristic: a known extension, a `#!` line, or a notebook that a
//! step runs.

use std::ffi::{OsStr, OsString};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use dagmar_storage::regular_file;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{Function, Graph, TaskCommand};

const SOURCE_EXTENSIONS: &[&str] = &[
    "R", "bash", "c", "cc", "cpp", "cu", "go", "h", "java", "jl", "js", "lua", "mjs", "pl", "py",
    "pyx", "r", "rb", "rs", "scala", "sh", "sql", "ts",
];

pub(crate) struct CodeFiles {
    root: PathBuf,
    /// The file names of the notebooks that steps run. Other notebooks are often their outputs.
    notebooks: SortedSet<OsString>,
}

impl CodeFiles {
    pub fn of(root: &Path, graph: &Graph) -> Self {
        let mut notebooks = SortedSet::new();
        for task in &graph.tasks {
            if let Function::Process(TaskCommand::Notebook(notebook)) = &task.function {
                notebooks.extend(Path::new(&notebook.path).file_name().map(OsStr::to_owned));
            }
        }
        CodeFiles {
            root: root.to_owned(),
            notebooks,
        }
    }

    /// `path` is relative to the project.
    pub fn contains(&self, path: &Path) -> bool {
        let extension = path.extension().and_then(OsStr::to_str);
        extension.is_some_and(|extension| SOURCE_EXTENSIONS.contains(&extension))
            || path
                .file_name()
                .is_some_and(|name| self.notebooks.contains(name))
            || has_shebang(&self.root.join(path))
    }
}

fn has_shebang(path: &Path) -> bool {
    let mut start = [0; 2];
    let read = regular_file::open(path).and_then(|mut file| file.read_exact(&mut start));
    read.is_ok() && start == *b"#!"
}
