//! Replacements for CEL's operators and loops. They allow arithmetic on mixed integers and floats,
//! which CEL rejects: a parameter that is `2` today can be `2.5` tomorrow. They also meter each
//! evaluation, so that the usual ways to make one expensive fail early, and alike on every host.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use cel::common::ast::operators::{ADD, DIVIDE, MULTIPLY, SUBSTRACT};
use cel::common::ast::{CallExpr, EntryExpr, Expr, IdedExpr, MapExpr, StructExpr};
use cel::common::types::{CelBytes, CelList, CelMap, CelOptional, CelString};
use cel::common::value::{CowVal, Val};
use cel::{Context, DeclarationError, ExecutionError, FunctionContext, Value};
use regex::RegexBuilder;

type Function = fn(Value, Value) -> Result<Value, ExecutionError>;
/// A function on CEL's internal values. A [`Value`] would be a copy, and cannot represent types.
type RawFunction = Box<
    dyn for<'a, 'v> Fn(&mut FunctionContext<'a, 'v>) -> Result<CowVal<'a, 'v>, ExecutionError>
        + Send
        + Sync,
>;

/// Each operator with the name of its replacement function, which expressions cannot call directly.
const OPERATORS: [(&str, &str, Function); 4] = [
    (ADD, "@add", |left, right| left + right),
    (SUBSTRACT, "@subtract", |left, right| left - right),
    (MULTIPLY, "@multiply", |left, right| left * right),
    (DIVIDE, "@divide", |left, right| left / right),
];

/// The function that wraps the list of each loop.
const EACH: &str = "@each";
/// The budget of one evaluation: items visited by loops, plus the lengths of concatenated lists and
/// strings.
const OPERATIONS_MAX: usize = 1_000_000;
/// The function that wraps each value copied into a list or a map. Without it, each `.map(x, [x,
/// x])` would double the memory of an evaluation at the cost of one operation.
const COPY: &str = "@copy";
/// The bytes that one evaluation may copy into lists and maps.
const COPIED_BYTES_MAX: usize = 64 << 20;
/// The approximate memory overhead of a value.
const VALUE_BYTES: usize = 32;
/// The function that replaces `matches`.
const MATCHES: &str = "@matches";
/// The size limit of one compiled regular expression.
const REGEX_BYTES_MAX: usize = 10 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Limit {
    #[error("the expression exceeds the limit of {OPERATIONS_MAX} operations")]
    Operations,
    #[error("the expression would copy more than {} MiB of values", COPIED_BYTES_MAX >> 20)]
    Copies,
    #[error("a compiled regular expression exceeds the limit of {} MiB", REGEX_BYTES_MAX >> 20)]
    Regex,
}

/// What one evaluation has used. `||`, `&&` and macros absorb errors, so the result of an
/// expression does not show whether it has reached a limit.
#[derive(Default)]
pub(super) struct Meter {
    operations: AtomicUsize,
    copied_bytes: AtomicUsize,
    exceeded: OnceLock<Limit>,
}

impl Meter {
    pub(super) fn exceeded_limit(&self) -> Option<Limit> {
        self.exceeded.get().copied()
    }

    fn count_operations(&self, count: usize) -> Result<(), ExecutionError> {
        if self.operations.fetch_add(count, Ordering::Relaxed) + count > OPERATIONS_MAX {
            return Err(self.exceed(Limit::Operations));
        }
        Ok(())
    }

    fn count_copy(&self, bytes: usize) -> Result<(), ExecutionError> {
        if self.copied_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > COPIED_BYTES_MAX {
            return Err(self.exceed(Limit::Copies));
        }
        Ok(())
    }

    /// Records the first exceeded limit, and returns an error that aborts the current operation. The
    /// function that the error names is arbitrary, since users see [`Self::exceeded_limit`] instead.
    fn exceed(&self, limit: Limit) -> ExecutionError {
        ExecutionError::function_error(EACH, self.exceeded.get_or_init(|| limit))
    }
}

/// Registers, for one evaluation, the functions that [`replace`] inserts.
pub(super) fn add_functions(context: &mut Context<'_, '_>) -> Result<Arc<Meter>, DeclarationError> {
    let meter = Arc::new(Meter::default());
    for (_, name, function) in OPERATORS {
        let meter = meter.clone();
        context.add_function(name, move |left: Value, right: Value| match (left, right) {
            (Value::Int(left), Value::Float(right)) => function((left as f64).into(), right.into()),
            (Value::Float(left), Value::Int(right)) => function(left.into(), (right as f64).into()),
            (left, right) => {
                meter.count_operations(length(&left) + length(&right))?;
                function(left, right)
            }
        })?;
    }

    let loop_meter = meter.clone();
    context.add_function(EACH, move |items: Value| {
        loop_meter.count_operations(length(&items))?;
        Ok::<_, ExecutionError>(items)
    })?;
    context.add_function(COPY, count_copies(meter.clone()))?;
    let regex_meter = meter.clone();
    context.add_function(MATCHES, move |text: Value, pattern: Value| {
        matches(&text, &pattern, &regex_meter)
    })?;
    Ok(meter)
}

fn count_copies(meter: Arc<Meter>) -> RawFunction {
    Box::new(move |call| {
        let value = call
            .args
            .pop()
            .ok_or(ExecutionError::invalid_argument_count(1, 0))?;
        meter.count_copy(estimated_bytes(value.as_ref()))?;
        Ok(value)
    })
}

