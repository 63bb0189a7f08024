//! Finds the code of a project that a Python step without a trace can reach.
//!
//! The search starts at the step's function, and follows the names in it to the helpers, classes and
//! constants that they stand for, and so on. It adds the statements that run on import and may
//! change one of those, or something outside the project, as `random.seed(1)` does.
//!
//! A dynamic function only calls the tasks that it names. Their options count, but not their
//! bodies, because their own steps are compared.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::Digest;
use dagmar_types::inputs::{CodeLocation, Evidence, InputList, InputVersion, StepInput};

use crate::fingerprint::outline::{Form, Part, Role};
use crate::fingerprint::project::{Global, Meaning, PythonProject, Resolver, Statement};
use crate::fingerprint::references::{References, Reflection};
use crate::fingerprint::syntax::digest;
use crate::fingerprint::targets::Targets;

/// The attributes of a task that only add calls of it to the run.
const CALLING_METHODS: [&str; 2] = ["map", "options"];

/// The statements that a step can reach.
#[derive(Debug, Default)]
pub struct ReachableCode {
    hashes: SortedMap<CodeLocation, Vec<Digest>>,
    /// The strings that may name files, by the module that has them.
    file_names: SortedMap<PathBuf, Vec<String>>,
}

impl ReachableCode {
    /// The step calls the global `name` of `module`, and looks for modules in the directories of
    /// `search_path`. Among the strings in `pickled` are the modules and the names of the functions
    /// and classes that it is given.
    pub fn of(
        project: &PythonProject<'_>,
        search_path: &[PathBuf],
        (module, name): (&str, &str),
        pickled: &[String],
    ) -> ReachableCode {
        let resolver = Resolver {
            project,
            search_path,
        };
        let mut search = Search::new(resolver);
        search.add_function(resolver.in_module(module, name));
        search.add_pickled(pickled);
        search.complete();
        if project.spend(0) {
            return search.into_code();
        }

        // The search was cut short, so assume that the step depends on every file.
        let mut code = ReachableCode::default();
        for file in &project.files {
            code.add(&file.path, None, file.hash);
        }
        code
    }

    pub fn files(&self) -> SortedSet<&Path> {
        self.hashes.keys().map(|location| &*location.file).collect()
    }

    /// The paths that its strings may stand for: in the step's `directory`, or next to their module.
    pub fn named_paths(&self, directory: &Path) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for (module, names) in self.file_names.iter() {
            for name in names {
                paths.extend([directory.join(name), module.with_file_name(name)]);
            }
        }
        paths
    }

    /// One input for each name that it reaches, and one for the other statements of each file.
    pub fn inputs(&self) -> InputList {
        let mut inputs = InputList::default();
        for (location, hashes) in &self.hashes {
            let source = StepInput::Source(Box::new(location.clone()));
            let version = InputVersion::Hash(Digest::of_encoded(hashes));
            inputs.add(source, Evidence::Inferred, version);
        }
        inputs
    }

    fn add(&mut self, file: &Path, name: Option<&String>, hash: Digest) {
        let location = CodeLocation {
            file: file.to_owned(),
            name: name.cloned(),
        };
        self.hashes.entry(location).or_default().push(hash);
    }
}

/// How the search has come to a statement.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Route {
    Direct,
    /// Through the decorator of a definition.
    Decorator,
    /// The statement defines a task that a dynamic function calls.
    Call,
}

struct Search<'p> {
    resolver: Resolver<'p>,
    is_dynamic: bool,
    reached: HashSet<(Statement, Route)>,
    pending: Vec<(Statement, Route)>,
    /// The globals that reached code names.
    globals: HashSet<(Global, Route)>,
    /// The decorators of reached definitions.
    decorators: HashSet<Global>,
    /// The hash of each import that binds a used name, with that name.
    imports: SortedSet<(Statement, &'p String, Digest)>,
    /// The files that the step imports, whether or not it uses anything in them.
    imported: SortedSet<usize>,
    /// The imported files whose statements have yet to be looked at.
    unread: Vec<usize>,
    /// The files of which the step may use any name.
    exposed: HashSet<usize>,
    unexplored: Vec<usize>,
    has_reflection: bool,
    /// The statements that were reached because of what they change.
    effects: HashSet<Statement>,
    /// The strings in reached code that may name files, with the file that has them.
    file_names: HashSet<(usize, String)>,
}

