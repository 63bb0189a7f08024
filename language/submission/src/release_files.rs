//! Finds the pipelines in a directory, for `dagmar deploy DIR`.
//!
//! Only files that would be uploaded count, so ignored files and virtual environments do not. A
//! Python file is imported only if its source uses `dagmar.pipeline`, because importing any other
//! script could start its work.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use dagmar_types::collections::SortedSet;
use dagmar_types::context::RunContext;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::graph::Graph;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::python::PythonLoader;
use crate::source::{self, Overrides, PipelineFile};
use crate::{Exclusions, ProjectDir, code_snapshot};

/// Patterns in the syntax of `.gitignore`, so a user can override one with `--exclude '!tests/'`.
const DEFAULT_EXCLUSIONS: [&str; 3] = [".*", "tests/", "test_*.py"];

/// A directory whose pipelines are deployed together.
pub struct ReleaseDirectory<'a> {
    project: &'a ProjectDir,
    /// Relative to the project; empty for its root.
    path: PathBuf,
    excluded: Gitignore,
}

/// The result of a search. Paths are relative to the user's working directory.
#[derive(Default)]
pub struct ReleaseFiles {
    pub pipelines: Vec<PipelineFile>,
    /// The YAML files that are not pipelines.
    pub other_yaml: Vec<PathBuf>,
}

impl<'a> ReleaseDirectory<'a> {
    /// `exclusions` are patterns as in a `.gitignore` file in that directory.
    pub fn open(
        project: &'a ProjectDir,
        argument: &Path,
        exclusions: &[String],
    ) -> Result<Self, Error> {
        let resolve = |path: &Path| {
            path.canonicalize()
                .map_err(|error| Error::storage("read", path, &error))
        };
        let location = resolve(&project.working_dir().join(argument))?;
        let root = resolve(project.root())?;
        // The steps of another project would get the wrong files, and start in the wrong directory.
        let is_other_project = location != root && ProjectDir::is_root(&location);
        let path = match location.strip_prefix(&root) {
            Ok(path) if !is_other_project => path,
            _ => {
                let name = argument.to_string_lossy();
                let message = format!("{name} does not belong to the project of this directory");
                return Err(Error::new(Code::Usage, message)
                    .with_help(format!("cd {} && dagmar deploy .", shell_quote(&name))));
            }
        };

        let excluded = compile_exclusions(exclusions)
            .map_err(|error| Error::wrap(Code::Usage, "invalid --exclude", error))?;
        Ok(ReleaseDirectory {
            project,
            path: path.to_owned(),
            excluded,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Finds the YAML and Python pipelines in the directory.
    ///
    /// `deployed` lists the files whose pipelines are currently deployed. They are treated as
    /// pipelines whatever they contain, so that a typo causes an error instead of silently
    /// withdrawing a pipeline.
    pub fn search(
        &self,
        python: &PythonLoader,
        deployed: &SortedSet<String>,
    ) -> Result<ReleaseFiles, Error> {
        let mut found = ReleaseFiles::default();
        let mut programs = SortedSet::new();
        let mut candidate_programs = Vec::new();
        for name in self.files()? {
            let path = self.project.path_to(&name);
            let is_deployed = deployed.contains(&name);
            match path.extension().and_then(OsStr::to_str) {
                Some("py") if is_deployed => {
                    programs.insert(path);
                }
                // A project whose pipelines are all YAML needs no Python on this machine.
                Some("py") if self.read(&name)?.contains("dagmar") => candidate_programs.push(path),
                _ if is_deployed => found.pipelines.push(PipelineFile::at(path)),
                Some("yaml" | "yml") => {
                    if dagmar_compiler::is_pipeline(&self.read(&name)?) {
                        found.pipelines.push(PipelineFile::at(path));
                    } else {
                        found.other_yaml.push(path);
                    }
                }
                _ => {}
            }
        }

        programs.extend(python.programs_with_pipelines(&candidate_programs)?);
        for path in programs {
            let program = PipelineFile::in_program(&path, "");
            let source = source::pipeline(self.project, program, Overrides::default());
            for name in python.pipeline_names(&source)? {
                found.pipelines.push(PipelineFile::in_program(&path, &name));
            }
        }
        Ok(found)
    }

    /// The files that are not excluded, relative to the project.
    fn files(&self) -> Result<Vec<String>, Error> {
        let context = RunContext {
            base_dir: self.project.subdirectory().to_owned(),
            ..RunContext::default()
        };
        let exclusions = Exclusions::of(self.project, &Graph::default(), &context);

        let mut files = Vec::new();
        for path in code_snapshot::uploadable_paths(&exclusions)? {
            let Ok(inside) = path.strip_prefix(&self.path) else {
                continue;
            };
            let is_dir = false;
            let verdict = self.excluded.matched_path_or_any_parents(inside, is_dir);
            if !verdict.is_ignore() {
                files.push(path.to_string_lossy().into_owned());
            }
        }
        Ok(files)
    }

    fn read(&self, name: &str) -> Result<String, Error> {
        let path = self.project.root().join(name);
        let bytes = std::fs::read(&path).map_err(|error| Error::storage("read", &path, &error))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

fn compile_exclusions(patterns: &[String]) -> Result<Gitignore, ignore::Error> {
    let mut builder = GitignoreBuilder::new("");
    for pattern in DEFAULT_EXCLUSIONS {
        builder.add_line(None, pattern)?;
    }
    for pattern in patterns {
        builder.add_line(None, pattern)?;
    }
    builder.build()
}
