//! Divides a module into the statements that every importer runs, and those that wait for a call.
//!
//! Only tasks, pipelines, the statements that launch them and the main block can be left out of a
//! fingerprint. All else, including plain functions, is always included. Code counts as inert only
//! if it is known to have no side effect on import.

use std::collections::HashMap;

use dagmar_types::ids::Digest;
use ruff_python_ast::comparable::{ComparableExpr, ComparableStmt};
use ruff_python_ast::helpers::any_over_expr;
use ruff_python_ast::{CmpOp, Decorator, Expr, ExprCall, Stmt, StmtFunctionDef};

use crate::fingerprint::effects::Effects;
use crate::fingerprint::references::{References, bound_by, path_of};
use crate::fingerprint::syntax::{self, digest};

const DYNAMIC_DECORATOR: &str = "dagmar.dynamic";
const TASK_DECORATORS: [&str; 2] = ["dagmar.task", DYNAMIC_DECORATOR];
const PIPELINE_DECORATOR: &str = "dagmar.pipeline";
/// The methods of a pipeline at which a step stops importing the module.
const LAUNCH_METHODS: [&str; 2] = ["run", "submit"];

/// The options of a task that do not decide what it computes, and so are not in the key of a call.
const SCHEDULING_OPTIONS: [&str; 13] = [
    "concurrency",
    "cpus",
    "description",
    "gpus",
    "memory",
    "mutex",
    "pool",
    "priority",
    "resources",
    "retry",
    "reuse",
    "timeout",
    "warm",
];

/// Decorators that neither call nor register what they decorate.
const INERT_DECORATORS: [&str; 8] = [
    "builtins.classmethod",
    "builtins.property",
    "builtins.staticmethod",
    "functools.cache",
    "functools.cached_property",
    "functools.lru_cache",
    "torch.inference_mode",
    "torch.no_grad",
];
/// Functions that only return a value, and are common in defaults and in the options of tasks.
const INERT_FUNCTIONS: [&str; 18] = [
    "builtins.dict",
    "builtins.float",
    "builtins.int",
    "builtins.list",
    "builtins.range",
    "builtins.tuple",
    "dagmar.Dir",
    "dagmar.File",
    "dagmar.grid",
    "datetime.date",
    "datetime.timedelta",
    "numpy.arange",
    "numpy.linspace",
    "numpy.logspace",
    "os.cpu_count",
    "os.environ.get",
    "os.getenv",
    "pathlib.Path",
];

#[derive(Default)]
pub struct Outline {
    pub(crate) parts: Vec<Part>,
}

/// A top-level statement, or an expression inside one that is hashed separately.
pub struct Part {
    pub(crate) role: Role,
    /// The name of a `def` or a `class`.
    pub(crate) name: Option<String>,
    pub(crate) digest: Digest,
    /// The hash without the arguments of a task decorator.
    pub(crate) without_options: Digest,
    pub(crate) references: References,
    /// None if there are no such arguments.
    references_without_options: Option<References>,
    pub(crate) effects: Effects,
    pub(crate) form: Form,
    /// The arguments of a task's decorator, without those that only schedule it.
    pub(crate) options: Vec<Part>,
}

/// The syntactic kind of a [`Part`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Import,
    /// A `def`, a `class`, or an assignment to names.
    Definition,
    /// Code that is there for its effect, such as a loop or `RATES.append(0.1)`.
    Effect,
}

impl Form {
    fn of(statement: &Stmt) -> Form {
        match statement {
            Stmt::Import(_) | Stmt::ImportFrom(_) => Form::Import,
            Stmt::FunctionDef(_) | Stmt::ClassDef(_) => Form::Definition,
            Stmt::Assign(assignment) if assignment.targets.iter().all(Expr::is_name_expr) => {
                Form::Definition
            }
            Stmt::AnnAssign(assignment) if assignment.target.is_name_expr() => Form::Definition,
            _ => Form::Effect,
        }
    }
}

/// When a [`Part`] runs, which decides whether a fingerprint can leave it out.
pub enum Role {
    /// Code that every importer may run.
    Common,
    /// The definition of a task, which on import has no effect besides binding its name.
    Task { name: String, is_dynamic: bool },
    /// The definition of the named pipeline, which on import also only binds its name.
    Pipeline(String),
    /// A statement that runs this pipeline at the top level, or that follows such a statement.
    Launch(String),
    /// `if __name__ == "__main__":`
    MainBlock,
}