impl<'p> Search<'p> {
    fn new(resolver: Resolver<'p>) -> Self {
        Search {
            resolver,
            is_dynamic: false,
            reached: HashSet::new(),
            pending: Vec::new(),
            globals: HashSet::new(),
            decorators: HashSet::new(),
            imports: SortedSet::new(),
            imported: SortedSet::new(),
            unread: Vec::new(),
            exposed: HashSet::new(),
            unexplored: Vec::new(),
            has_reflection: false,
            effects: HashSet::new(),
            file_names: HashSet::new(),
        }
    }

    fn add_function(&mut self, meaning: Meaning<'p>) {
        for binding in &meaning.bindings {
            for &statement in &binding.statements {
                self.is_dynamic |= self.resolver.project.part(statement).role.is_dynamic();
                self.reach(statement, Route::Direct);
            }
        }
        self.add_meaning(meaning, Route::Direct);
    }

    fn add_pickled(&mut self, strings: &[String]) {
        let resolver = self.resolver;
        let is_pipeline = |statement: &Statement| {
            matches!(resolver.project.part(*statement).role, Role::Pipeline(_))
        };
        for module in strings.iter().filter(|text| resolver.has_module(text)) {
            for text in strings {
                if !resolver.project.spend(1) {
                    return;
                }
                let name = text.split('.').next().unwrap_or_default();
                let meaning = resolver.in_module(module, name);
                // A pipeline is no argument. It often has the name of its module.
                let mut statements = meaning
                    .bindings
                    .iter()
                    .flat_map(|binding| &binding.statements);
                if !statements.any(is_pipeline) {
                    self.add_meaning(meaning, Route::Direct);
                }
            }
        }
    }

    /// Follows names and adds effects, until neither finds anything new.
    fn complete(&mut self) {
        let project = self.resolver.project;
        let mut candidates = Vec::new();
        while project.spend(1) {
            self.follow_pending();
            if let Some(file) = self.unread.pop() {
                for (statement, part) in project.statements(file) {
                    // The imports in a function run only when it is called.
                    if part.name.is_none() {
                        self.add_imports(file, &part.references);
                    }
                    candidates.push((statement, Targets::of(self.resolver, statement)));
                }
                continue;
            }

            if self.has_reflection {
                for file in self.imported.clone() {
                    self.expose(file);
                }
            }
            let relevant = candidates.extract_if(.., |(_, targets)| self.is_affected_by(targets));
            for (statement, _) in Vec::from_iter(relevant) {
                self.effects.insert(statement);
                self.reach(statement, Route::Direct);
            }
            if self.pending.is_empty() && self.unexplored.is_empty() {
                return;
            }
        }
    }

    fn is_affected_by(&self, targets: &Targets) -> bool {
        self.resolver.project.spend(1 + targets.globals.len());
        // Two functions with `@app.command` do not reach each other, unless one also uses `app`.
        let shares_decorator = !targets.decorators.is_disjoint(&self.decorators);
        let is_named = |global: &Global, route| self.globals.contains(&(global.clone(), route));
        let is_used = |global: &Global| {
            is_named(global, Route::Direct)
                || (!shares_decorator && is_named(global, Route::Decorator))
        };
        targets.has_others || targets.globals.iter().any(is_used)
    }

    fn follow_pending(&mut self) {
        let project = self.resolver.project;
        while project.spend(1) {
            if let Some((statement, route)) = self.pending.pop() {
                self.follow(statement, route);
            } else if let Some(file) = self.unexplored.pop() {
                self.use_all_names(file);
            } else {
                return;
            }
        }
    }

    fn follow(&mut self, statement: Statement, route: Route) {
        let part = self.resolver.project.part(statement);
        if route == Route::Call {
            for option in &part.options {
                self.follow_references(statement, &option.references, Route::Direct);
            }
        } else {
            self.follow_references(statement, part.references_without_options(), route);
        }
    }

    fn follow_references(&mut self, statement: Statement, references: &References, route: Route) {
        let decorators = &self.resolver.project.part(statement).effects.decorators;
        for name in references.paths.iter() {
            let meaning = self.resolver.in_statement(statement, name);
            if decorators.contains(name) {
                let globals = meaning.bindings.iter().map(|found| found.global.clone());
                self.decorators.extend(globals);
                self.add_meaning(meaning, Route::Decorator);
            } else {
                self.add_meaning(meaning, route);
            }
        }
        // An annotation can name a class in a string.
        for text in references.strings.iter() {
            if text.starts_with(char::is_uppercase) && text.contains(char::is_lowercase) {
                let name = std::slice::from_ref(text);
                self.add_meaning(self.resolver.in_statement(statement, name), route);
            }
        }
        self.resolver.project.spend(references.file_names.len());
        for name in &references.file_names {
            self.file_names.insert((statement.file, name.clone()));
        }
        self.add_imports(statement.file, references);
        self.add_reflection(references);
    }

