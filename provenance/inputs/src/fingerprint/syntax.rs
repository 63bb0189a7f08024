//! Parses untrusted source, and hashes syntax trees.
//!
//! Hashing the tree instead of the text ignores comments and formatting. That is safe only if
//! different programs have different trees, so a source that the parser may read differently from
//! Python is rejected. So is one that is deep enough to overflow the stack.

use std::hash::{Hash, Hasher};

use dagmar_types::ids::{Digest, Sha256};
use ruff_python_ast::visitor::{Visitor, walk_expr};
use ruff_python_ast::{Expr, Stmt};

use crate::fingerprint::SOURCE_BYTES_MAX;

/// The parser limits nested brackets and blocks, but not chains such as `1 + 1 + …`.
const DEPTH_MAX: usize = 400;
const STACK_BYTES: usize = 16 << 20;
/// Even a tree that exceeds [`DEPTH_MAX`] must be dropped, which recurses once for each level. So
/// the stack grows with the source. Untouched stack costs no memory.
const STACK_BYTES_PER_SOURCE_BYTE: usize = 256;

/// Calls `visit` with the statements of a module, on a stack that allows recursion over them.
/// None unless the tree certainly has the meaning that Python gives to the source.
pub fn with_statements<T>(source: &[u8], visit: impl FnOnce(&[Stmt]) -> T) -> Option<T> {
    let text = str::from_utf8(source)
        .ok()
        .filter(|text| text.len() as u64 <= SOURCE_BYTES_MAX)?;
    if text.contains('\0') || declares_other_encoding(text) || may_have_surrogates(text) {
        return None;
    }

    stacker::grow(
        STACK_BYTES + text.len() * STACK_BYTES_PER_SOURCE_BYTE,
        || {
            let parsed = ruff_python_parser::parse_module(text).ok()?;
            let mut depth = Depth::default();
            depth.visit_body(parsed.suite());
            (!depth.is_exceeded).then(|| visit(parsed.suite()))
        },
    )
}

/// PEP 263: a comment in the first two lines can change the meaning of every string.
fn declares_other_encoding(text: &str) -> bool {
    let lines = text.lines().take(2).filter_map(|line| line.split_once('#'));
    let mut declared = lines.flat_map(|(_, comment)| comment.split("coding").skip(1));
    declared.any(|rest| {
        let Some(rest) = rest.strip_prefix([':', '=']) else {
            return false;
        };
        let is_name = |c: &char| c.is_alphanumeric() || "-_.".contains(*c);
        let name: String = rest.trim_start().chars().take_while(is_name).collect();
        !matches!(&*name.to_lowercase(), "utf-8" | "utf_8" | "utf8")
    })
}

/// The parser gives all escapes from `\ud800` to `\udfff` the same value.
fn may_have_surrogates(text: &str) -> bool {
    ["\\ud", "\\uD", "\\U0000d", "\\U0000D"]
        .iter()
        .any(|escape| text.contains(escape))
}

#[derive(Default)]
struct Depth {
    current: usize,
    is_exceeded: bool,
}

impl Visitor<'_> for Depth {
    fn visit_expr(&mut self, expr: &Expr) {
        self.is_exceeded |= self.current == DEPTH_MAX;
        if !self.is_exceeded {
            self.current += 1;
            walk_expr(self, expr);
            self.current -= 1;
        }
    }
}

/// The SHA-256 of the bytes that a value's `Hash` writes, which differ for unequal values.
///
/// Those bytes may change with the version of Rust or of the parser. That is safe: fingerprints are
/// compared only for modules that were edited, and a mismatch just reruns the step once.
pub fn digest(value: &impl Hash) -> Digest {
    struct Sink(Sha256);

    impl Hasher for Sink {
        fn write(&mut self, bytes: &[u8]) {
            self.0.update(bytes);
        }

        fn finish(&self) -> u64 {
            let Digest(hash) = self.0.clone().finish();
            u64::from_le_bytes(std::array::from_fn(|index| hash[index]))
        }
    }

    let mut sink = Sink(Sha256::new());
    value.hash(&mut sink);
    sink.0.finish()
}
