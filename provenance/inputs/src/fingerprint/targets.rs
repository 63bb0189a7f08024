//! The objects that a statement may change when its module is imported.
//!
//! Code changes what it assigns to and the objects whose methods it calls, and with them the objects
//! that those were taken from. The functions of the project that it calls are part of that code.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use crate::fingerprint::effects::{Call, Changes, DottedNames, Origin};
use crate::fingerprint::outline::{Form, Role};
use crate::fingerprint::project::{Binding, Global, Resolver, Statement};
use crate::fingerprint::references::Reflection;
use crate::fingerprint::syntax::digest;

#[derive(Default)]
pub(crate) struct Targets {
    pub(crate) globals: HashSet<Global>,
    /// Whether the statement may change something that has no name in the project.
    pub(crate) has_others: bool,
    pub(crate) decorators: HashSet<Global>,
}

impl Targets {
    pub fn of(resolver: Resolver<'_>, statement: Statement) -> Rc<Targets> {
        let known = &resolver.project.targets;
        let key = (digest(&resolver.search_path), statement);
        if let Some(targets) = known.borrow().get(&key) {
            return targets.clone();
        }
        let search = Search {
            resolver,
            targets: Targets::default(),
            pending: Vec::new(),
            seen: HashSet::new(),
            global_names: HashMap::new(),
            changes_parameter: false,
        };
        let targets = Rc::new(search.run(statement));
        known.borrow_mut().insert(key, targets.clone());
        targets
    }
}

/// Why some code may run on import. The less likely that is, the fewer of its changes count.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Call,
    /// An assignment uses a class, which need not run any given method.
    Class,
    /// A decorator or a base class, most of whose code runs only later.
    Definition,
}

/// What code does with a name.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Use {
    Assign,
    /// Changes the object.
    Change,
    Call,
    /// Calls it, and changes the result.
    ChangeResult,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Change<'p> {
    at: Statement,
    name: &'p [String],
    usage: Use,
    /// Whether it also counts if the name is from a library.
    counts_outside: bool,
}

struct Search<'p> {
    resolver: Resolver<'p>,
    targets: Targets,
    pending: Vec<Change<'p>>,
    seen: HashSet<Change<'p>>,
    /// The names in each statement that are not local variables.
    global_names: HashMap<Statement, HashSet<&'p String>>,
    /// Whether one of the called functions may change what it is given.
    changes_parameter: bool,
}

impl<'p> Search<'p> {
    fn run(mut self, statement: Statement) -> Targets {
        let resolver = self.resolver;
        let part = resolver.project.part(statement);
        let effects = &part.effects;
        let is_effect = part.form == Form::Effect;
        for name in effects.decorators.iter() {
            let bindings = resolver.in_statement(statement, name).bindings;
            let globals = bindings.into_iter().map(|binding| binding.global);
            self.targets.decorators.extend(globals);
        }
        for name in effects.registries.iter() {
            self.push(statement, name, Use::Call, false);
        }

        let mut code = vec![(statement, &effects.on_import, Cause::Call)];
        for (names, cause, enters_classes) in [
            (&effects.called, Cause::Call, is_effect),
            (&effects.called, Cause::Class, true),
            (&effects.applied, Cause::Definition, true),
        ] {
            for at in named_statements(resolver, statement, names, enters_classes) {
                code.push((at, &resolver.project.part(at).effects.when_called, cause));
            }
        }
        for &(at, changes, cause) in &code {
            self.add_changes(at, changes, cause);
        }
        self.follow_pending();

        if self.changes_parameter {
            code.retain(|(_, _, cause)| *cause != Cause::Definition);
            for (at, changes, _) in code {
                for call in &changes.calls {
                    self.push_origins(at, &call.arguments, false);
                }
            }
            self.follow_pending();
        }
        self.targets.has_others |=
            is_effect && part.references.reflection == Reflection::AllDefinitions;
        self.targets
    }

    fn add_changes(&mut self, at: Statement, changes: &'p Changes, cause: Cause) {
        let is_definition = cause == Cause::Definition;
        for name in changes.written.iter() {
            self.push(at, name, Use::Assign, !is_definition);
        }
        self.resolver.project.spend(changes.calls.len());
        for call in &changes.calls {
            if is_definition && !call.is_bare && !call.is_setter {
                continue;
            }
            let usage = if call.function.is_result {
                Use::ChangeResult
            } else {
                Use::Call
            };
            let is_for_effect = call.is_bare && cause == Cause::Call;
            let counts_outside = is_for_effect || (call.is_setter && !is_definition);
            self.push(at, &call.function.name, usage, counts_outside);
            if !is_definition && (call.is_bare || self.is_method_of_global(at, call)) {
                self.push_origins(at, &call.arguments, is_for_effect);
            }
        }
    }