impl Role {
    pub fn is_dynamic(&self) -> bool {
        matches!(self, Role::Task { is_dynamic, .. } if *is_dynamic)
    }
}

impl Part {
    pub fn references_without_options(&self) -> &References {
        self.references_without_options
            .as_ref()
            .unwrap_or(&self.references)
    }

    fn of_expression(expression: &Expr) -> Part {
        let digest = digest(&ComparableExpr::from(expression));
        Part {
            role: Role::Common,
            name: None,
            digest,
            without_options: digest,
            references_without_options: None,
            effects: Effects::default(),
            references: References::of_expression(expression),
            form: Form::Effect,
            options: Vec::new(),
        }
    }
}

impl Outline {
    /// None if the source cannot be parsed.
    pub fn of(source: &[u8]) -> Option<Outline> {
        syntax::with_statements(source, |statements| {
            let mut reader = Reader::default();
            for statement in statements.iter() {
                reader.add(statement);
            }
            reader.outline
        })
    }
}

/// Follows the top-level statements in the order in which Python runs them.
#[derive(Default)]
struct Reader {
    outline: Outline,
    bindings: HashMap<String, Binding>,
    /// After `from x import *`, a name that is not in `bindings` need not be a builtin.
    has_star_import: bool,
    /// The pipeline that an earlier statement runs, as in `train.run()`.
    launched: Option<String>,
}

enum Binding {
    /// The qualified name of what was imported, such as `dagmar.task`.
    Import(String),
    Pipeline,
    Other,
}

impl Reader {
    fn add(&mut self, statement: &Stmt) {
        let bare = self.without_options(statement);
        let without_options = digest(&ComparableStmt::from(&bare));
        let (role, evaluated) = self.classify(statement);
        // In `def train(seed=reseed())`, the default runs on import even if the task is never
        // called. Such an expression becomes a common part of its own.
        for expression in evaluated {
            if self.has_effect(expression) {
                self.add_common_expression(expression);
            }
        }

        let references = References::of_statement(statement);
        // The main block does not run on import, so it binds no names.
        if !matches!(role, Role::MainBlock) {
            self.forget_rebound(&references);
            self.learn_imports(statement);
        }

        match &role {
            Role::Pipeline(name) => {
                self.bindings.insert(name.clone(), Binding::Pipeline);
            }
            Role::Launch(name) => self.launched = Some(name.clone()),
            _ => {}
        }

        let digest = digest(&ComparableStmt::from(statement));
        let options = match role {
            Role::Task { .. } => options_of(statement),
            _ => Vec::new(),
        };
        self.outline.parts.push(Part {
            role,
            name: header(statement).map(|(name, _)| name.to_owned()),
            digest,
            without_options,
            references,
            references_without_options: (digest != without_options)
                .then(|| References::of_statement(&bare)),
            effects: Effects::of(&bare),
            form: Form::of(statement),
            options,
        });
    }

    fn add_common_expression(&mut self, expression: &Expr) {
        let part = Part::of_expression(expression);
        self.forget_rebound(&part.references);
        self.outline.parts.push(part);
    }

