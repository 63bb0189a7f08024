//! Selects the parts of a step's modules that go into its fingerprints. This is a reachability
//! analysis. It starts at the step's function, the tasks that were called, and the code that runs
//! on import, and follows the names that these use.
//!
//! Names are matched across all modules, whichever of them defines a name. That errs on the side of
//! counting, and covers star imports and re-exports.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use crate::fingerprint::outline::{Outline, Part, Role};
use crate::fingerprint::references::{References, Reflection};
use crate::fingerprint::syntax::digest;
use crate::fingerprint::{EntryPoints, Fingerprint};

/// The attributes through which code can reach every definition of a module.
const NAMESPACE_ATTRIBUTES: [&str; 3] = ["__dict__", "__getattr__", "__getattribute__"];

/// The modules of a step by path; without an outline if the source cannot be analysed.
type Modules<'a> = [(&'a Path, Option<&'a Outline>)];

pub fn fingerprints(modules: &Modules<'_>, entry: &EntryPoints) -> Vec<Option<Fingerprint>> {
    let selection = Selection::of(modules, entry);
    let outlines = modules.iter().map(|(_, outline)| *outline);
    outlines
        .map(|outline| selection.fingerprint(outline?))
        .collect()
}

/// Why a definition counts.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Reason {
    /// It is the function of the step.
    Entry,
    /// Code that counts refers to it.
    Reference,
    /// Its name is in a string, or is used by another task, whether or not that task counts. A
    /// mention is enough to make a task count, but not a pipeline or a dynamic function.
    Mention,
}

struct Selection<'a> {
    imports: Imports<'a>,
    /// The tasks, pipelines and launches that do not count so far, by the name that selects them.
    deferred: HashMap<&'a str, Vec<&'a Part>>,
    selected: HashSet<(&'a str, Reason)>,
    /// The work list of names that have yet to be selected.
    pending: Vec<(&'a str, Reason)>,
    reflection: Reflection,
}

impl<'a> Selection<'a> {
    fn of(modules: &Modules<'a>, entry: &'a EntryPoints) -> Self {
        // An unknown entry point, or a module that cannot be analysed, could reach any definition.
        let is_known =
            entry.function.is_some() && modules.iter().all(|(_, outline)| outline.is_some());
        let mut this = Selection {
            imports: Imports::of(modules),
            deferred: HashMap::new(),
            selected: HashSet::new(),
            pending: Vec::from_iter(entry.function.as_deref().map(|name| (name, Reason::Entry))),
            reflection: if is_known {
                Reflection::Nothing
            } else {
                Reflection::AllDefinitions
            },
        };
        let called = entry
            .called
            .iter()
            .filter(|name| Some(*name) != entry.function.as_ref());
        this.pending
            .extend(called.map(|name| (name.as_str(), Reason::Reference)));
        // Follow the code that always runs, and set the other parts aside under their names.
        for part in parts(modules) {
            match &part.role {
                Role::Common => this.follow(part),
                Role::Task { name, is_dynamic } => {
                    // Like a pipeline, a dynamic function names its tasks to run them as steps.
                    if !is_dynamic {
                        this.add_mentions(name, part);
                    }
                    this.deferred.entry(name).or_default().push(part);
                }
                Role::Pipeline(name) | Role::Launch(name) => {
                    this.deferred.entry(name).or_default().push(part);
                }
                Role::MainBlock => {}
            }
        }

        // Selecting a name can make more parts count, which adds their names to the work list.
        while let Some((name, reason)) = this.pending.pop() {
            this.select(name, reason);
        }
        // With reflection every part counts, and one that was not followed may read line numbers.
        if this.reflection != Reflection::Nothing {
            let all = parts(modules).map(|part| part.references.reflection);
            this.reflection = all.fold(this.reflection, Reflection::max);
        }
        this
    }

    /// Queues each name and string in a task, except the task's own name, as a mention.
    fn add_mentions(&mut self, task_name: &str, task: &'a Part) {
        let (names, _) = self.imports.resolve(&task.references);
        let strings = task.references.strings.iter().map(String::as_str);
        for name in names.into_iter().chain(strings) {
            if name != task_name {
                self.pending.push((name, Reason::Mention));
            }
        }
    }

    fn select(&mut self, name: &'a str, reason: Reason) {
        if !self.selected.insert((name, reason)) {
            return;
        }
        // After `from models import fit as train`, selecting `train` selects `fit` too.
        let originals = self.imports.originals.get(name).into_iter().flatten();
        self.pending
            .extend(originals.map(|original| (*original, reason)));
        let parts = self.deferred.remove(name).unwrap_or_default();
        let (counted, waiting): (Vec<_>, Vec<_>) = parts.iter().partition(|part| self.counts(part));
        self.deferred.insert(name, waiting);
        for part in counted {
            self.follow(part);
        }
    }

    /// Queues the names that a part uses, once that part is known to count.
    fn follow(&mut self, part: &'a Part) {
        let (names, reflection) = self.imports.resolve(&part.references);
        self.reflection = self.reflection.max(reflection);
        self.pending
            .extend(names.into_iter().map(|name| (name, Reason::Reference)));
        // `add_mentions` has already queued the strings of every other task.
        if part.role.is_dynamic() || !matches!(part.role, Role::Task { .. }) {
            let strings = part.references.strings.iter();
            self.pending
                .extend(strings.map(|name| (name.as_str(), Reason::Mention)));
        }
    }

    fn is_selected(&self, name: &str, reasons: [Reason; 2]) -> bool {
        reasons
            .into_iter()
            .any(|reason| self.selected.contains(&(name, reason)))
    }

    /// Whether other code may use a task. Being the step's own function is not such a use.
    fn is_used_elsewhere(&self, task: &str) -> bool {
        self.reflection != Reflection::Nothing
            || self.is_selected(task, [Reason::Reference, Reason::Mention])
    }

    fn counts(&self, part: &Part) -> bool {
        let is_reached = |name| self.is_selected(name, [Reason::Entry, Reason::Reference]);
        self.reflection != Reflection::Nothing
            || match &part.role {
                Role::Common => true,
                Role::Task {
                    name,
                    is_dynamic: true,
                } => is_reached(name),
                Role::Task { name, .. } => is_reached(name) || self.is_used_elsewhere(name),
                Role::Pipeline(name) | Role::Launch(name) => is_reached(name),
                Role::MainBlock => false,
            }
    }

    fn fingerprint(&self, outline: &Outline) -> Option<Fingerprint> {
        // Hashes of syntax trees ignore positions, so the module's bytes have to count instead.
        if self.reflection == Reflection::LineNumbers {
            return None;
        }
        let mut definitions = Vec::new();
        let mut rest = Vec::new();
        for part in &outline.parts {
            let counts = self.counts(part);
            // The options of the step's own task are in the step's definition already. They count
            // here only if other code names the task, and so could read them.
            let (name, hash) = match &part.role {
                Role::Task { name, .. } if !self.is_used_elsewhere(name) => {
                    (name, part.without_options)
                }
                Role::Task { name, .. } | Role::Pipeline(name) => (name, part.digest),
                _ => {
                    if counts {
                        rest.push(RestEntry::Statement(part.digest.0));
                    }
                    continue;
                }
            };

            // An imported name counts even if its definition does not: removing it breaks the import.
            if counts || self.imports.required.contains(name.as_str()) {
                rest.push(RestEntry::Definition(name));
            }
            if counts {
                definitions.push((name.clone(), hash));
            }
        }

        Some(Fingerprint {
            definitions,
            rest: digest(&rest),
        })
    }
}

/// One item of the list whose hash is [`Fingerprint::rest`].
#[derive(Hash)]
enum RestEntry<'a> {
    Statement([u8; 32]),
    Definition(&'a str),
}

/// What the import statements of all modules say about names.
#[derive(Default)]
struct Imports<'a> {
    /// The names for which an alias may stand.
    originals: HashMap<&'a str, Vec<&'a str>>,
    /// The names that the code in every fingerprint imports.
    required: HashSet<&'a str>,
    /// The names of the project's modules and packages.
    modules: HashSet<&'a str>,
    /// The names that an import may have bound to one of `modules`.
    module_variables: HashSet<&'a str>,
}