fn matches(text: &Value, pattern: &Value, meter: &Meter) -> Result<Value, ExecutionError> {
    let (Value::String(text), Value::String(pattern)) = (text, pattern) else {
        return Err(ExecutionError::function_error(
            MATCHES,
            "`matches` needs two strings",
        ));
    };
    match RegexBuilder::new(pattern)
        .size_limit(REGEX_BYTES_MAX)
        .build()
    {
        Ok(regex) => Ok(Value::Bool(regex.is_match(text))),
        Err(regex::Error::CompiledTooBig(_)) => Err(meter.exceed(Limit::Regex)),
        Err(error) => Err(ExecutionError::function_error(MATCHES, error)),
    }
}

fn estimated_bytes(value: &dyn Val) -> usize {
    let content = if let Some(list) = value.downcast_ref::<CelList>() {
        list.inner()
            .iter()
            .map(|item| estimated_bytes(item.as_ref()))
            .sum()
    } else if let Some(map) = value.downcast_ref::<CelMap>() {
        map.inner()
            .iter()
            .map(|(key, value)| estimated_bytes(key.inner()) + estimated_bytes(value.as_ref()))
            .sum()
    } else if let Some(text) = value.downcast_ref::<CelString>() {
        text.inner().len()
    } else if let Some(bytes) = value.downcast_ref::<CelBytes>() {
        bytes.inner().len()
    } else {
        value
            .downcast_ref::<CelOptional>()
            .and_then(CelOptional::option)
            .map_or(0, estimated_bytes)
    };
    VALUE_BYTES + content
}

fn length(value: &Value) -> usize {
    match value {
        Value::List(items) => items.len(),
        Value::Map(fields) => fields.map.len(),
        Value::String(text) => text.len(),
        Value::Bytes(bytes) => bytes.len(),
        _ => 0,
    }
}

/// Replaces the operators in an expression by the functions of this module.
pub(super) fn replace(expression: &mut IdedExpr) {
    match &mut expression.expr {
        Expr::Unspecified | Expr::Literal(_) | Expr::Ident(_) => {}
        Expr::Select(select) => replace(&mut select.operand),
        Expr::Call(call) => {
            redirect_call(call);
            if let Some(target) = &mut call.target {
                replace(target);
            }
            for argument in &mut call.args {
                replace(argument);
            }
        }
        Expr::List(list) => {
            for element in &mut list.elements {
                replace_copied(element);
            }
        }
        Expr::Map(MapExpr { entries }) | Expr::Struct(StructExpr { entries, .. }) => {
            for entry in entries {
                replace_in_entry(&mut entry.expr);
            }
        }
        Expr::Comprehension(comprehension) => {
            replace(&mut comprehension.iter_range);
            replace(&mut comprehension.accu_init);
            replace(&mut comprehension.loop_cond);
            replace(&mut comprehension.loop_step);
            replace(&mut comprehension.result);
            wrap(&mut comprehension.iter_range, EACH);
        }
    }
}

/// Points a call of an arithmetic operator or of `matches` at its replacement function.
fn redirect_call(call: &mut CallExpr) {
    let replacement = OPERATORS
        .iter()
        .find(|(operator, ..)| call.func_name == *operator);
    if let Some((_, name, _)) = replacement
        && !appends_to_accumulator(call)
    {
        call.func_name = (*name).to_owned();
    }

    let operand_count = call.args.len() + usize::from(call.target.is_some());
    // CEL also accepts a global function with a leading dot: `.matches(text, pattern)`.
    if call.func_name.trim_start_matches('.') == "matches" && operand_count == 2 {
        call.func_name = MATCHES.to_owned();
        // `text.matches(pattern)` becomes `@matches(text, pattern)`.
        if let Some(target) = call.target.take() {
            call.args.insert(0, *target);
        }
    }
}

/// Like [`replace`], for an expression whose value is copied into a list or a map.
fn replace_copied(expression: &mut IdedExpr) {
    replace(expression);
    // List and map literals are built in place, and `replace` has already wrapped their items.
    if !matches!(expression.expr, Expr::List(_) | Expr::Map(_)) {
        wrap(expression, COPY);
    }
}

fn wrap(expression: &mut IdedExpr, function: &str) {
    let id = expression.id;
    let inner = std::mem::take(expression);
    let call = CallExpr {
        func_name: function.to_owned(),
        target: None,
        args: vec![inner],
    };
    *expression = IdedExpr {
        id,
        expr: Expr::Call(call),
    };
}

/// Whether this is the `@result + [item]` that CEL generates for a macro such as `map`. CEL appends
/// in place there, whereas the replacement of `+` would copy the whole list for each item.
fn appends_to_accumulator(call: &CallExpr) -> bool {
    let first = call.args.first().map(|first| &first.expr);
    matches!(first, Some(Expr::Ident(name)) if name.starts_with('@'))
}

fn replace_in_entry(entry: &mut EntryExpr) {
    match entry {
        EntryExpr::StructField(field) => replace(&mut field.value),
        EntryExpr::MapEntry(entry) => {
            replace_copied(&mut entry.key);
            replace_copied(&mut entry.value);
        }
    }
}
