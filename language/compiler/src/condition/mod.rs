//! `when` expressions in CEL: parsing, reference analysis and evaluation.
//!
//! CEL is the Common Expression Language. The compiler needs to know what an expression refers to:
//! `params.n > 3 && steps.fit.state == 'failed'` reads the parameter `n`, and makes its step depend
//! on `fit`.

mod depth;
mod evaluate;
mod operators;
mod syntax;

use cel::common::ast::operators::{EQUALS, IN, INDEX, NOT_EQUALS};
use cel::common::ast::{CallExpr, ComprehensionExpr, Expr, IdedExpr, LiteralValue, SelectExpr};
use cel::parser::{ParseErrors, Parser};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::sanitize;
use dagmar_types::graph::StepState;
use dagmar_types::limits::CONDITION_BYTES_MAX;
pub use depth::CONDITION_STACK_BYTES;
pub use evaluate::{ConditionBindings, ConditionEvaluator, EvaluationError, UsedParameters};
use syntax::SyntaxError;

/// The root variables of an expression.
const PARAMETERS: &str = "params";
const STEPS: &str = "steps";
/// Names of types, which can be compared with `type(x)`.
const TYPES: [&str; 10] = [
    "bool",
    "int",
    "uint",
    "double",
    "string",
    "bytes",
    "list",
    "map",
    "null_type",
    "type",
];

/// Everything that an expression refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct References {
    /// Steps whose states are referenced.
    pub(crate) steps: SortedSet<String>,
    /// Parameters by name; `params` itself sets `uses_all_parameters`.
    pub(crate) parameters: SortedSet<String>,
    pub(crate) uses_all_parameters: bool,
    pub(crate) calls_failure: bool,
    pub(crate) calls_always: bool,
    /// Steps whose states are compared with the string `upstream_failed`.
    pub(crate) tested_for_upstream_failure: SortedSet<String>,
}

/// A validated expression.
pub(crate) struct Parsed {
    expression: IdedExpr,
    pub(crate) references: References,
}

/// Why a text is not a valid expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConditionError {
    #[error("the expression is longer than {CONDITION_BYTES_MAX} bytes")]
    TooLong,
    #[error(
        "the expression is nested more than {} levels deep; compute the value in an earlier step",
        depth::DEPTH_MAX
    )]
    TooDeep,
    #[error(transparent)]
    Syntax(SyntaxError),
    #[error("the expression must evaluate to true or false")]
    NotBoolean,
    #[error("`steps` can only be used as `steps.NAME.state`")]
    BareSteps,
    #[error("steps have only the field `state`; use `steps.{step}.state`")]
    UnknownStepField { step: String },
    #[error("unknown step state `{state}`; expected one of: {}", StepState::ALL.map(StepState::name).join(", "))]
    UnknownState { state: String },
    #[error("replace `{python}` with `{cel}`")]
    PythonLiteral {
        python: &'static str,
        cel: &'static str,
    },
    #[error("replace `{function}` with `{function}()`")]
    NotCalled { function: String },
    #[error(
        "unknown function `{name}()`; use `failure()` or `always()`, or omit `when` to run after \
         success"
    )]
    UnknownFunction { name: String },
    #[error("unknown name `{name}`; for a parameter, use `params.{name}`")]
    UnknownName { name: String },
}

/// A condition of a graph that is not a valid expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`when: {}`: {reason}", sanitize(.text))]
pub struct InvalidCondition {
    text: String,
    reason: ConditionError,
}

/// Validates the conditions of a graph that was compiled elsewhere; reports the first invalid one.
pub fn check_conditions<'a>(
    texts: impl IntoIterator<Item = &'a str>,
) -> Result<(), InvalidCondition> {
    let texts: SortedSet<&str> = texts.into_iter().collect();
    for text in texts {
        parse(text).map_err(|reason| InvalidCondition {
            text: text.to_owned(),
            reason,
        })?;
    }
    Ok(())
}

