//! Evaluation of expressions, with resource limits.
//!
//! A `when` expression sees `params.NAME`, `steps.NAME.state`, `failure()` and `always()`. This
//! module binds them and translates CEL's errors; `operators` enforces the limits.

use std::collections::HashMap;
use std::sync::Arc;

use bincode::{Decode, Encode};
use cel::objects::Key;
use cel::{Context, DeclarationError, Env, ExecutionError, Value};
use dagmar_types::graph::StepState;
use dagmar_types::python_objects::with_views;
use dagmar_types::scope::Scope;
use dagmar_types::value::Value as JsonValue;

use super::operators::Limit;
use super::{ConditionError, PARAMETERS, Parsed, References, STEPS, depth, operators, parse};

const PROGRAM_CACHE_SIZE: usize = 1_024;
/// The maximum number of names in a message.
const LISTED_NAMES_MAX: usize = 8;
/// An error keeps one more name than its message lists, to tell whether the list needs a final `…`.
const AVAILABLE_NAMES_MAX: usize = LISTED_NAMES_MAX + 1;

/// Why an expression has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvaluationError {
    #[error(transparent)]
    Invalid(#[from] ConditionError),
    #[error("{0}")]
    Limit(Limit),
    #[error("expected true or false, found {found}")]
    NotBoolean { found: String },
    #[error("unknown parameter `{name}`; {}", describe_available(.available))]
    UnknownParameter {
        name: String,
        available: Vec<Arc<str>>,
    },
    /// Keeps only the message, because CEL's own errors hold values that may be too deep to print or
    /// drop on the caller's stack.
    #[error("{message}")]
    Execution { message: String },
}

/// The variables that are visible to an expression.
#[derive(Clone, Debug)]
pub struct ConditionBindings<'a> {
    pub parameters: &'a Scope,
    pub states: &'a [(String, StepState)],
    /// The value of `failure()`.
    pub has_failure: bool,
}

/// The parameters that an expression reads.
#[derive(Clone, Debug, Encode, Decode)]
pub enum UsedParameters {
    Named(Vec<String>),
    All,
}

impl UsedParameters {
    /// The part of a scope that gives the expression the same result, or the same error.
    pub fn select(&self, scope: &Scope) -> Vec<(Arc<str>, JsonValue)> {
        let UsedParameters::Named(names) = self else {
            return scope.flatten().into_iter().collect();
        };
        let find = |name: &String| Some((name.as_str().into(), scope.get(name)?.clone()));
        let mut selected: Vec<_> = names.iter().filter_map(find).collect();
        if selected.len() < names.len() {
            // A parameter is missing, and the error for that lists the available ones. Add their
            // names, with `null` in place of values that the expression never reads.
            let listed = scope.flatten().into_keys().take(AVAILABLE_NAMES_MAX);
            let unused = listed.filter(|name| !names.iter().any(|used| *used == **name));
            selected.extend(unused.map(|name| (name, JsonValue::from_raw_json("null"))));
        }
        selected
    }
}

/// Evaluates expressions, and caches the parsed programs.
pub struct ConditionEvaluator {
    programs: HashMap<String, Parsed>,
    /// CEL's standard functions, which are expensive to build.
    functions: Arc<Env>,
}

impl Default for ConditionEvaluator {
    fn default() -> Self {
        ConditionEvaluator {
            programs: HashMap::new(),
            functions: Arc::new(Env::stdlib()),
        }
    }
}

impl ConditionEvaluator {
    /// Whether a step is skipped without evaluating its expression. That happens if the expression
    /// reads a step whose state is `upstream_failed`, but never compares it with that state. So
    /// `steps.a.state != 'failed'` does not start a step after a dependency of `a` has failed.
    /// A finalizer is never blocked.
    pub fn is_blocked(&mut self, when: &str, states: &[(String, StepState)]) -> bool {
        let Ok(Parsed { references, .. }) = self.program(when) else {
            return false;
        };
        let is_finalizer = references.calls_always || references.calls_failure;
        if is_finalizer {
            return false;
        }
        let tested = &references.tested_for_upstream_failure;
        states
            .iter()
            .any(|(name, state)| *state == StepState::UpstreamFailed && !tested.contains(name))
    }

    /// Evaluates an expression, or explains why that failed.
    pub fn evaluate(
        &mut self,
        when: &str,
        bindings: &ConditionBindings<'_>,
    ) -> Result<bool, EvaluationError> {
        let functions = self.functions.clone();
        let program = self.program(when)?;
        depth::with_stack(|| evaluate(program, bindings, &functions))
    }

