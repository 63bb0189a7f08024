//! What a statement may change besides the names that it binds.
//!
//! `RATES.append(0.1)` matters to a function that reads `RATES`, and so does `@register`, if
//! `register` fills a table that the function reads. This module collects the dotted names that
//! tell so. It does not know what they stand for.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use dagmar_types::collections::SortedSet;
use ruff_python_ast::visitor::{self, Visitor};
use ruff_python_ast::{
    Comprehension, Decorator, Expr, ExprCall, ExprContext, Stmt, StmtClassDef, StmtFunctionDef,
    WithItem,
};

use crate::fingerprint::references::{callee_name, path_of};

/// Any other method may change its object.
const READING_METHODS: [&str; 9] = [
    "copy", "format", "get", "items", "join", "joinpath", "keys", "options", "values",
];
/// A function with one of these words in its name changes something even if its result is used.
const SETTING_WORDS: [&str; 5] = ["pop", "register", "seed", "set", "setdefault"];
/// Calls that start or end with these names only write messages. People add them to find a bug.
const MESSAGE_WRITERS: [&str; 7] = [
    "debug", "info", "logger", "logging", "print", "warning", "warnings",
];
/// Stands for any attribute at the end of a dotted name.
pub const ANY_ATTRIBUTE: &str = "__dict__";

pub type DottedNames = SortedSet<Vec<String>>;

#[derive(Default)]
pub struct Effects {
    /// The functions that the statement calls on import.
    pub(crate) called: DottedNames,
    pub(crate) decorators: DottedNames,
    /// The decorators, the base classes and the metaclass.
    pub(crate) applied: DottedNames,
    /// `@MODELS.entry` and `@entry(MODELS)` may both fill `MODELS`.
    pub(crate) registries: DottedNames,
    /// Where the values of its variables come from, whether they are global or local.
    pub(crate) origins: HashMap<String, Vec<Arc<[Origin]>>>,
    /// Where the results of its functions come from.
    pub(crate) returned: Vec<Origin>,
    /// The parameters of its functions and constructors, without `self`.
    pub(crate) parameters: HashSet<String>,
    pub(crate) is_class: bool,
    /// Whether it assigns a literal such as a number or a string, which no call can change.
    pub(crate) is_constant: bool,
    pub(crate) on_import: Changes,
    /// The changes in the bodies of its functions.
    pub(crate) when_called: Changes,
}

/// An object that may change when a value does: `CONFIG` for `CONFIG["a"]` and `CONFIG.get("a")`.
pub struct Origin {
    pub name: Vec<String>,
    /// Whether there is a call in between.
    pub is_result: bool,
}

#[derive(Default)]
pub struct Changes {
    /// The targets of assignments such as `TABLE[key] = 1`.
    pub(crate) written: DottedNames,
    /// Without those that are known to change nothing.
    pub(crate) calls: Vec<Call>,
}

pub struct Call {
    pub function: Origin,
    pub arguments: Vec<Origin>,
    /// Whether the result is dropped, so that the call is there for its effect.
    pub is_bare: bool,
    /// Whether its name says that it changes something.
    pub is_setter: bool,
}

impl Effects {
    pub fn of(statement: &Stmt) -> Effects {
        let mut collector = Collector::default();
        collector.visit_stmt(statement);
        let value = match statement {
            Stmt::Assign(assignment) => Some(&*assignment.value),
            Stmt::AnnAssign(assignment) => assignment.value.as_deref(),
            _ => None,
        };
        Effects {
            is_class: statement.is_class_def_stmt(),
            is_constant: value
                .is_some_and(|value| value.is_literal_expr() || value.is_f_string_expr()),
            ..collector.found
        }
    }
}

#[derive(Default)]
struct Collector {
    found: Effects,
    is_in_function: bool,
}

impl Collector {
    fn changes(&mut self) -> &mut Changes {
        if self.is_in_function {
            &mut self.found.when_called
        } else {
            &mut self.found.on_import
        }
    }