pub(crate) fn parse(text: &str) -> Result<Parsed, ConditionError> {
    if text.len() > CONDITION_BYTES_MAX {
        return Err(ConditionError::TooLong);
    }
    depth::with_stack(|| {
        let parser = Parser::new().max_recursion_depth(depth::DEPTH_MAX);
        let mut expression = parser
            .parse(text)
            .map_err(|errors| explain_errors(text, &errors))?;
        // Check the depth before the recursive walks below.
        depth::check(&expression)?;
        let mut collector = ReferenceCollector::default();
        collector.walk(&expression)?;
        // Only a literal has a known type here. Other results are checked on evaluation.
        match &expression.expr {
            Expr::Literal(LiteralValue::Boolean(_)) => {}
            Expr::Literal(_) => return Err(ConditionError::NotBoolean),
            _ => {}
        }

        let references = collector.references;
        operators::replace(&mut expression);
        Ok(Parsed {
            expression,
            references,
        })
    })
}

fn explain_errors(text: &str, errors: &ParseErrors) -> ConditionError {
    // The parser reports its recursion limit only as text. If that text changes, the expression is
    // still rejected, but as a syntax error.
    if errors
        .errors
        .iter()
        .any(|error| error.msg.contains("Recursion limit"))
    {
        return ConditionError::TooDeep;
    }

    // Lines count from 1, so an error on a lower line has no position.
    let positions = errors.errors.iter().map(|error| error.pos);
    let first = positions.filter(|(line, _)| *line > 0).min();
    let (line, column) = first.unwrap_or((1, 1));
    ConditionError::Syntax(syntax::explain_error(text, line, column))
}

#[derive(Default)]
struct ReferenceCollector<'a> {
    references: References,
    /// The loop variables in scope.
    bound: Vec<LoopVariable<'a>>,
}

struct LoopVariable<'a> {
    name: &'a str,
    range: Operands<'a>,
}

/// What occurs in the operands of a comparison: directly, in a list, or through a loop variable.
#[derive(Default)]
struct Operands<'a> {
    /// The names in `steps.NAME.state`.
    steps: SortedSet<&'a str>,
    /// Whether the string `upstream_failed` occurs. If so, `steps` count as tested for that state.
    has_upstream_failed: bool,
}

impl<'a> ReferenceCollector<'a> {
    fn walk(&mut self, expression: &'a IdedExpr) -> Result<(), ConditionError> {
        if let Some((base, name)) = root_member(expression) {
            return self.visit_member(base, name);
        }
        match &expression.expr {
            Expr::Ident(name) => self.visit_identifier(name),
            Expr::Select(select) => self.walk_select(select),
            Expr::Call(call) => self.walk_call(call),
            Expr::Comprehension(comprehension) => self.walk_comprehension(comprehension),
            _ => self.walk_all(depth::children(expression)),
        }
    }

    fn walk_select(&mut self, select: &'a SelectExpr) -> Result<(), ConditionError> {
        // `select.test` marks `has(x.state)`, which tests for the field instead of reading it.
        if select.field == "state"
            && !select.test
            && let Some((STEPS, name)) = root_member(&select.operand)
        {
            self.references.steps.insert(name.to_owned());
            return Ok(());
        }
        self.walk(&select.operand)
    }

    fn walk_call(&mut self, call: &'a CallExpr) -> Result<(), ConditionError> {
        let function = call.func_name.as_str();
        if call.target.is_none() && call.args.is_empty() {
            match function {
                "failure" => self.references.calls_failure = true,
                "always" => self.references.calls_always = true,
                _ => {
                    let name = function.to_owned();
                    return Err(ConditionError::UnknownFunction { name });
                }
            }
        }
        if matches!(function, EQUALS | NOT_EQUALS | IN) {
            self.visit_comparison(&call.args)?;
        }

        if let Some(target) = &call.target {
            self.walk(target)?;
        }
        self.walk_all(&call.args)
    }

