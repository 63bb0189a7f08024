//! The ways in which a piece of code can reach the top-level definitions of modules.
//!
//! A visitor applies Python's scoping rules to collect the global names that the code uses and
//! binds. It also notes strings that could be names, and reflection, such as `globals()` or
//! `eval`, with which code can reach a definition without naming it.

use std::collections::HashSet;

use dagmar_types::collections::SortedSet;
use ruff_python_ast::visitor::{self, Visitor};
use ruff_python_ast::{
    Alias, Comprehension, ExceptHandler, Expr, ExprCall, Parameters, Pattern, Stmt, StmtClassDef,
    StmtFunctionDef,
};

/// Builtins and modules that reach definitions without naming them.
const REFLECTIVE_GLOBALS: [&str; 7] = [
    "eval",
    "exec",
    "globals",
    "builtins",
    "__builtins__",
    "pydoc",
    "runpy",
];
/// Builtins that expose all globals if they are called outside of functions, without an argument.
const SCOPE_BUILTINS: [&str; 3] = ["dir", "locals", "vars"];
/// Functions and attributes that reach definitions without naming them, on any object.
const REFLECTIVE_NAMES: [&str; 5] = [
    "__globals__",
    "__subclasses__",
    "f_globals",
    "f_locals",
    "getmodule",
];
/// Functions that also import modules without an `import` statement.
const IMPORTING_NAMES: [&str; 7] = [
    "__import__",
    "exec_module",
    "import_module",
    "load_module",
    "resolve_name",
    "run_module",
    "run_path",
];
/// Attributes that expose line numbers. With them, even a new blank line can change a result.
const POSITION_NAMES: [&str; 7] = [
    "__firstlineno__",
    "co_firstlineno",
    "co_lines",
    "co_positions",
    "f_lineno",
    "lineno",
    "tb_lineno",
];
/// Functions that only write the file that they are given.
const WRITING_NAMES: [&str; 6] = [
    "save",
    "savefig",
    "to_csv",
    "to_json",
    "to_parquet",
    "to_pickle",
];
/// A longer string is not taken for the name of a file.
const FILE_NAME_BYTES_MAX: usize = 255;

#[derive(Default)]
pub struct References {
    /// Each global name with the attributes that follow it, such as `models.linear.fit`.
    pub paths: SortedSet<Vec<String>>,
    /// The names in strings such as `"fit"` and `"flow:fit"`.
    pub strings: SortedSet<String>,
    /// The strings that may name a file that the code reads.
    pub file_names: Vec<String>,
    pub imports: Vec<Import>,
    /// Whether `from x import *` may bind unknown names. `from dagmar import *` does not set this,
    /// because its names are known.
    pub has_star_import: bool,
    /// The global names that the code may bind.
    pub bound: SortedSet<String>,
    pub reflection: Reflection,
    /// Whether the code may import any module, as with `importlib.import_module(name)`.
    pub has_computed_import: bool,
}

pub struct Import {
    /// The name that the import binds: `c` in `import a.b as c`, and `a` in `import a.b`.
    pub(crate) alias: String,
    /// The original name of what is bound: `b` in `import a.b as c`, and `a` in `import a.b`.
    pub(crate) name: String,
    /// Whether the name comes from a module of the same name, as in `from config import config`.
    pub(crate) is_from_namesake: bool,
    /// `a.b` in `import a.b`, and in `from ..a.b import c`.
    pub(crate) module: String,
    /// The number of dots before the module.
    pub(crate) level: u32,
    /// `c` in `from a.b import c`.
    pub(crate) member: Option<String>,
    /// Whether the alias stands for the first package in `module`, as in `import a.b`.
    pub(crate) binds_package: bool,
}

/// What code can see besides the definitions that it names. Each level includes those before it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reflection {
    #[default]
    Nothing,
    AllDefinitions,
    LineNumbers,
}

impl References {
    pub fn of_statement(statement: &Stmt) -> References {
        Collector::collect(|collector| collector.visit_stmt(statement))
    }

    pub fn of_expression(expression: &Expr) -> References {
        Collector::collect(|collector| collector.visit_expr(expression))
    }
}