    /// An invalid expression reads no parameters.
    pub fn used_parameters(&mut self, when: &str) -> UsedParameters {
        match self.program(when).map(|program| &program.references) {
            Ok(references) if references.uses_all_parameters => UsedParameters::All,
            Ok(references) => {
                UsedParameters::Named(references.parameters.iter().cloned().collect())
            }
            Err(_) => UsedParameters::Named(Vec::new()),
        }
    }

    fn program(&mut self, when: &str) -> Result<&Parsed, ConditionError> {
        if !self.programs.contains_key(when) {
            if self.programs.len() == PROGRAM_CACHE_SIZE {
                self.programs.clear();
            }
            self.programs.insert(when.to_owned(), parse(when)?);
        }
        Ok(&self.programs[when])
    }
}

fn evaluate(
    parsed: &Parsed,
    bindings: &ConditionBindings<'_>,
    functions: &Arc<Env>,
) -> Result<bool, EvaluationError> {
    let references = &parsed.references;
    let mut context = Context::with_env(functions.clone());
    context.add_variable_from_value(PARAMETERS, params_variable(references, bindings.parameters));
    context.add_variable_from_value(STEPS, steps_variable(references, bindings.states));
    let meter = add_functions(&mut context, bindings.has_failure).map_err(|error| {
        EvaluationError::Execution {
            message: error.to_string(),
        }
    })?;

    let result = context.resolve(&parsed.expression);
    // Check the meter first: `expensive || true` swallows the error of an exceeded limit.
    if let Some(limit) = meter.exceeded_limit() {
        return Err(EvaluationError::Limit(limit));
    }
    match result {
        Ok(Value::Bool(value)) => Ok(value),
        Ok(other) => Err(EvaluationError::NotBoolean {
            found: other.type_of().to_string(),
        }),
        Err(ExecutionError::NoSuchKey(name)) if references.parameters.contains(&**name) => {
            let available = bindings.parameters.flatten().into_keys();
            Err(EvaluationError::UnknownParameter {
                name: name.to_string(),
                available: available.take(AVAILABLE_NAMES_MAX).collect(),
            })
        }
        // The functions in `operators`, whose names start with `@`, return user-facing messages.
        Err(ExecutionError::FunctionError { function, message }) if function.starts_with('@') => {
            Err(EvaluationError::Execution { message })
        }
        Err(error) => Err(EvaluationError::Execution {
            message: error.to_string(),
        }),
    }
}

/// The value of `params`. It has only what the expression reads, since values can be large.
fn params_variable(references: &References, scope: &Scope) -> Value {
    let mut parameters: HashMap<Key, Value> = HashMap::new();
    let mut add = |name: &str, value: &JsonValue| {
        let value = to_cel_value(&with_views(value).to_json());
        parameters.insert(Key::from(name.to_owned()), value);
    };
    if references.uses_all_parameters {
        for (name, value) in scope.flatten().iter() {
            add(name, value);
        }
    }

    for name in &references.parameters {
        if let Some(value) = scope.get(name) {
            add(name, value);
        }
    }
    Value::Map(parameters.into())
}

/// The value of `steps`.
fn steps_variable(references: &References, states: &[(String, StepState)]) -> Value {
    let mut steps: HashMap<Key, Value> = HashMap::new();
    for (name, state) in states {
        let is_tested = references.tested_for_upstream_failure.contains(name);
        let visible = match *state {
            // An expression that does not test for `upstream_failed` sees `skipped` instead. This
            // affects only finalizers: `ConditionEvaluator::is_blocked` stops all other steps.
            StepState::UpstreamFailed if !is_tested => StepState::Skipped,
            other => other,
        };
        let state = Value::from(visible.name());
        let fields: HashMap<Key, Value> = HashMap::from([(Key::from("state".to_owned()), state)]);
        steps.insert(Key::from(name.clone()), Value::Map(fields.into()));
    }
    Value::Map(steps.into())
}

/// Registers `failure()`, `always()` and the metered operators.
fn add_functions(
    context: &mut Context<'_, '_>,
    has_failure: bool,
) -> Result<Arc<operators::Meter>, DeclarationError> {
    context.add_function("failure", move || has_failure)?;
    context.add_function("always", || true)?;
    operators::add_functions(context)
}