    fn walk_comprehension(
        &mut self,
        comprehension: &'a ComprehensionExpr,
    ) -> Result<(), ConditionError> {
        self.walk(&comprehension.iter_range)?;
        self.walk(&comprehension.accu_init)?;

        let outer_len = self.bound.len();
        // Remember what the variable ranges over, so that `[steps.a.state].exists(s, s ==
        // 'upstream_failed')` counts as a test of `a`.
        let mut range = Operands::default();
        self.add_operand(&comprehension.iter_range, &mut range);
        self.bind(&comprehension.iter_var, range);
        self.bind(&comprehension.accu_var, Operands::default());
        if let Some(name) = &comprehension.iter_var2 {
            self.bind(name, Operands::default());
        }

        let inside = [
            &comprehension.loop_cond,
            &comprehension.loop_step,
            &comprehension.result,
        ];
        let walked = self.walk_all(inside);
        self.bound.truncate(outer_len);
        walked
    }

    fn walk_all(
        &mut self,
        expressions: impl IntoIterator<Item = &'a IdedExpr>,
    ) -> Result<(), ConditionError> {
        for expression in expressions {
            self.walk(expression)?;
        }
        Ok(())
    }

    fn bind(&mut self, name: &'a str, range: Operands<'a>) {
        self.bound.push(LoopVariable { name, range });
    }

    fn loop_variable(&self, name: &str) -> Option<&LoopVariable<'a>> {
        self.bound.iter().rfind(|variable| variable.name == name)
    }

    fn visit_comparison(&mut self, sides: &'a [IdedExpr]) -> Result<(), ConditionError> {
        if sides.iter().any(|side| step_of_state(side).is_some()) {
            check_state_names(sides)?;
        }

        let mut operands = Operands::default();
        for side in sides {
            self.add_operand(side, &mut operands);
        }
        if operands.has_upstream_failed {
            let steps = operands.steps.into_iter().map(str::to_owned);
            self.references.tested_for_upstream_failure.extend(steps);
        }
        Ok(())
    }

    fn add_operand(&self, expression: &'a IdedExpr, operands: &mut Operands<'a>) {
        match &expression.expr {
            Expr::Literal(LiteralValue::String(text)) => {
                operands.has_upstream_failed |= text.inner() == StepState::UpstreamFailed.name();
            }
            Expr::List(list) => {
                for element in &list.elements {
                    self.add_operand(element, operands);
                }
            }
            Expr::Ident(name) => {
                if let Some(LoopVariable { range, .. }) = self.loop_variable(name) {
                    operands.steps.extend(range.steps.iter().copied());
                    operands.has_upstream_failed |= range.has_upstream_failed;
                }
            }
            _ => operands.steps.extend(step_of_state(expression)),
        }
    }

    fn visit_member(&mut self, base: &str, name: &str) -> Result<(), ConditionError> {
        // `walk_select` has consumed `steps.NAME.state`, so this is some other use of a step.
        if base == STEPS {
            let step = name.to_owned();
            return Err(ConditionError::UnknownStepField { step });
        }
        self.references.parameters.insert(name.to_owned());
        Ok(())
    }

    fn visit_identifier(&mut self, name: &str) -> Result<(), ConditionError> {
        // Names with `@` are the accumulators that CEL generates for macros such as `exists`.
        if name.starts_with('@') || self.loop_variable(name).is_some() || TYPES.contains(&name) {
            return Ok(());
        }
        if name == PARAMETERS {
            self.references.uses_all_parameters = true;
            return Ok(());
        }

        let literal = |python, cel| ConditionError::PythonLiteral { python, cel };
        let name = name.to_owned();
        Err(match name.as_str() {
            STEPS => ConditionError::BareSteps,
            "True" => literal("True", "true"),
            "False" => literal("False", "false"),
            "None" => literal("None", "null"),
            "success" => ConditionError::UnknownFunction { name },
            "always" | "failure" => ConditionError::NotCalled { function: name },
            _ => ConditionError::UnknownName { name },
        })
    }
}

