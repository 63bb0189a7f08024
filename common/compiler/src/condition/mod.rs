//! `when` expressions in CEL: parsing, reference analysis and evaluation.

mod depth;
mod evaluate;
mod operators;
mod syntax;

use std::collections::BTreeSet;

use cel::common::ast::operators::INDEX;
use cel::common::ast::{EntryExpr, Expr, IdedExpr, LiteralValue};
use cel::parser::{ParseErrors, Parser};
use dagmar_common::error::sanitize;
use dagmar_common::limits::CONDITION_BYTES_MAX;
pub use depth::CONDITION_STACK_BYTES;
pub use evaluate::{ConditionBindings, ConditionEvaluator, UsedParameters};

/// The root variables of an expression.
const PARAMETERS: &str = "params";
const STEPS: &str = "steps";
const STATES: [&str; 5] = ["succeeded", "failed", "skipped", "cancelled", "running"];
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
    pub steps: BTreeSet<String>,
    /// Parameters by name; `params` itself sets `uses_all_parameters`.
    pub parameters: BTreeSet<String>,
    pub uses_all_parameters: bool,
    pub calls_failure: bool,
    pub calls_always: bool,
}

/// A validated expression.
pub(crate) struct Parsed {
    pub expression: IdedExpr,
    pub references: References,
}

/// Validates the conditions of a graph that was compiled elsewhere; reports the first invalid one.
pub fn check_conditions<'a>(texts: impl IntoIterator<Item = &'a str>) -> Result<(), String> {
    let texts: BTreeSet<&str> = texts.into_iter().collect();
    texts.into_iter().try_for_each(|text| match parse(text) {
        Ok(_) => Ok(()),
        Err(reason) => Err(format!("`when: {}`: {reason}", sanitize(text))),
    })
}

pub(crate) fn parse(text: &str) -> Result<Parsed, String> {
    if text.len() > CONDITION_BYTES_MAX {
        return Err(format!(
            "the expression is longer than {CONDITION_BYTES_MAX} bytes"
        ));
    }
    depth::with_stack(|| {
        let parser = Parser::new().max_recursion_depth(depth::DEPTH_MAX);
        let expression = parser
            .parse(text)
            .map_err(|errors| describe_errors(text, &errors))?;
        depth::check(&expression)?;
        let mut collector = ReferenceCollector {
            references: References::default(),
            bound: Vec::new(),
        };
        collector.walk(&expression)?;
        match &expression.expr {
            Expr::Literal(LiteralValue::Boolean(_)) => {}
            Expr::Literal(_) => {
                return Err("the expression must evaluate to true or false".to_owned());
            }
            _ => {}
        }

        Ok(Parsed {
            references: collector.references,
            expression: operators::rewrite(&expression),
        })
    })
}

fn describe_errors(text: &str, errors: &ParseErrors) -> String {
    // The parser has no type for this error. Only the wording of our message depends on the text.
    if errors
        .errors
        .iter()
        .any(|error| error.msg.contains("Recursion limit"))
    {
        return depth::too_deep();
    }

    let positions = errors.errors.iter().map(|error| error.pos);
    syntax::describe_error(
        text,
        positions
            .filter(|position| position.0 > 0)
            .min()
            .unwrap_or((1, 1)),
    )
}

struct ReferenceCollector<'a> {
    references: References,
    /// The loop variables in scope.
    bound: Vec<&'a str>,
}