fn describe_available(parameters: &[Arc<str>]) -> String {
    if parameters.is_empty() {
        return "no parameters are defined".to_owned();
    }

    let mut names: Vec<String> = parameters
        .iter()
        .take(LISTED_NAMES_MAX)
        .map(|name| format!("`{name}`"))
        .collect();
    if parameters.len() > LISTED_NAMES_MAX {
        names.push("…".to_owned());
    }
    format!("available parameters: {}", names.join(", "))
}

fn to_cel_value(json: &serde_json::Value) -> Value {
    match json {
        serde_json::Value::Null => Value::Null,
        serde_json::Value::Bool(flag) => Value::Bool(*flag),
        serde_json::Value::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(number), _) => Value::Int(number),
            (None, Some(number)) => Value::UInt(number),
            (None, None) => Value::Float(number.as_f64().unwrap_or(f64::NAN)),
        },
        serde_json::Value::String(text) => Value::from(text.as_str()),
        serde_json::Value::Array(items) => {
            Value::List(items.iter().map(to_cel_value).collect::<Vec<_>>().into())
        }
        serde_json::Value::Object(fields) => {
            let entries: HashMap<Key, Value> = fields
                .iter()
                .map(|(name, value)| (Key::from(name.clone()), to_cel_value(value)))
                .collect();
            Value::Map(entries.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(values: &[(&str, &str)]) -> Scope {
        let mut scope = Scope::default();
        for (name, text) in values {
            let value = dagmar_types::value::Value::infer(text);
            scope.overlay = scope.overlay.with(&(*name).into(), 0, value);
        }
        scope
    }

    #[track_caller]
    fn check(when: &str, expected: Result<bool, &str>) {
        let parameters = scope(&[
            ("n", "4"),
            ("rate", "0.5"),
            ("city", "\"Oslo\""),
            ("a b", "1"),
            ("rows", r#"[{"k": 1}, {"k": 2}]"#),
        ]);
        let states = [("load data".to_owned(), StepState::Failed)];
        let bindings = ConditionBindings {
            parameters: &parameters,
            states: &states,
            has_failure: true,
        };
        let found = ConditionEvaluator::default().evaluate(when, &bindings);
        assert_eq!(
            found.map_err(|error| error.to_string()),
            expected.map_err(str::to_owned),
            "{when}"
        );
    }

    #[test]
    fn expressions_are_evaluated() {
        check("params.n > 3", Ok(true));
        check("params.n > 4.5", Ok(false));
        check("params.rate < 1", Ok(true));
        check("params.n * 0.5 + params.n / 0.5 == 10.0", Ok(true));
        check("params.rows.all(row, row.k - params.rate > 0)", Ok(true));
        check("params.city == 'Oslo' && params['a b'] == 1", Ok(true));
        check("steps['load data'].state == 'failed'", Ok(true));
        check("failure() && !always()", Ok(false));
        check(
            "params.city.matches('^O.+o$') && !matches(params.city, 'x')",
            Ok(true),
        );
        check("params.rows.exists(row, row.k == 2)", Ok(true));
        check("has(params.nope) || params.n in [1, 4]", Ok(true));
    }

    #[test]
    fn only_a_value_names_upstream_failed() {
        let states = [("a".to_owned(), StepState::UpstreamFailed)];
        let mut conditions = ConditionEvaluator::default();
        for when in [
            "steps.a.state != 'failed' // 'upstream_failed'",
            "steps.a.state != 'failed' || params['upstream_failed']",
            "steps.a.state == steps['upstream_failed'].state",
        ] {
            assert!(conditions.is_blocked(when, &states), "{when}");
        }
        assert!(!conditions.is_blocked("steps.a.state in ['upstream_failed']", &states));
    }

    #[test]
    fn evaluation_errors_explain_the_cause() {
        let names =
            "unknown parameter `nope`; available parameters: `a b`, `city`, `n`, `rate`, `rows`";
        check("params.nope > 3", Err(names));
        check("params.n + 1", Err("expected true or false, found int"));
    }

    #[test]
    fn loops_over_long_lists_are_bounded() {
        let list = format!("[{}0]", "1, ".repeat(1_999));
        let parameters = scope(&[("xs", &list)]);
        let bindings = ConditionBindings {
            parameters: &parameters,
            states: &[],
            has_failure: false,
        };
        let mut conditions = ConditionEvaluator::default();
        assert_eq!(
            conditions.evaluate("params.xs.exists(x, x == 0)", &bindings),
            Ok(true)
        );

        // Using up the budget takes ten seconds without optimisation.
        if dagmar_support::size::is_full() {
            let nested = "params.xs.all(x, params.xs.all(y, x + y >= 0))";
            assert!(conditions.evaluate(nested, &bindings).is_err());
        }
        let mapped = "size(params.xs.map(x, x + 1).filter(x, x > 0)) == 2000";
        assert_eq!(conditions.evaluate(mapped, &bindings), Ok(true));
    }

    #[test]
    fn concatenation_is_bounded() {
        let parameters = Scope::default();
        let bindings = ConditionBindings {
            parameters: &parameters,
            states: &[],
            has_failure: false,
        };
        let mut bomb = "d.size() > 0".to_owned();
        for (variable, part) in "dcba".chars().zip(["c", "b", "a", "\"x\""]) {
            let sum = vec![part; 32].join("+");
            bomb = format!("[{sum}].all({variable}, {bomb})");
        }

        let result = ConditionEvaluator::default().evaluate(&bomb, &bindings);
        assert_eq!(
            result.unwrap_err().to_string(),
            "the expression exceeds the limit of 1000000 operations"
        );
    }

    #[test]
    fn copies_of_values_are_bounded() {
        let list = format!("[{}0]", "1, ".repeat(99));
        let text = "x".repeat(1 << 20);
        let parameters = scope(&[("xs", &list), ("text", &text)]);
        let bindings = ConditionBindings {
            parameters: &parameters,
            states: &[],
            has_failure: false,
        };
        let evaluate = |when: &str| ConditionEvaluator::default().evaluate(when, &bindings);
        let doubled = |pair: &str| format!("size([params.text]{}) == 1", pair.repeat(40));
        let repeated = "size(params.xs.map(x, params.text)) > 0".to_owned();
        for bomb in [
            doubled(".map(x, [x, x])"),
            doubled(".map(x, {1: x, 2: x})"),
            repeated,
        ] {
            let expected = "the expression would copy more than 64 MiB of values";
            assert_eq!(evaluate(&bomb).unwrap_err().to_string(), expected, "{bomb}");
        }

        assert_eq!(
            evaluate("params.xs.all(x, type(x) in [int, double])"),
            Ok(true)
        );
    }

    #[test]
    fn no_operator_absorbs_a_limit() {
        let text = JsonValue::text(&"x".repeat(1 << 20));
        let parameters = scope(&[("text", text.raw_json())]);
        let bindings = ConditionBindings {
            parameters: &parameters,
            states: &[],
            has_failure: false,
        };
        let copies = format!("size([params.text]{}) > 0", ".map(x, [x, x])".repeat(8));
        for (costly, limit) in [
            (
                "size(params.text + 'x') > 0",
                "the limit of 1000000 operations",
            ),
            (&copies, "more than 64 MiB of values"),
            ("'x'.matches('(x{1000}){1000}')", "the limit of 10 MiB"),
        ] {
            for form in ["@ || true", "@ && false", "[0, 1].exists(n, n == 1 || @)"] {
                let when = form.replace('@', costly);
                let error = ConditionEvaluator::default()
                    .evaluate(&when, &bindings)
                    .unwrap_err()
                    .to_string();
                assert!(error.contains(limit), "{when}: {error}");
            }
        }
    }

    #[test]
    fn the_used_parameters_give_the_same_result_as_all() {
        let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k"];
        let all = scope(&names.map(|name| (name, "1")));
        let mut conditions = ConditionEvaluator::default();
        for (when, count) in [
            ("params.k == params['\\x61']", 2),
            ("params.b == params.nope", 9),
            ("size(params) == 11", 11),
        ] {
            let selected = conditions.used_parameters(when).select(&all);
            assert_eq!(selected.len(), count, "{when}");
            let selected: Vec<_> = selected
                .iter()
                .map(|(name, value)| (&**name, value.raw_json()))
                .collect();
            let [found, expected] = [&scope(&selected), &all].map(|parameters| {
                let bindings = ConditionBindings {
                    parameters,
                    states: &[],
                    has_failure: false,
                };
                conditions.evaluate(when, &bindings)
            });
            assert_eq!(found, expected, "{when}");
        }
    }

    #[test]
    fn ten_thousand_conditions_evaluate_quickly() {
        let parameters = scope(&[("n", "4")]);
        let bindings = ConditionBindings {
            parameters: &parameters,
            states: &[],
            has_failure: false,
        };
        let mut conditions = ConditionEvaluator::default();
        for _ in 0..10_000 {
            assert_eq!(conditions.evaluate("params.n > 3", &bindings), Ok(true));
        }
    }
}
