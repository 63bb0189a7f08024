//! The code that decides which calls a dynamic function makes.
//!
//! A retry builds a pipeline again to see what has changed, but it cannot do so with a function that
//! waits. So this follows the names in that function through the project: to helpers, constants,
//! pipelines, and the options of tasks. The body of a task is left out, because its own steps are
//! compared. A name stands for its definitions in all modules that were reached.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_common::ids::Digest;

use crate::outline::{Form, Outline, Part, Role};
use crate::references::{Import, References, Reflection};
use crate::syntax::digest;
use crate::{ImportedModule, outline_of};

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ControlFlow {
    /// The hashes of the parts that count, in the order of each file.
    pub files: BTreeMap<PathBuf, Vec<Digest>>,
}

impl ControlFlow {
    /// `project` has all Python files, and `own_files` those that may define `function`.
    pub fn of(
        function: &str,
        own_files: &[PathBuf],
        project: &[ImportedModule<'_>],
        read: &dyn Fn(ImportedModule<'_>) -> Option<Vec<u8>>,
    ) -> ControlFlow {
        let mut search = Search {
            function,
            names: BTreeSet::from([function.to_owned()]),
            module_paths: BTreeSet::new(),
            has_reflection: false,
        };
        for file in own_files {
            search.add_module(&file.with_extension(""));
        }

        let mut outlines: BTreeMap<&Path, Option<Arc<Outline>>> = BTreeMap::new();
        for _ in 0..ROUNDS_MAX {
            let known = search.size();
            let mut flow = ControlFlow::default();
            for module in project {
                if !search.reaches(module.path) {
                    continue;
                }
                let parse = || outline_of(module.hash, || read(*module)).ok().flatten();
                let hashes = match outlines.entry(module.path).or_insert_with(parse) {
                    Some(outline) => search.visit_module(outline),
                    None => vec![module.hash],
                };
                if !hashes.is_empty() {
                    flow.files.insert(module.path.to_owned(), hashes);
                }
            }
            if search.size() == known {
                return flow;
            }
        }

        let files = project
            .iter()
            .map(|module| (module.path.to_owned(), vec![module.hash]));
        ControlFlow {
            files: files.collect(),
        }
    }
}

/// Sources are untrusted. After a longer chain of references, all files count by their bytes.
const ROUNDS_MAX: usize = 64;

struct Search<'a> {
    function: &'a str,
    names: BTreeSet<String>,
    /// How the paths of the imported files end. `sys.path` is unknown, so every such file counts.
    module_paths: BTreeSet<PathBuf>,
    has_reflection: bool,
}

impl Search<'_> {
    fn size(&self) -> usize {
        self.names.len() + self.module_paths.len() + usize::from(self.has_reflection)
    }

    fn reaches(&self, file: &Path) -> bool {
        let mut endings = file
            .ancestors()
            .filter_map(|directory| file.strip_prefix(directory).ok());
        endings.any(|ending| self.module_paths.contains(ending))
    }

    fn uses(&self, name: &str) -> bool {
        self.has_reflection || self.names.contains(name)
    }

    fn visit_module(&mut self, outline: &Outline) -> Vec<Digest> {
        let mut hashes = Vec::new();
        for part in &outline.parts {
            if part.form == Form::Import {
                self.visit_import(part, &mut hashes);
            } else {
                self.visit_statement(part, &mut hashes);
            }
        }
        hashes
    }

    fn visit_import(&mut self, part: &Part, hashes: &mut Vec<Digest>) {
        for import in &part.references.imports {
            if import.alias == "*" || self.uses(&import.alias) {
                hashes.push(digest(&(&import.alias, &import.origin)));
                self.follow_import(import);
            }
        }
    }

    fn visit_statement(&mut self, part: &Part, hashes: &mut Vec<Digest>) {
        let bound = &part.references.bound;
        if part.form == Form::Definition && !bound.iter().any(|name| self.uses(name)) {
            return;
        }

        match &part.role {
            Role::Task {
                name,
                without_options,
            } if name == self.function => {
                hashes.push(*without_options);
                self.follow(&part.references);
            }
            Role::Task { name, .. } => {
                for option in &part.options {
                    hashes.push(digest(&(name, option.digest)));
                    self.follow(&option.references);
                }
            }
            Role::Common | Role::Pipeline(_) => {
                hashes.push(part.digest);
                self.follow(&part.references);
            }
            Role::Launch(_) | Role::MainBlock => {}
        }
    }

    fn follow(&mut self, references: &References) {
        self.names
            .extend(references.paths.iter().flatten().cloned());
        self.names.extend(references.strings.iter().cloned());
        self.has_reflection |= references.reflection != Reflection::Nothing;
        for import in &references.imports {
            self.follow_import(import);
        }
    }

    fn follow_import(&mut self, import: &Import) {
        self.names.insert(import.name.clone());
        self.add_module(&PathBuf::from_iter(
            import.origin.split('.').take(ROUNDS_MAX),
        ));
    }

    /// Python also imports the packages around a module.
    fn add_module(&mut self, stem: &Path) {
        for module in stem.ancestors().filter(|path| path.file_name().is_some()) {
            self.module_paths.insert(module.with_extension("py"));
            self.module_paths.insert(module.join("__init__.py"));
        }
    }
}