    /// The role of a statement. For one that may be left out of a fingerprint, this also returns
    /// the expressions in it that run on import anyway, such as the defaults of parameters.
    fn classify<'s>(&self, statement: &'s Stmt) -> (Role, Vec<&'s Expr>) {
        if is_main_block(statement) {
            return (Role::MainBlock, Vec::new());
        }
        if let Some(definition) = self.classify_definition(statement) {
            return definition;
        }
        // A step stops importing the module at the launch, and does not get to this statement.
        if let Some(name) = &self.launched {
            return (Role::Launch(name.clone()), Vec::new());
        }
        self.classify_launch(statement)
            .unwrap_or((Role::Common, Vec::new()))
    }

    /// Recognizes the definition of a task or a pipeline that can be left out of a fingerprint.
    fn classify_definition<'s>(&self, statement: &'s Stmt) -> Option<(Role, Vec<&'s Expr>)> {
        let (name, decorators) = header(statement)?;
        // Dagmar's decorator must be the only one that may have side effects. An unknown one could
        // call the function, or register it where other code finds it.
        let mut not_inert = decorators
            .iter()
            .filter(|decorator| !self.is_inert(decorator));
        let own = self.decorator_name(not_inert.next()?)?;
        if not_inert.next().is_some() {
            return None;
        }

        let role = match &*own {
            PIPELINE_DECORATOR => Role::Pipeline(name.to_owned()),
            own if TASK_DECORATORS.contains(&own) => Role::Task {
                name: name.to_owned(),
                is_dynamic: own == DYNAMIC_DECORATOR,
            },
            _ => return None,
        };

        match statement {
            Stmt::FunctionDef(function) => Some((role, evaluated_by(function))),
            // A class with a base class is always included, because the base can register its
            // subclasses.
            Stmt::ClassDef(class)
                if class
                    .arguments
                    .as_ref()
                    .is_none_or(|bases| bases.is_empty()) =>
            {
                let is_inert = class.body.iter().all(|member| self.is_inert_member(member));
                is_inert.then(|| (role, decorator_arguments(decorators).collect()))
            }
            _ => None,
        }
    }

    /// Whether a statement in the body of a class, which runs on import, has no side effects.
    fn is_inert_member(&self, member: &Stmt) -> bool {
        let evaluated = match member {
            Stmt::FunctionDef(method)
                if method
                    .decorator_list
                    .iter()
                    .all(|decorator| self.is_inert(decorator)) =>
            {
                evaluated_by(method)
            }
            Stmt::Assign(assignment) if assignment.targets.iter().all(Expr::is_name_expr) => {
                vec![&*assignment.value]
            }
            Stmt::AnnAssign(assignment) if assignment.target.is_name_expr() => assignment
                .value
                .as_deref()
                .into_iter()
                .chain([&*assignment.annotation])
                .collect(),
            Stmt::Expr(expression) => vec![&*expression.value],
            Stmt::Pass(_) => Vec::new(),
            _ => return false,
        };
        !evaluated
            .into_iter()
            .any(|expression| self.has_effect(expression))
    }

    /// Recognizes a statement that starts by running a pipeline: `print(train.run(lr=1).result)`.
    fn classify_launch<'s>(&self, statement: &'s Stmt) -> Option<(Role, Vec<&'s Expr>)> {
        let mut first: &Expr = match statement {
            Stmt::Expr(expression) => &expression.value,
            Stmt::Assign(assignment) => &assignment.value,
            Stmt::AnnAssign(assignment) => assignment.value.as_ref()?,
            _ => return None,
        };
        // Descend to the call that Python makes first.
        loop {
            first = match first {
                Expr::Attribute(attribute) => &attribute.value,
                Expr::Subscript(subscript) => &subscript.value,
                Expr::Call(call) => match path_of(&call.func).as_deref() {
                    Some([name, method])
                        if LAUNCH_METHODS.contains(method)
                            && matches!(self.bindings.get(*name), Some(Binding::Pipeline)) =>
                    {
                        return Some((Role::Launch((*name).to_owned()), arguments(call).collect()));
                    }
                    // In `print(train.run())`, the first argument runs before the call.
                    Some(_) => call.arguments.args.first()?,
                    // In `train.run().show()`, the callee itself contains a call.
                    None => &call.func,
                },
                _ => return None,
            };
        }
    }

    /// The statement without the arguments of its task decorator. They need not be hashed, because
    /// the definition of the task's step already has them.
    fn without_options(&self, statement: &Stmt) -> Stmt {
        let mut statement = statement.clone();
        let decorators = match &mut statement {
            Stmt::FunctionDef(function) => &mut function.decorator_list[..],
            Stmt::ClassDef(class) => &mut class.decorator_list[..],
            _ => &mut [],
        };

        for decorator in decorators {
            if self
                .decorator_name(decorator)
                .is_some_and(|name| TASK_DECORATORS.contains(&&*name))
            {
                decorator.expression = callee(decorator).clone();
            }
        }
        statement
    }

    fn has_effect(&self, expression: &Expr) -> bool {
        any_over_expr(expression, |part: &Expr| match part {
            Expr::Call(call) => !self
                .qualified_name(&call.func)
                .is_some_and(|name| INERT_FUNCTIONS.contains(&&*name)),
            // `x := 1` binds a name.
            _ => part.is_named_expr(),
        })
    }

    fn is_inert(&self, decorator: &Decorator) -> bool {
        self.decorator_name(decorator)
            .is_some_and(|name| INERT_DECORATORS.contains(&&*name))
    }

    fn decorator_name(&self, decorator: &Decorator) -> Option<String> {
        self.qualified_name(callee(decorator))
    }

    /// What an expression such as `dg.task` certainly stands for.
    fn qualified_name(&self, expression: &Expr) -> Option<String> {
        let mut path = path_of(expression)?;
        match self.bindings.get(path[0]) {
            Some(Binding::Import(name)) => path[0] = name,
            None if !self.has_star_import => path.insert(0, "builtins"),
            _ => return None,
        }
        Some(path.join("."))
    }

    /// Marks the names that some code may rebind as unknown. After `task = wrap(task)`, `@task` is
    /// no longer Dagmar's decorator.
    fn forget_rebound(&mut self, references: &References) {
        if references.has_star_import {
            // Another module's `dg` can only be the same package.
            self.bindings
                .retain(|_, binding| matches!(binding, Binding::Import(name) if name == "dagmar"));
            self.has_star_import = true;
        }
        self.bindings.extend(
            references
                .bound
                .iter()
                .map(|name| (name.clone(), Binding::Other)),
        );
    }

    fn learn_imports(&mut self, statement: &Stmt) {
        let mut learn = |alias: &str, name: String| {
            self.bindings
                .insert(alias.to_owned(), Binding::Import(name));
        };
        match statement {
            Stmt::Import(import) => {
                for alias in &import.names {
                    // `import a.b as c` binds the module `a.b`, but `import a.b` binds only `a`.
                    let name = if alias.asname.is_some() {
                        &alias.name
                    } else {
                        bound_by(alias)
                    };
                    learn(bound_by(alias), name.to_string());
                }
            }
            Stmt::ImportFrom(import) if import.level == 0 => {
                let module = import.module.as_ref().map_or("", |module| module.as_str());
                for alias in &import.names {
                    learn(bound_by(alias), format!("{module}.{}", alias.name));
                }
                if module == "dagmar" && import.names.iter().any(|alias| alias.name.as_str() == "*")
                {
                    for name in TASK_DECORATORS.into_iter().chain([PIPELINE_DECORATOR]) {
                        learn(name.trim_start_matches("dagmar."), name.to_owned());
                    }
                }
            }
            _ => {}
        }
    }
}