    fn is_method_of_global(&self, at: Statement, call: &Call) -> bool {
        let meaning = self.resolver.in_statement(at, &call.function.name);
        let is_method = |found: &Binding| found.attribute.is_some() && !found.statements.is_empty();
        meaning.bindings.iter().any(is_method)
    }

    fn push(&mut self, at: Statement, name: &'p [String], usage: Use, counts_outside: bool) {
        let change = Change {
            at,
            name,
            usage,
            counts_outside,
        };
        if self.resolver.project.spend(1) && self.seen.insert(change) {
            self.pending.push(change);
        }
    }

    fn push_origins(&mut self, at: Statement, origins: &'p [Origin], counts_outside: bool) {
        if !self.resolver.project.spend(1) {
            return;
        }
        for origin in origins {
            // What a library returns is taken to be a new object.
            if origin.is_result {
                self.push(at, &origin.name, Use::ChangeResult, false);
            } else {
                self.push(at, &origin.name, Use::Change, counts_outside);
            }
        }
    }

    fn push_variable(&mut self, at: Statement, variable: &str, counts_outside: bool) {
        let effects = &self.resolver.project.part(at).effects;
        for origins in effects.origins.get(variable).into_iter().flatten() {
            self.push_origins(at, origins, counts_outside);
        }
    }

    fn follow_pending(&mut self) {
        while let Some(change) = self.pending.pop()
            && self.resolver.project.spend(1)
        {
            let Change { at, name, .. } = change;
            self.push_variable(at, &name[0], change.counts_outside);
            if change.usage != Use::Call || name.len() > 1 {
                let parameters = &self.resolver.project.part(at).effects.parameters;
                self.changes_parameter |= parameters.contains(&name[0]);
            }
            if !self.is_global(at, &name[0]) {
                continue;
            }

            let meaning = self.resolver.in_statement(at, name);
            let is_outside = !meaning.is_defined() && !meaning.imports.is_empty();
            let is_module = !meaning.modules.is_empty();
            self.targets.has_others |= is_module || (is_outside && change.counts_outside);
            for binding in meaning.bindings {
                self.add_binding(binding, change);
            }
        }
    }

    fn add_binding(&mut self, binding: Binding, change: Change<'p>) {
        let project = self.resolver.project;
        let parts = || binding.statements.iter().map(|at| project.part(*at));
        // No call changes a literal, or a builtin, which has no statements.
        let is_constant =
            parts().all(|part| part.effects.is_constant) && !self.is_rebound(&binding.global);
        if is_constant && change.usage != Use::Assign {
            return;
        }

        // To call a function or a class does not change it, and neither does passing on a task.
        let is_definition = binding.attribute.is_none() && parts().any(|part| part.name.is_some());
        let is_task =
            parts().any(|part| matches!(part.role, Role::Task { .. } | Role::Pipeline(_)));
        if is_definition && (change.usage == Use::Call || is_task) {
            return;
        }
        for &at in &binding.statements {
            self.push_variable(at, &binding.global.name, change.counts_outside);
            if change.usage != Use::Call {
                self.push_origins(at, &project.part(at).effects.returned, false);
            }
        }
        if !is_definition || change.usage != Use::ChangeResult {
            self.targets.globals.insert(binding.global);
        }
    }

    /// Whether a function may assign the name, for example to replace `MODEL = None`.
    fn is_rebound(&self, global: &Global) -> bool {
        let project = self.resolver.project;
        let module = project.module(global.file);
        module.is_some_and(|module| module.bound_in_functions.contains(&global.name))
    }

    fn is_global(&mut self, at: Statement, name: &String) -> bool {
        let project = self.resolver.project;
        let names = self.global_names.entry(at).or_insert_with(|| {
            let part = project.part(at);
            let paths = &part.references.paths;
            project.spend(paths.len());
            let first_names = paths.iter().map(|path| &path[0]);
            first_names.chain(&part.name).collect()
        });
        names.contains(name)
    }
}

/// The statements that some names in `start` stand for, those that these name, and so on.
fn named_statements(
    resolver: Resolver<'_>,
    start: Statement,
    names: &DottedNames,
    enters_classes: bool,
) -> HashSet<Statement> {
    let mut found = HashSet::new();
    let mut pending = vec![(start, names)];
    while let Some((statement, names)) = pending.pop() {
        for name in names.iter() {
            let bindings = resolver.in_statement(statement, name).bindings;
            for next in bindings.into_iter().flat_map(|binding| binding.statements) {
                let part = resolver.project.part(next);
                if (enters_classes || !part.effects.is_class) && found.insert(next) {
                    pending.push((next, &part.references_without_options().paths));
                }
            }
        }
    }
    found
}