    fn add_call(&mut self, call: &ExprCall, is_bare: bool) {
        let Some(function) = origin_of(&call.func) else {
            return;
        };
        let last = callee_name(call).unwrap_or_default();
        let is_message = [function.name[0].as_str(), last]
            .iter()
            .any(|name| MESSAGE_WRITERS.contains(name));
        if !self.is_in_function && last != "options" {
            self.found.called.insert(function.name.clone());
        }
        let is_reading = call.func.is_attribute_expr() && READING_METHODS.contains(&last);
        if (is_bare && is_message) || (!is_bare && is_reading) {
            return;
        }

        if last == "setattr"
            && let Some(mut object) = call.arguments.args.first().and_then(leading_name)
        {
            object.push(ANY_ATTRIBUTE.to_owned());
            self.changes().written.insert(object);
        }
        let is_setter = !function.is_result && is_setter(&function.name);
        self.changes().calls.push(Call {
            function,
            arguments: arguments_of(call).filter_map(origin_of).collect(),
            is_bare,
            is_setter,
        });
    }

    fn add_assignment(&mut self, targets: &[Expr], value: &Expr) {
        let origins: Arc<[Origin]> = origins_of(value).into();
        let mut pending = Vec::from_iter(targets);
        while let Some(target) = pending.pop() {
            if let Expr::Name(name) = target {
                let known = self.found.origins.entry(name.id.to_string()).or_default();
                known.push(origins.clone());
            }
            pending.extend(elements_of(target));
        }
    }

    fn add_function(&mut self, function: &StmtFunctionDef) {
        let mut names = Vec::from_iter(
            function
                .parameters
                .iter()
                .map(|parameter| parameter.name().as_str()),
        );
        // A call of a method may change its arguments in any case.
        if names.first() == Some(&"self") {
            if function.name.as_str() != "__init__" {
                return;
            }
            names.remove(0);
        }
        let names = names.into_iter().map(str::to_owned);
        self.found.parameters.extend(names);
    }

    fn add_class(&mut self, class: &StmtClassDef) {
        let mut sees_subclasses = class.body.iter().any(|member| {
            matches!(member, Stmt::FunctionDef(method) if method.name.as_str() == "__init_subclass__")
        });
        if let Some(arguments) = &class.arguments {
            let bases = arguments.args.iter().filter_map(leading_name);
            self.found.applied.extend(bases);
            if let Some(keyword) = arguments.find_keyword("metaclass")
                && let Some(metaclass) = leading_name(&keyword.value)
            {
                sees_subclasses |= metaclass.last().is_some_and(|name| name != "ABCMeta");
                self.found.applied.insert(metaclass);
            }
        }
        // Such a class may keep a table of its subclasses.
        if sees_subclasses {
            let table = vec![class.name.to_string(), ANY_ATTRIBUTE.to_owned()];
            self.found.when_called.written.insert(table);
        }
    }
}

impl<'a> Visitor<'a> for Collector {
    fn visit_stmt(&mut self, statement: &'a Stmt) {
        match statement {
            Stmt::FunctionDef(function) if !self.is_in_function => {
                for decorator in function.decorator_list.iter() {
                    self.visit_decorator(decorator);
                }
                self.add_function(function);
                self.visit_parameters(&function.parameters);
                self.is_in_function = true;
                self.visit_body(&function.body);
                self.is_in_function = false;
                return;
            }
            Stmt::ClassDef(class) if !self.is_in_function => self.add_class(class),
            Stmt::Assign(assignment) => self.add_assignment(&assignment.targets, &assignment.value),
            Stmt::AnnAssign(assignment) => {
                if let Some(value) = &assignment.value {
                    self.add_assignment(std::slice::from_ref(&*assignment.target), value);
                }
            }
            Stmt::For(each) => self.add_assignment(std::slice::from_ref(&*each.target), &each.iter),
            Stmt::Return(result) => {
                if let Some(value) = &result.value {
                    self.found.returned.extend(origins_of(value));
                }
            }
            Stmt::Global(global) => {
                let names = global.names.iter().map(|name| vec![name.to_string()]);
                self.changes().written.extend(names);
            }
            Stmt::Expr(expression) => {
                if let Expr::Call(call) = &*expression.value {
                    self.add_call(call, true);
                    return visitor::walk_expr(self, &expression.value);
                }
            }
            _ => {}
        }
        visitor::walk_stmt(self, statement);
    }

