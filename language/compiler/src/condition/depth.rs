//! The bound on the depth of an expression, and the stack that CEL needs within it.
//!
//! CEL parses, evaluates and drops its trees by recursion, and a stack overflow cannot be caught.
//! The parser limits only brackets and `?:`, not chains such as `a[0][0]…` or `1+1+…`. So the
//! length of the text bounds the parser's recursion, and the parser gets a stack for the worst text
//! of that length. A tree that fails [`check`] is dropped on that stack too, so callers only ever
//! hold shallow trees.

use cel::common::ast::{EntryExpr, Expr, IdedEntryExpr, IdedExpr};

use super::ConditionError;

/// Deeper expressions are rejected. Each operator, index, field, call and pair of brackets counts
/// as a level.
pub(super) const DEPTH_MAX: u16 = 100;

/// Three times what the worst-case input needs in a debug build. Only touched pages cost memory.
const STACK_BYTES: usize = 64 << 20;

/// The stack size for a thread that evaluates many conditions. It leaves `STACK_BYTES` free beyond
/// the thread's own needs, so that no evaluation has to allocate a second stack.
pub const CONDITION_STACK_BYTES: usize = STACK_BYTES + (8 << 20);

/// Runs `work` with enough stack for any expression, regardless of the calling thread.
pub(super) fn with_stack<T>(work: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(STACK_BYTES, STACK_BYTES, work)
}

/// Rejects a tree that is too deep, without recursion.
pub(super) fn check(root: &IdedExpr) -> Result<(), ConditionError> {
    let mut level = vec![root];
    for _ in 0..DEPTH_MAX {
        level = level.into_iter().flat_map(children).collect();
        if level.is_empty() {
            return Ok(());
        }
    }
    Err(ConditionError::TooDeep)
}

pub(super) fn children(parent: &IdedExpr) -> Vec<&IdedExpr> {
    match &parent.expr {
        Expr::Unspecified | Expr::Literal(_) | Expr::Ident(_) => Vec::new(),
        Expr::Select(select) => vec![&*select.operand],
        Expr::Call(call) => call
            .target
            .as_deref()
            .into_iter()
            .chain(&call.args)
            .collect(),
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Map(map) => map.entries.iter().flat_map(entry_children).collect(),
        Expr::Struct(fields) => fields.entries.iter().flat_map(entry_children).collect(),
        Expr::Comprehension(comprehension) => {
            vec![
                &comprehension.iter_range,
                &comprehension.accu_init,
                &comprehension.loop_cond,
                &comprehension.loop_step,
                &comprehension.result,
            ]
        }
    }
}