/// `a.b.c` as its names; None if it does not start with a name.
pub fn path_of(mut expression: &Expr) -> Option<Vec<&str>> {
    let mut path = Vec::new();
    while let Expr::Attribute(attribute) = expression {
        path.push(attribute.attr.as_str());
        expression = &attribute.value;
    }
    path.push(expression.as_name_expr()?.id.as_str());
    path.reverse();
    Some(path)
}

/// The last name of what is called: `c` in `a.b().c()`.
pub fn callee_name(call: &ExprCall) -> Option<&str> {
    match &*call.func {
        Expr::Name(name) => Some(name.id.as_str()),
        Expr::Attribute(attribute) => Some(attribute.attr.as_str()),
        _ => None,
    }
}

/// The arguments among which is the name of a file that a call evidently only writes.
fn output_arguments(call: &ExprCall) -> &[Expr] {
    let arguments = &call.arguments.args[..];
    match callee_name(call) {
        Some("open") => {
            let mode = arguments.get(1).and_then(Expr::as_string_literal_expr);
            let mode = mode.map_or("r", |mode| mode.value.to_str());
            if mode.contains(['r', '+']) {
                &[]
            } else {
                arguments
            }
        }
        Some("write_text" | "write_bytes") => {
            let path = call.func.as_attribute_expr().map(|method| &*method.value);
            match path {
                Some(Expr::Call(path)) => &path.arguments.args[..],
                _ => &[],
            }
        }
        Some(name) if WRITING_NAMES.contains(&name) => arguments,
        _ => &[],
    }
}

/// The name that an import binds.
pub fn bound_by(alias: &Alias) -> &str {
    let name = alias.asname.as_ref().unwrap_or(&alias.name).as_str();
    name.split_once('.').map_or(name, |(package, _)| package)
}

#[derive(Default)]
struct Collector<'a> {
    found: References,
    /// The scopes inside the module, the innermost last.
    scopes: Vec<Scope<'a>>,
    /// The addresses of the expressions that name outputs.
    outputs: HashSet<*const Expr>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScopeKind {
    /// A function, a lambda or a comprehension.
    Function,
    Class,
}

#[derive(Default)]
struct Scope<'a> {
    bound: SortedSet<&'a str>,
    /// Names that stand for something global even if they are bound here: those that are declared
    /// `global`, and those that are imported.
    global: SortedSet<&'a str>,
    /// The dotted names that the scope uses. Each has at least one component.
    paths: SortedSet<Vec<&'a str>>,
}

impl<'a> Collector<'a> {
    fn collect(visit: impl FnOnce(&mut Self)) -> References {
        let mut collector = Collector::default();
        visit(&mut collector);
        // Code that assigns to `__name__` can make the main block run on import.
        collector.mark_reflective_if(collector.found.bound.contains("__name__"));
        collector.found
    }

    fn in_scope(&mut self, kind: ScopeKind, visit: impl FnOnce(&mut Self)) {
        self.scopes.push(Scope::default());
        visit(self);
        let Some(Scope {
            bound,
            global,
            paths,
        }) = self.scopes.pop()
        else {
            return;
        };

        // Names are resolved at the end of the scope, because an assignment anywhere in a function
        // makes the name local in all of it. Unbound names move to the enclosing scope.
        for path in paths {
            let is_bound = bound.contains(path[0]);
            // A class body can read the global of a name that it also binds, as in `x = x`.
            if global.contains(path[0]) || (is_bound && kind == ScopeKind::Class) {
                self.add_global(&path);
            } else if !is_bound {
                self.add_path(path);
            }
        }
    }

    fn in_function(&mut self, parameters: Option<&'a Parameters>, visit: impl FnOnce(&mut Self)) {
        self.in_scope(ScopeKind::Function, |this| {
            for parameter in parameters.into_iter().flatten() {
                this.bind(parameter.name().as_str());
            }
            visit(this);
        });
    }

    fn visit_function(&mut self, function: &'a StmtFunctionDef) {
        // Decorators, defaults and annotations belong to the enclosing scope.
        self.bind(function.name.as_str());
        for decorator in function.decorator_list.iter() {
            self.visit_decorator(decorator);
        }
        if let Some(type_params) = &function.type_params {
            self.visit_type_params(type_params);
        }
        self.visit_parameters(&function.parameters);
        if let Some(annotation) = &function.returns {
            self.visit_expr(annotation);
        }

        let body = |this: &mut Self| this.visit_body(&function.body);
        self.in_function(Some(&function.parameters), body);
    }