impl<'a> ReferenceCollector<'a> {
    fn walk(&mut self, expression: &'a IdedExpr) -> Result<(), String> {
        match &expression.expr {
            Expr::Unspecified | Expr::Literal(_) => Ok(()),
            Expr::Ident(name) => self.visit_identifier(name),
            Expr::Select(select) => match member(expression) {
                Some((PARAMETERS, name)) => {
                    self.references.parameters.insert(name.to_owned());
                    Ok(())
                }
                Some((STEPS, name)) => Err(only_states_message(name)),
                _ if select.field == "state" && !select.test => match member(&select.operand) {
                    Some((STEPS, name)) => {
                        self.references.steps.insert(name.to_owned());
                        Ok(())
                    }
                    _ => self.walk(&select.operand),
                },
                _ => self.walk(&select.operand),
            },
            Expr::Call(call) => {
                match member(expression) {
                    Some((PARAMETERS, name)) => {
                        self.references.parameters.insert(name.to_owned());
                        return Ok(());
                    }
                    Some((STEPS, name)) => return Err(only_states_message(name)),
                    _ => {}
                }

                let is_plain = call.target.is_none() && call.args.is_empty();
                if is_plain && !["failure", "always"].contains(&&*call.func_name) {
                    return Err(unknown_function_message(&call.func_name));
                }
                if ["_==_", "_!=_"].contains(&&*call.func_name) {
                    check_state(&call.args)?;
                }

                self.references.calls_failure |= is_plain && call.func_name == "failure";
                self.references.calls_always |= is_plain && call.func_name == "always";
                call.target
                    .iter()
                    .try_for_each(|target| self.walk(target))?;
                call.args
                    .iter()
                    .try_for_each(|argument| self.walk(argument))
            }
            Expr::List(list) => list
                .elements
                .iter()
                .try_for_each(|element| self.walk(element)),
            Expr::Map(map) => map
                .entries
                .iter()
                .try_for_each(|entry| self.walk_entry(&entry.expr)),
            Expr::Struct(fields) => fields
                .entries
                .iter()
                .try_for_each(|entry| self.walk_entry(&entry.expr)),
            Expr::Comprehension(comprehension) => {
                self.walk(&comprehension.iter_range)?;
                self.walk(&comprehension.accu_init)?;
                let outer_len = self.bound.len();
                self.bound
                    .extend([comprehension.iter_var.as_str(), &comprehension.accu_var]);
                self.bound.extend(comprehension.iter_var2.as_deref());
                let inside = [
                    &comprehension.loop_cond,
                    &comprehension.loop_step,
                    &comprehension.result,
                ];
                let walked = inside.into_iter().try_for_each(|part| self.walk(part));
                self.bound.truncate(outer_len);
                walked
            }
        }
    }

    fn walk_entry(&mut self, entry: &'a EntryExpr) -> Result<(), String> {
        match entry {
            EntryExpr::StructField(field) => self.walk(&field.value),
            EntryExpr::MapEntry(entry) => {
                self.walk(&entry.key)?;
                self.walk(&entry.value)
            }
        }
    }

    fn visit_identifier(&mut self, name: &str) -> Result<(), String> {
        if name.starts_with('@') || self.bound.contains(&name) || TYPES.contains(&name) {
            return Ok(());
        }
        match name {
            PARAMETERS => {
                self.references.uses_all_parameters = true;
                Ok(())
            }
            STEPS => Err("`steps` can only be used as `steps.NAME.state`".to_owned()),
            "True" | "False" => Err(format!("replace `{name}` with `{}`", name.to_lowercase())),
            "None" => Err("replace `None` with `null`".to_owned()),
            "success" => Err(unknown_function_message(name)),
            "always" | "failure" => Err(format!("replace `{name}` with `{name}()`")),
            _ => Err(format!(
                "unknown name `{name}`; for a parameter, use `params.{name}`"
            )),
        }
    }
}

fn unknown_function_message(name: &str) -> String {
    format!(
        "unknown function `{name}()`; use `failure()` or `always()`, or omit `when` to run after \
         success"
    )
}

/// The base and the name of `base.name` and `base["name"]`.
fn member(expression: &IdedExpr) -> Option<(&str, &str)> {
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

/// Rejects a comparison with a state that no step can have.
fn check_state(sides: &[IdedExpr]) -> Result<(), String> {
    let is_state = |side: &IdedExpr| match &side.expr {
        Expr::Select(select) => {
            select.field == "state" && matches!(member(&select.operand), Some((STEPS, _)))
        }
        _ => false,
    };

    let text = |side: &IdedExpr| match &side.expr {
        Expr::Literal(LiteralValue::String(text)) => Some(text.inner().to_owned()),
        _ => None,
    };
    let state = sides
        .iter()
        .any(is_state)
        .then(|| sides.iter().find_map(text))
        .flatten();
    match state.filter(|state| !STATES.contains(&&**state)) {
        Some(state) => Err(format!(
            "unknown step state `{state}`; expected one of: {}",
            STATES.join(", ")
        )),
        None => Ok(()),
    }
}

fn only_states_message(name: &str) -> String {
    format!("steps have only the field `state`; use `steps.{name}.state`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: &str) {
        let found = match parse(text) {
            Err(error) => error,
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
