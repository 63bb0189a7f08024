//! What a statement may change besides the names that it binds.
//!
//! `RATES.append(0.1)` matters to a function that reads `RATES`, and so does `@register`, if
//! `register` fills a table that the function reads. This module collects the dotted names that
//! tell so. It does not know what they stand for.

use dagmar_common::collections::SortedSet;
use ruff_python_ast::visitor::{self, Visitor};
use ruff_python_ast::{Decorator, Expr, ExprCall, ExprContext, Stmt, StmtClassDef};

use crate::references::path_of;

/// Methods that usually change their object.
const CHANGING_METHODS: [&str; 16] = [
    "add",
    "append",
    "clear",
    "discard",
    "extend",
    "insert",
    "load",
    "pop",
    "put",
    "register",
    "remove",
    "reverse",
    "set",
    "setdefault",
    "sort",
    "update",
];
/// Calls that start with these names only write messages. People add them to find a bug.
const MESSAGE_WRITERS: [&str; 4] = ["logger", "logging", "print", "warnings"];
/// Stands for any attribute at the end of a dotted name.
pub const ANY_ATTRIBUTE: &str = "__dict__";

pub type DottedNames = SortedSet<Vec<String>>;

#[derive(Default)]
pub struct Effects {
    /// What the statement runs on import: functions, decorators and base classes.
    pub called: DottedNames,
    pub decorators: DottedNames,
    /// The objects of which the statement binds a part: `CONFIG` in `model = CONFIG["model"]`.
    pub aliased: DottedNames,
    pub on_import: Changes,
    /// The changes in the bodies of its functions.
    pub when_called: Changes,
}

#[derive(Default)]
pub struct Changes {
    /// The targets of assignments such as `TABLE[key] = 1`, and calls such as `TABLE.update`.
    pub written: DottedNames,
    /// The functions and the arguments of calls whose results are not used.
    pub in_bare_calls: DottedNames,
}

impl Effects {
    pub fn of(statement: &Stmt) -> Effects {
        let mut collector = Collector::default();
        collector.visit_stmt(statement);
        collector.found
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

    fn add_bare_call(&mut self, call: &ExprCall) {
        let function = leading_name(&call.func);
        let first = function.as_ref().and_then(|name| name.first());
        if first.is_some_and(|first| MESSAGE_WRITERS.contains(&first.as_str())) {
            return;
        }
        if first.is_some_and(|first| first == "setattr")
            && let Some(mut object) = call.arguments.args.first().and_then(leading_name)
        {
            object.push(ANY_ATTRIBUTE.to_owned());
            self.changes().written.insert(object);
        }

        let names = &mut self.changes().in_bare_calls;
        names.extend(function);
        if !calls_changing_method(call) {
            let keywords = call.arguments.keywords.iter().map(|keyword| &keyword.value);
            let arguments = call.arguments.args.iter().chain(keywords);
            names.extend(arguments.filter_map(leading_name));
        }
    }

    fn add_class(&mut self, class: &StmtClassDef) {
        let mut sees_subclasses = class.body.iter().any(|member| {
            matches!(member, Stmt::FunctionDef(method) if method.name.as_str() == "__init_subclass__")
        });
        if let Some(arguments) = &class.arguments {
            let bases = arguments.args.iter().filter_map(leading_name);
            self.found.called.extend(bases);
            if let Some(keyword) = arguments.find_keyword("metaclass")
                && let Some(metaclass) = leading_name(&keyword.value)
            {
                sees_subclasses |= metaclass.last().is_some_and(|name| name != "ABCMeta");
                self.found.called.insert(metaclass);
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
                self.visit_parameters(&function.parameters);
                self.is_in_function = true;
                self.visit_body(&function.body);
                self.is_in_function = false;
                return;
            }
            Stmt::ClassDef(class) if !self.is_in_function => self.add_class(class),
            Stmt::Assign(assignment)
                if !self.is_in_function && !assignment.value.is_call_expr() =>
            {
                self.found.aliased.extend(leading_name(&assignment.value));
            }
            Stmt::For(each) if !self.is_in_function => {
                self.found.aliased.extend(leading_name(&each.iter));
            }
            Stmt::Global(global) => {
                let names = global.names.iter().map(|name| vec![name.to_string()]);
                self.changes().written.extend(names);
            }
            Stmt::Expr(expression) => {
                if let Expr::Call(call) = &*expression.value {
                    self.add_bare_call(call);
                }
            }
            _ => {}
        }
        visitor::walk_stmt(self, statement);
    }

    fn visit_decorator(&mut self, decorator: &'a Decorator) {
        if !self.is_in_function
            && let Some(name) = leading_name(&decorator.expression)
        {
            self.found.called.insert(name.clone());
            self.found.decorators.insert(name.clone());
            // `@MODELS.entry` and `@entry(MODELS)` may both fill `MODELS`.
            self.found.on_import.written.insert(name);
            if let Expr::Call(call) = &decorator.expression {
                let first = call.arguments.args.first().and_then(leading_name);
                self.found.on_import.written.extend(first);
            }
        }
        visitor::walk_decorator(self, decorator);
    }

    fn visit_expr(&mut self, expression: &'a Expr) {
        let is_written = match expression {
            Expr::Attribute(attribute) => attribute.ctx != ExprContext::Load,
            Expr::Subscript(subscript) => subscript.ctx != ExprContext::Load,
            Expr::Call(call) => calls_changing_method(call),
            _ => false,
        };
        if is_written {
            self.changes().written.extend(leading_name(expression));
        }
        if expression.is_call_expr() && !self.is_in_function {
            self.found.called.extend(leading_name(expression));
        }
        visitor::walk_expr(self, expression);
    }
}

fn calls_changing_method(call: &ExprCall) -> bool {
    let method = call.func.as_attribute_expr();
    method.is_some_and(|method| CHANGING_METHODS.contains(&method.attr.as_str()))
}

/// The dotted name with which an expression starts: `a.b` in `a.b[0].c()`.
fn leading_name(mut expression: &Expr) -> Option<Vec<String>> {
    loop {
        if let Some(path) = path_of(expression) {
            return Some(path.into_iter().map(str::to_owned).collect());
        }
        expression = match expression {
            Expr::Attribute(attribute) => &attribute.value,
            Expr::Subscript(subscript) => &subscript.value,
            Expr::Call(call) => &call.func,
            _ => return None,
        };
    }
}