    fn visit_comprehension(&mut self, each: &'a Comprehension) {
        self.add_assignment(std::slice::from_ref(&each.target), &each.iter);
        visitor::walk_comprehension(self, each);
    }

    fn visit_with_item(&mut self, item: &'a WithItem) {
        if let Some(target) = &item.optional_vars {
            self.add_assignment(std::slice::from_ref(&**target), &item.context_expr);
        }
        visitor::walk_with_item(self, item);
    }

    fn visit_decorator(&mut self, decorator: &'a Decorator) {
        if !self.is_in_function
            && let Some(name) = leading_name(&decorator.expression)
        {
            self.found.applied.insert(name.clone());
            self.found.decorators.insert(name.clone());
            self.found.registries.insert(name);
            if let Expr::Call(call) = &decorator.expression {
                let first = call.arguments.args.first().and_then(leading_name);
                self.found.registries.extend(first);
            }
        }
        visitor::walk_expr(self, &decorator.expression);
    }

    fn visit_expr(&mut self, expression: &'a Expr) {
        let is_written = match expression {
            Expr::Attribute(attribute) => attribute.ctx != ExprContext::Load,
            Expr::Subscript(subscript) => subscript.ctx != ExprContext::Load,
            _ => false,
        };
        if is_written {
            self.changes().written.extend(leading_name(expression));
        }
        if let Expr::Call(call) = expression {
            self.add_call(call, false);
        }
        visitor::walk_expr(self, expression);
    }
}

fn is_setter(function: &[String]) -> bool {
    match function {
        // To draw a number changes the generator that all modules share. To make another does not.
        [.., module, name] if module == "random" => {
            name != "default_rng" && !name.starts_with(char::is_uppercase)
        }
        [.., name] => name.split('_').any(|word| SETTING_WORDS.contains(&word)),
        [] => false,
    }
}

fn arguments_of(call: &ExprCall) -> impl Iterator<Item = &Expr> {
    let keywords = call.arguments.keywords.iter().map(|keyword| &keyword.value);
    call.arguments.args.iter().chain(keywords)
}

/// The expressions that a value is put together from, or chosen from.
fn elements_of(expression: &Expr) -> Vec<&Expr> {
    match expression {
        Expr::Tuple(tuple) => tuple.elts.iter().collect(),
        Expr::List(list) => list.elts.iter().collect(),
        Expr::Dict(dict) => dict.items.iter().map(|item| &item.value).collect(),
        Expr::BoolOp(choice) => choice.values.iter().collect(),
        Expr::If(choice) => vec![&*choice.body, &*choice.orelse],
        Expr::Starred(starred) => vec![&*starred.value],
        _ => Vec::new(),
    }
}

fn origins_of(value: &Expr) -> Vec<Origin> {
    let mut origins = Vec::new();
    let mut pending = vec![value];
    while let Some(expression) = pending.pop() {
        origins.extend(origin_of(expression));
        pending.extend(elements_of(expression));
        // An object may keep what it is made from, as in `Trainer(model)`.
        if let Expr::Call(call) = expression
            && callee_name(call).is_some_and(|name| name.starts_with(char::is_uppercase))
        {
            pending.extend(arguments_of(call).filter(|argument| !argument.is_subscript_expr()));
        }
    }
    origins
}

/// The dotted name with which an expression starts: `a.b` in `a.b[0].c()`.
fn leading_name(expression: &Expr) -> Option<Vec<String>> {
    origin_of(expression).map(|origin| origin.name)
}

fn origin_of(mut expression: &Expr) -> Option<Origin> {
    let mut is_result = false;
    loop {
        if let Some(path) = path_of(expression) {
            let name = path.into_iter().map(str::to_owned).collect();
            return Some(Origin { name, is_result });
        }
        is_result |= expression.is_call_expr();
        expression = match expression {
            Expr::Attribute(attribute) => &attribute.value,
            Expr::Subscript(subscript) => &subscript.value,
            Expr::Call(call) => &call.func,
            _ => return None,
        };
    }
}