fn entry_children(entry: &IdedEntryExpr) -> Vec<&IdedExpr> {
    match &entry.expr {
        EntryExpr::StructField(field) => vec![&field.value],
        EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::limits::CONDITION_BYTES_MAX;
    use dagmar_types::scope::Scope;

    use super::*;
    use crate::condition::{ConditionBindings, ConditionEvaluator, EvaluationError, parse};

    /// Each kind of nesting as a repeated prefix, a core, and a repeated suffix.
    const NESTINGS: [(&str, &str, &str); 20] = [
        ("", "params.x", "[0]"),
        ("params.x[", "0", "]"),
        ("", "params", ".a"),
        ("", "params.x", ".f()"),
        ("dyn(", "true", ")"),
        ("", "[1]", ".map(x,x)"),
        ("", "[1]", ".map(x,[x])"),
        ("[1].all(x,", "true", ")"),
        ("true?true:", "true", ""),
        ("!(", "true", ")"),
        ("-(", "1", ")"),
        ("[", "1", "]"),
        ("{1:", "1", "}"),
        ("{", "1", ":1}"),
        ("a{b:", "1", "}"),
        ("(", "true", ")"),
        ("", "1", "+1"),
        ("", "1", "<1"),
        ("", "1", " in[]"),
        // Naive bracket counting would mistake the one in the string for the closing one.
        ("(')'+", "''", ")"),
    ];

    fn nested((prefix, core, suffix): (&str, &str, &str), levels: usize) -> String {
        format!("{}{core}{}", prefix.repeat(levels), suffix.repeat(levels))
    }

    fn max_levels((prefix, core, suffix): (&str, &str, &str)) -> usize {
        (CONDITION_BYTES_MAX - core.len()) / (prefix.len() + suffix.len())
    }

    /// The stack of the caller must not matter.
    fn with_small_stack(test: impl FnOnce()) {
        stacker::grow(256 << 10, test);
    }

    #[test]
    fn every_kind_of_nesting_is_bounded() {
        with_small_stack(|| {
            for nesting in NESTINGS {
                for levels in [usize::from(DEPTH_MAX) + 2, max_levels(nesting)] {
                    let error = parse(&nested(nesting, levels)).err();
                    assert_eq!(
                        error,
                        Some(ConditionError::TooDeep),
                        "{levels} of {nesting:?}"
                    );
                }
            }
            // The worst case: the longest chain inside the most brackets.
            let chain = nested(("", "1", "+1"), 1_840);
            assert_eq!(
                parse(&nested(("{1:", &chain, "}"), 100)).err(),
                Some(ConditionError::TooDeep)
            );
        });
    }

    #[test]
    fn the_deepest_expressions_that_are_accepted_can_be_evaluated() {
        let bindings = ConditionBindings {
            parameters: &Scope::default(),
            states: &[],
            has_failure: false,
        };
        with_small_stack(|| {
            for nesting in NESTINGS {
                let levels: Vec<usize> = (1..=usize::from(DEPTH_MAX) + 2).collect();
                let max = levels.partition_point(|depth| parse(&nested(nesting, *depth)).is_ok());
                assert!(max >= 30, "{max} of {nesting:?}");
                let result =
                    ConditionEvaluator::default().evaluate(&nested(nesting, max), &bindings);
                let too_deep = EvaluationError::Invalid(ConditionError::TooDeep);
                assert_ne!(result, Err(too_deep), "{nesting:?}");
            }

            // The value is much deeper than the expression.
            let wrap = format!(".map(x,{})", nested(("[", "x", "]"), 45));
            let deep = format!("[1]{}.map(x,x==x)==[true]", wrap.repeat(40));
            assert_eq!(
                ConditionEvaluator::default().evaluate(&deep, &bindings),
                Ok(true)
            );
        });
    }

    #[test]
    fn deep_expressions_with_syntax_errors_are_rejected() {
        with_small_stack(|| {
            for token in [
                "(", "[", "{", "a(", "a[", "1?", "1+", "a.", "[0]", "!-", "-!(", ")(",
            ] {
                let text = token.repeat((CONDITION_BYTES_MAX - 1) / token.len()) + "(";
                assert!(parse(&text).is_err(), "{token}");
            }
        });
    }

    #[test]
    fn long_expressions_that_are_not_deep_are_accepted() {
        let bindings = ConditionBindings {
            parameters: &Scope::default(),
            states: &[],
            has_failure: false,
        };
        let evaluate = |text: String| ConditionEvaluator::default().evaluate(&text, &bindings);
        assert_eq!(evaluate(["1==1"; 600].join("&&")), Ok(true));
        assert_eq!(
            evaluate(format!("0 in [{}0]", "-1,".repeat(1_000))),
            Ok(true)
        );
        assert_eq!(
            evaluate(format!("'{}' != ''", "([{?".repeat(500))),
            Ok(true)
        );
        assert_eq!(evaluate("!".repeat(2_000) + "true"), Ok(true));

        let too_long = format!("'{}' != ''", "x".repeat(CONDITION_BYTES_MAX));
        assert_eq!(
            evaluate(too_long).unwrap_err().to_string(),
            "the expression is longer than 4096 bytes"
        );
    }
}