    fn visit_class(&mut self, class: &'a StmtClassDef) {
        self.bind(class.name.as_str());
        for decorator in class.decorator_list.iter() {
            self.visit_decorator(decorator);
        }
        if let Some(type_params) = &class.type_params {
            self.visit_type_params(type_params);
        }
        if let Some(arguments) = &class.arguments {
            self.visit_arguments(arguments);
        }
        self.in_scope(ScopeKind::Class, |this| this.visit_body(&class.body));
    }

    /// Only a dict comprehension has a `key`.
    fn comprehension(
        &mut self,
        generators: &'a [Comprehension],
        key: Option<&'a Expr>,
        element: &'a Expr,
    ) {
        let Some((first, others)) = generators.split_first() else {
            return;
        };
        // Python evaluates the first iterable in the enclosing scope, and the rest in a new one.
        self.visit_expr(&first.iter);
        self.in_scope(ScopeKind::Function, |this| {
            this.visit_expr(&first.target);
            for generator in others.iter() {
                this.visit_comprehension(generator);
            }
            for expression in first.ifs.iter().chain(key).chain([element]) {
                this.visit_expr(expression);
            }
        });
    }

    fn bind(&mut self, name: &'a str) {
        match self.scopes.last_mut() {
            Some(scope) => scope.bound.insert(name),
            None => self.found.bound.insert(name.to_owned()),
        };
    }

    fn add_path(&mut self, path: Vec<&'a str>) {
        match self.scopes.last_mut() {
            Some(scope) => {
                scope.paths.insert(path);
            }
            None => self.add_global(&path),
        }
    }

    fn add_global(&mut self, path: &[&str]) {
        // `sys.modules` reaches every module. Any `x.modules` counts, because of `import sys as x`.
        let has_modules = path.get(1) == Some(&"modules")
            || path.windows(2).any(|pair| pair == ["sys", "modules"]);
        self.mark_reflective_if(has_modules || REFLECTIVE_GLOBALS.contains(&path[0]));
        self.detect_reflection(path[0]);
        self.found
            .paths
            .insert(path.iter().map(|name| (*name).to_owned()).collect());
    }

    fn add_import(&mut self, from: Option<&str>, level: u32, alias: &'a Alias) {
        let bound = bound_by(alias);
        let full_name = alias.name.as_str();
        let last = |name: &str| name.rsplit('.').next().unwrap_or(name).to_owned();
        let name = if alias.asname.is_some() {
            last(full_name)
        } else {
            bound.to_owned()
        };

        self.found.has_star_import |= name == "*" && from != Some("dagmar");
        self.detect_reflection(&name);
        // `add_global` recognizes reflection by its usual names. These imports would hide it:
        // `from sys import modules`, `from builtins import eval as e` and `import runpy as r`.
        self.mark_reflective_if(match from {
            Some("sys") => name == "modules" || name == "*",
            Some(module) => REFLECTIVE_GLOBALS.contains(&module),
            None => name != bound && REFLECTIVE_GLOBALS.contains(&full_name),
        });
        match self.scopes.last_mut() {
            Some(scope) => {
                scope.global.insert(bound);
            }
            None => self.bind(bound),
        }

        let is_from_namesake = from.is_some_and(|module| last(module) == name);
        self.found.imports.push(Import {
            alias: bound.to_owned(),
            name,
            is_from_namesake,
            module: from.unwrap_or(full_name).trim_start_matches('.').to_owned(),
            level,
            member: from.map(|_| full_name.to_owned()),
            binds_package: from.is_none() && alias.asname.is_none(),
        });
    }

    /// Records a string that could name a definition, as in `getattr(module, "fit")`.
    fn add_string(&mut self, text: &str) {
        let names = text.split(['.', ':']);
        let is_name = |name: &str| name.chars().all(|c| c.is_alphanumeric() || c == '_');
        if names.clone().all(is_name) {
            self.found.strings.extend(names.map(str::to_owned));
        }
    }

