//! Replacements for CEL's operators and loops. They allow arithmetic on mixed integers and floats,
//! which CEL rejects: a parameter that is `2` today can be `2.5` tomorrow. They also meter each
//! evaluation to bound its time and memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use cel::common::ast::operators::{ADD, DIVIDE, MULTIPLY, SUBSTRACT};
use cel::common::ast::{CallExpr, EntryExpr, Expr, IdedExpr};
use cel::common::types::{CelBytes, CelList, CelMap, CelOptional, CelString};
use cel::common::value::{CowVal, Val};
use cel::{Context, DeclarationError, ExecutionError, FunctionContext, Value};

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
const STEPS_MAX: u64 = 1_000_000;
/// The function that wraps each value copied into a list or a map. Without it, each `.map(x, [x,
/// x])` would double the memory of an evaluation at the cost of one step.
const COPY: &str = "@copy";
/// The bytes that one evaluation may copy into lists and maps.
const COPIED_BYTES_MAX: usize = 64 << 20;
/// The approximate memory overhead of a value.
const VALUE_BYTES: usize = 32;

/// Registers, for one evaluation, the functions that [`rewrite`] inserts.
pub(super) fn add_functions(context: &mut Context<'_, '_>) -> Result<(), DeclarationError> {
    let used = Arc::new(AtomicU64::new(0));
    let charge = move |items: usize| {
        let before = used.fetch_add(items as u64, Ordering::Relaxed);
        let is_over = before.saturating_add(items as u64) > STEPS_MAX;
        let reason = || format!("the expression exceeds the limit of {STEPS_MAX} operations");
        if is_over { Err(ExecutionError::function_error(EACH, reason())) } else { Ok(()) }
    };
    OPERATORS.into_iter().try_for_each(|(_, name, function)| {
        let charge = charge.clone();
        context.add_function(name, move |left: Value, right: Value| match (left, right) {
            (Value::Int(left), Value::Float(right)) => function((left as f64).into(), right.into()),
            (Value::Float(left), Value::Int(right)) => function(left.into(), (right as f64).into()),
            (left, right) => {
                charge(length(&left) + length(&right))?;
                function(left, right)
            }
        })
    })?;
    context.add_function(EACH, move |items: Value| charge(length(&items)).map(|()| items))?;
    context.add_function(COPY, count_copies())
}

fn count_copies() -> RawFunction {
    let copied = AtomicUsize::new(0);
    Box::new(move |call| {
        let value = call.args.pop().ok_or(ExecutionError::invalid_argument_count(1, 0))?;
        let bytes = size(value.as_ref());
        if copied.fetch_add(bytes, Ordering::Relaxed) + bytes > COPIED_BYTES_MAX {
            let reason = format!(
                "the expression would copy more than {} MiB of values",
                COPIED_BYTES_MAX >> 20
            );
            return Err(ExecutionError::function_error(COPY, reason));
        }
        Ok(value)
    })
}

fn size(value: &dyn Val) -> usize {
    let content = if let Some(list) = value.downcast_ref::<CelList>() {
        list.inner().iter().map(|item| size(item.as_ref())).sum()
    } else if let Some(map) = value.downcast_ref::<CelMap>() {
        map.inner().iter().map(|(key, value)| size(key.inner()) + size(value.as_ref())).sum()
    } else if let Some(text) = value.downcast_ref::<CelString>() {
        text.inner().len()
    } else if let Some(bytes) = value.downcast_ref::<CelBytes>() {
        bytes.inner().len()
    } else {
        value.downcast_ref::<CelOptional>().and_then(CelOptional::option).map_or(0, size)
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
pub(super) fn rewrite(expression: &IdedExpr) -> IdedExpr {
    let mut expression = expression.clone();
    replace(&mut expression);
    expression
}

fn replace(expression: &mut IdedExpr) {
    match &mut expression.expr {
        Expr::Unspecified | Expr::Literal(_) | Expr::Ident(_) => {}
        Expr::Select(select) => replace(&mut select.operand),
        Expr::Call(call) => {
            let is_operator =
                |(operator, ..): &&(&str, &str, Function)| call.func_name == *operator;
            if let Some((_, name, _)) =
                OPERATORS.iter().find(is_operator).filter(|_| !appends_to_accumulator(call))
            {
                call.func_name = (*name).to_owned();
            }
            call.target.iter_mut().for_each(|target| replace(target));
            call.args.iter_mut().for_each(replace);
        }
        Expr::List(list) => list.elements.iter_mut().for_each(replace_copied),
        Expr::Map(map) => map.entries.iter_mut().for_each(|entry| replace_in(&mut entry.expr)),
        Expr::Struct(fields) => {
            fields.entries.iter_mut().for_each(|entry| replace_in(&mut entry.expr));
        }
        Expr::Comprehension(comprehension) => {
            let parts = [
                &mut comprehension.iter_range,
                &mut comprehension.accu_init,
                &mut comprehension.loop_cond,
            ];
            parts.into_iter().for_each(replace);
            [&mut comprehension.loop_step, &mut comprehension.result].into_iter().for_each(replace);
            wrap(&mut comprehension.iter_range, EACH);
        }
    }
}

fn replace_copied(expression: &mut IdedExpr) {
    replace(expression);
    // These are built in place, and their items are counted separately.
    if !matches!(expression.expr, Expr::List(_) | Expr::Map(_)) {
        wrap(expression, COPY);
    }
}

fn wrap(expression: &mut IdedExpr, function: &str) {
    let (id, inner) = (expression.id, std::mem::take(expression));
    let call = CallExpr { func_name: function.to_owned(), target: None, args: vec![inner] };
    *expression = IdedExpr { id, expr: Expr::Call(call) };
}

/// Whether this call appends to a loop's accumulator, which expressions cannot name. CEL does that
/// without copying.
fn appends_to_accumulator(call: &CallExpr) -> bool {
    let first = call.args.first().map(|first| &first.expr);
    matches!(first, Some(Expr::Ident(name)) if name.starts_with('@'))
}

fn replace_in(entry: &mut EntryExpr) {
    match entry {
        EntryExpr::StructField(field) => replace(&mut field.value),
        EntryExpr::MapEntry(entry) => {
            replace_copied(&mut entry.key);
            replace_copied(&mut entry.value);
        }
    }
}