impl<'a> Imports<'a> {
    fn of(modules: &Modules<'a>) -> Self {
        let paths = modules.iter().map(|(path, _)| *path);
        let directories = paths
            .clone()
            .flat_map(|path| path.parent().into_iter().flatten());
        let packages: HashSet<&str> = directories.filter_map(|name| name.to_str()).collect();
        let mut this = Imports {
            modules: packages.clone(),
            ..Imports::default()
        };
        this.modules
            .extend(paths.filter_map(|path| path.file_stem()?.to_str()));
        let mut aliases: HashMap<&str, Vec<&str>> = HashMap::new();
        for part in parts(modules) {
            for import in &part.references.imports {
                let alias = import.alias.as_str();
                let name = import.name.as_str();
                this.originals.entry(alias).or_default().push(name);
                if matches!(part.role, Role::Common) {
                    this.required.insert(name);
                }
                // `from config import config` gives an object in `config.py`, not that module. If
                // `config` is a package, though, it may give a submodule.
                if !import.is_from_namesake || packages.contains(name) {
                    aliases.entry(name).or_default().push(alias);
                }
            }
        }

        // Follow chains of aliases: one module has `import models as m`, and another imports `m`.
        let mut pending = Vec::from_iter(this.modules.iter().copied());
        while let Some(name) = pending.pop() {
            let found = aliases.remove(name).unwrap_or_default();
            this.module_variables.extend(&found);
            pending.extend(found);
        }
        this
    }

    /// The top-level names that code refers to, and what else it can see. The attribute in
    /// `model.fit` is not such a name, unless `model` is a module of the project.
    fn resolve(&self, references: &'a References) -> (Vec<&'a str>, Reflection) {
        let mut names = Vec::new();
        let mut reflection = references.reflection;
        for path in &references.paths {
            let module_count = self.leading_modules(path);
            names.extend(path.iter().take(module_count + 1).map(String::as_str));

            // Code that uses a module as a value, as in `f(models)` or `models.__dict__`, can reach
            // every definition in it.
            if module_count > 0
                && path
                    .get(module_count)
                    .is_none_or(|attribute| NAMESPACE_ATTRIBUTES.contains(&&**attribute))
            {
                reflection = reflection.max(Reflection::AllDefinitions);
            }
        }
        (names, reflection)
    }

    /// How many names at the start of a dotted path may be modules of the project.
    fn leading_modules(&self, path: &[String]) -> usize {
        for (index, name) in path.iter().enumerate() {
            let is_submodule = index > 0 && self.modules.contains(name.as_str());
            if !is_submodule && !self.module_variables.contains(name.as_str()) {
                return index;
            }
        }
        path.len()
    }
}

fn parts<'a>(modules: &Modules<'a>) -> impl Iterator<Item = &'a Part> {
    modules
        .iter()
        .filter_map(|(_, outline)| *outline)
        .flat_map(|outline| &outline.parts)
}