    fn detect_reflection(&mut self, name: &str) {
        let is_import = IMPORTING_NAMES.contains(&name);
        self.found.has_computed_import |= is_import;
        self.mark_reflective_if(is_import || REFLECTIVE_NAMES.contains(&name));
        if POSITION_NAMES.contains(&name) {
            self.found.reflection = Reflection::LineNumbers;
        }
    }

    fn mark_reflective_if(&mut self, condition: bool) {
        if condition {
            self.found.reflection = self.found.reflection.max(Reflection::AllDefinitions);
        }
    }
}

impl<'a> Visitor<'a> for Collector<'a> {
    fn visit_stmt(&mut self, statement: &'a Stmt) {
        match statement {
            Stmt::FunctionDef(function) => self.visit_function(function),
            Stmt::ClassDef(class) => self.visit_class(class),
            Stmt::Import(import) => {
                for alias in import.names.iter() {
                    self.add_import(None, 0, alias);
                }
            }
            Stmt::ImportFrom(import) => {
                let module = import.module.as_ref().map_or("", |module| module.as_str());
                let from = format!("{}{module}", if import.level > 0 { "." } else { "" });
                for alias in import.names.iter() {
                    self.add_import(Some(&from), import.level, alias);
                }
            }
            Stmt::Global(global) => {
                let names = global.names.iter().map(|name| name.as_str());
                self.found.bound.extend(names.clone().map(str::to_owned));
                if let Some(scope) = self.scopes.last_mut() {
                    scope.global.extend(names);
                }
            }
            _ => visitor::walk_stmt(self, statement),
        }
    }

    fn visit_expr(&mut self, expression: &'a Expr) {
        if let Some(path) = path_of(expression) {
            if expression
                .as_name_expr()
                .is_some_and(|name| !name.ctx.is_load())
            {
                self.bind(path[0]);
            }
            for name in path[1..].iter() {
                self.detect_reflection(name);
            }
            return self.add_path(path);
        }

        if let Expr::Call(call) = expression {
            let outputs = output_arguments(call).iter().map(std::ptr::from_ref);
            self.outputs.extend(outputs);
        }
        match expression {
            Expr::Lambda(lambda) => {
                let parameters = lambda.parameters.as_deref();
                if let Some(parameters) = parameters {
                    self.visit_parameters(parameters);
                }
                return self.in_function(parameters, |this| this.visit_expr(&lambda.body));
            }
            Expr::ListComp(list) => {
                return self.comprehension(&list.generators, None, &list.elt);
            }
            Expr::SetComp(set) => {
                return self.comprehension(&set.generators, None, &set.elt);
            }
            Expr::Generator(generator) => {
                return self.comprehension(&generator.generators, None, &generator.elt);
            }
            Expr::DictComp(dict) => {
                return self.comprehension(&dict.generators, dict.key.as_deref(), &dict.value);
            }
            Expr::Attribute(attribute) => self.detect_reflection(attribute.attr.as_str()),
            Expr::StringLiteral(string) => {
                let text = string.value.to_str();
                self.add_string(text);
                let is_output = self.outputs.contains(&std::ptr::from_ref(expression));
                if !is_output && text.len() <= FILE_NAME_BYTES_MAX {
                    self.found.file_names.push(text.to_owned());
                }
            }
            Expr::Call(call) if call.arguments.is_empty() && self.scopes.is_empty() => {
                let name = call.func.as_name_expr();
                self.mark_reflective_if(
                    name.is_some_and(|function| SCOPE_BUILTINS.contains(&function.id.as_str())),
                );
            }
            _ => {}
        }
        visitor::walk_expr(self, expression);
    }

    fn visit_except_handler(&mut self, handler: &'a ExceptHandler) {
        let ExceptHandler::ExceptHandler(clause) = handler;
        if let Some(name) = &clause.name {
            self.bind(name.as_str());
        }
        visitor::walk_except_handler(self, handler);
    }

    fn visit_pattern(&mut self, pattern: &'a Pattern) {
        let name = match pattern {
            Pattern::MatchAs(capture) => capture.name.as_ref(),
            Pattern::MatchStar(star) => star.name.as_ref(),
            Pattern::MatchMapping(mapping) => mapping.rest.as_ref(),
            _ => None,
        };
        if let Some(name) = name {
            self.bind(name.as_str());
        }
        visitor::walk_pattern(self, pattern);
    }
}