    fn add_meaning(&mut self, meaning: Meaning<'p>, route: Route) {
        let project = self.resolver.project;
        for binding in meaning.bindings {
            let attribute = binding.attribute.as_deref();
            let is_call =
                self.is_dynamic && attribute.is_none_or(|name| CALLING_METHODS.contains(&name));
            for statement in binding.statements {
                let is_task = matches!(project.part(statement).role, Role::Task { .. });
                let route = if is_call && is_task {
                    Route::Call
                } else {
                    route
                };
                self.reach(statement, route);
            }
            self.globals.insert((binding.global, route));
        }
        for (statement, import) in meaning.imports {
            // `import a.b` and `import a.c` bind the same `a`.
            let module = if import.binds_package {
                &import.alias
            } else {
                &import.module
            };
            let hash = digest(&(import.level, module, &import.member));
            self.imports.insert((statement, &import.alias, hash));
            // `from importlib import import_module as load` hides the usual name.
            if import.alias != import.name {
                self.add_reflection(&project.part(statement).references);
            }
        }
        for file in meaning.files {
            self.import(file);
        }
        for location in meaning.modules {
            for file in project.files_at(&location) {
                self.expose(file);
            }
        }
        if meaning.is_unknown {
            self.expose_project();
        }
    }

    fn add_imports(&mut self, file: usize, references: &References) {
        for import in &references.imports {
            for imported in self.resolver.imported_files(file, import) {
                self.import(imported);
            }
        }
    }

    fn add_reflection(&mut self, references: &References) {
        self.has_reflection |= references.reflection != Reflection::Nothing;
        if references.has_computed_import {
            self.expose_project();
        }
    }

    fn use_all_names(&mut self, file: usize) {
        let project = self.resolver.project;
        let Some(module) = project.module(file) else {
            return;
        };
        for name in module.bindings.keys().filter(|name| *name != "*") {
            let meaning = self.resolver.in_file(file, std::slice::from_ref(name));
            self.add_meaning(meaning, Route::Direct);
        }
        for (_, part) in project.statements(file) {
            for import in part
                .references
                .imports
                .iter()
                .filter(|import| import.alias == "*")
            {
                for imported in self.resolver.imported_files(file, import) {
                    self.expose(imported);
                }
            }
        }
    }

    fn reach(&mut self, statement: Statement, route: Route) {
        if self.reached.insert((statement, route)) {
            self.pending.push((statement, route));
        }
    }

    fn import(&mut self, file: usize) {
        if self.imported.insert(file) {
            self.unread.push(file);
        }
    }

    fn expose(&mut self, file: usize) {
        self.import(file);
        if self.exposed.insert(file) {
            self.unexplored.push(file);
        }
    }

    fn expose_project(&mut self) {
        let count = self.resolver.project.files.len();
        if self.exposed.len() < count {
            for file in 0..count {
                self.expose(file);
            }
        }
    }

    fn into_code(self) -> ReachableCode {
        let project = self.resolver.project;
        let mut code = ReachableCode::default();
        for &number in self.imported.iter() {
            let file = &project.files[number];
            if project.module(number).is_none() {
                code.add(&file.path, None, file.hash);
            }
            for (statement, part) in project.statements(number) {
                self.add_hashes(&file.path, statement, part, &mut code);
            }
        }

        for (file, name) in &self.file_names {
            let module = project.files[*file].path.clone();
            code.file_names
                .entry(module)
                .or_default()
                .push(name.clone());
        }

        let mut added = HashSet::new();
        for &(statement, alias, hash) in self.imports.iter() {
            if added.insert((statement.file, alias, hash)) {
                code.add(&project.files[statement.file].path, Some(alias), hash);
            }
        }
        code
    }

    fn add_hashes(&self, file: &Path, statement: Statement, part: &Part, code: &mut ReachableCode) {
        let is_reached = |route| self.reached.contains(&(statement, route));
        if is_reached(Route::Direct) || is_reached(Route::Decorator) {
            let name = match part.form {
                Form::Definition => part.name.as_ref().or(part.references.bound.iter().next()),
                _ => None,
            };
            if name.is_some() {
                code.add(file, name, part.without_options);
            }
            // Functions and classes can be moved. The order of other statements matters.
            if part.name.is_none() || self.effects.contains(&statement) {
                code.add(file, None, part.without_options);
            }
        } else if is_reached(Route::Call) {
            let options = Vec::from_iter(part.options.iter().map(|option| option.digest));
            code.add(file, part.name.as_ref(), digest(&options));
        }
    }
}