/// Splits `base.name` or `base["name"]` into base and name, if the base is `params` or `steps`.
fn root_member(expression: &IdedExpr) -> Option<(&str, &str)> {
    let base = |expression: &'_ IdedExpr| match &expression.expr {
        Expr::Ident(name) if name == PARAMETERS => Some(PARAMETERS),
        Expr::Ident(name) if name == STEPS => Some(STEPS),
        _ => None,
    };
    match &expression.expr {
        Expr::Select(select) => Some((base(&select.operand)?, &select.field)),
        Expr::Call(call) if call.func_name == INDEX => match &call.args[..] {
            [operand, name] => match &name.expr {
                Expr::Literal(LiteralValue::String(name)) => Some((base(operand)?, name.inner())),
                _ => None,
            },
            _ => None,
        },
        _ => None,
    }
}

/// The name in `steps.NAME.state`.
fn step_of_state(expression: &IdedExpr) -> Option<&str> {
    let Expr::Select(select) = &expression.expr else {
        return None;
    };
    let (base, name) = root_member(&select.operand)?;
    (base == STEPS && select.field == "state").then_some(name)
}

/// Rejects a comparison with a state that no step can have.
fn check_state_names(operands: &[IdedExpr]) -> Result<(), ConditionError> {
    let names = StepState::ALL.map(StepState::name);
    for operand in operands {
        match &operand.expr {
            Expr::List(list) => check_state_names(&list.elements)?,
            Expr::Literal(LiteralValue::String(text)) if !names.contains(&text.inner()) => {
                let state = text.inner().to_owned();
                return Err(ConditionError::UnknownState { state });
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: &str) {
        let found = match parse(text) {
            Err(error) => error.to_string(),
            Ok(Parsed { references, .. }) => {
                let steps = references.steps.iter().map(|name| format!("step {name}"));
                let names = references
                    .parameters
                    .iter()
                    .map(|name| format!("parameter {name}"));
                let flags = [
                    (references.uses_all_parameters, "all parameters"),
                    (references.calls_failure, "failure"),
                    (references.calls_always, "always"),
                ];
                let flags = flags.into_iter().filter(|(is_set, _)| *is_set);
                let flags = flags.map(|(_, flag)| flag.to_owned());
                steps
                    .chain(names)
                    .chain(flags)
                    .collect::<Vec<_>>()
                    .join(", ")
            }
        };
        assert_eq!(found, expected, "{text}");
    }

    #[test]
    fn references_are_found() {
        check(
            "params.n > 3 && params['a b'] == 'x'",
            "parameter a b, parameter n",
        );
        check("steps.load.state == 'failed'", "step load");
        check(
            "steps['load data'].state != 'succeeded' || failure()",
            "step load data, failure",
        );
        check("always()", "always");
        check(
            "params.rows.all(row, row.state == params.s)",
            "parameter rows, parameter s",
        );
        check(
            "params.xs.exists(x, params.ys.exists(y, x == y))",
            "parameter xs, parameter ys",
        );
        check("size(params) > 2 && type(1) == int", "all parameters");
        check("has(params.n)", "parameter n");
    }

    #[test]
    fn invalid_references_are_reported() {
        check("n > 3", "unknown name `n`; for a parameter, use `params.n`");
        check(
            "steps.load.output",
            "steps have only the field `state`; use `steps.load.state`",
        );
        check(
            "size(steps)",
            "`steps` can only be used as `steps.NAME.state`",
        );
        check(
            "steps.load.state in ['failed', 'upstream-failed']",
            "unknown step state `upstream-failed`; expected one of: succeeded, failed, \
             upstream_failed, skipped, cancelled, running",
        );
        check("params.flag == True", "replace `True` with `true`");
        check("always", "replace `always` with `always()`");
        check(
            "failure && params.tell",
            "replace `failure` with `failure()`",
        );
        let success = "unknown function `success()`; use `failure()` or `always()`, or omit `when` \
                       to run after success";
        check("success", success);
        check("success()", success);
    }
}