/// The name and the decorators of a function or a class.
fn header(statement: &Stmt) -> Option<(&str, &[Decorator])> {
    match statement {
        Stmt::FunctionDef(function) => Some((function.name.as_str(), &function.decorator_list)),
        Stmt::ClassDef(class) => Some((class.name.as_str(), &class.decorator_list)),
        _ => None,
    }
}

fn options_of(task: &Stmt) -> Vec<Part> {
    let (_, decorators) = header(task).unwrap_or_default();
    let calls = decorators
        .iter()
        .filter_map(|decorator| decorator.expression.as_call_expr());
    let mut options = Vec::new();
    for keyword in calls.flat_map(|call| call.arguments.keywords.iter()) {
        let name = keyword.arg.as_ref().map_or("**", |name| name.as_str());
        if !SCHEDULING_OPTIONS.contains(&name) {
            let mut option = Part::of_expression(&keyword.value);
            option.digest = digest(&(name, option.digest));
            options.push(option);
        }
    }
    options
}

/// The decorator without its arguments.
fn callee(decorator: &Decorator) -> &Expr {
    decorator
        .expression
        .as_call_expr()
        .map_or(&decorator.expression, |call| &call.func)
}

fn arguments(call: &ExprCall) -> impl Iterator<Item = &Expr> {
    call.arguments
        .args
        .iter()
        .chain(call.arguments.keywords.iter().map(|keyword| &keyword.value))
}

fn decorator_arguments(decorators: &[Decorator]) -> impl Iterator<Item = &Expr> {
    decorators
        .iter()
        .filter_map(|decorator| decorator.expression.as_call_expr())
        .flat_map(arguments)
}

/// The expressions that a `def` statement evaluates.
fn evaluated_by(function: &StmtFunctionDef) -> Vec<&Expr> {
    let parameters = function
        .parameters
        .iter()
        .flat_map(|parameter| [parameter.default(), parameter.annotation()]);
    let signature = parameters.chain([function.returns.as_deref()]).flatten();
    decorator_arguments(&function.decorator_list)
        .chain(signature)
        .collect()
}

fn is_main_block(statement: &Stmt) -> bool {
    let Stmt::If(block) = statement else {
        return false;
    };
    let Expr::Compare(test) = &*block.test else {
        return false;
    };

    let is_test = |name: &Expr, text: &Expr| {
        name.as_name_expr()
            .is_some_and(|variable| variable.id.as_str() == "__name__")
            && text
                .as_string_literal_expr()
                .is_some_and(|literal| literal.value.to_str() == "__main__")
    };

    let ([CmpOp::Eq], [right]) = (&*test.ops, &*test.comparators) else {
        return false;
    };
    block.elif_else_clauses.is_empty() && (is_test(&test.left, right) || is_test(right, &test.left))
}
