//! Large values: the text is stored in the catalog and replaced by a small reference object.
//!
//! Only the worker that runs a task, and the leader when it must inspect a value, read the text. So
//! neither the log nor the state machine grows with the size of step outputs.
//!
//! A reference looks like `{"dagmar_value": "HASH", "bytes": 123456}`.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use crate::error::{Code, Error};
use crate::ids::Digest;
use crate::limits::{
    ENVIRONMENT_VALUE_BYTES_MAX, LARGE_VALUE_BYTES, RESOLVED_BYTES_MAX, VALUES_BYTES_MAX,
};
use crate::scope::Scope;
use crate::tagged::Tag;
use crate::value::Value;
use crate::{data, json_scan};

/// The reference to a value's text in the catalog.
pub fn reference(digest: Digest, bytes: usize) -> Value {
    Value::from_raw_json(format!(
        r#"{{"{}": "{digest}", "bytes": {bytes}}}"#,
        Tag::LargeValue.key()
    ))
}

/// Whether a value is too long for variables and placeholders, but not too long for the catalog.
pub fn is_long(value: &Value) -> bool {
    let bytes = value.raw_json().len();
    bytes > ENVIRONMENT_VALUE_BYTES_MAX && bytes <= VALUES_BYTES_MAX
}

/// The blob to which a leader may copy a long value of its state, so that it can send workers a
/// reference instead of the text. None if the value has to be sent as it is.
pub fn copy_digest(value: &Value) -> Option<Digest> {
    // Inside a stored text, references would not be resolved, or would be compared by the location
    // of their data instead of its content.
    let may_be_copied = is_long(value) && value.is_plain();
    may_be_copied.then(|| Digest::of(value.raw_json().as_bytes()))
}

/// A form for comparisons, which is the same for a value and for the reference to its copy. One
/// attempt of a step may get the value, and the next one the reference; see [`copy_digest`].
pub fn comparable(value: &Value) -> Value {
    match copy_digest(value) {
        Some(digest) => reference(digest, value.raw_json().len()),
        None => value.clone(),
    }
}

/// A hash of a value's text in which it does not count where a file is stored. A long text is hashed
/// as it is, because it may arrive either as a text or as a reference to that text.
pub fn identity_hash(text: &str) -> Digest {
    if text.len() > LARGE_VALUE_BYTES {
        return Digest::of(text.as_bytes());
    }
    let value = Value::from_raw_json(text);
    as_reference(&value).unwrap_or_else(|| Digest::of(data::identity(&value).raw_json().as_bytes()))
}

/// The digest if the whole value is a reference.
pub fn as_reference(value: &Value) -> Option<Digest> {
    let found = find_references(value).next()?;
    (found.range.len() == value.raw_json().len()).then_some(found.digest)
}

/// The digests of all references in a value, such as the list of a map's results.
pub fn references_in(value: &Value) -> Vec<Digest> {
    find_references(value).map(|found| found.digest).collect()
}

pub fn has_references(value: &Value) -> bool {
    find_references(value).next().is_some()
}

/// A part of the text of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part<'a> {
    Inline(&'a str),
    /// A complete JSON value in the catalog.
    Stored(Digest),
}

/// Splits a value at its references: `[1, REFERENCE]` gives `[1, `, a stored text, and `]`. Joining
/// the texts of the parts resolves the value.
pub fn parts(value: &Value) -> impl Iterator<Item = Part<'_>> {
    let json = value.raw_json();
    let mut parts = Vec::new();
    let mut end = 0;
    for FoundReference { range, digest, .. } in find_references(value) {
        parts.extend([Part::Inline(&json[end..range.start]), Part::Stored(digest)]);
        end = range.end;
    }
    if end < json.len() {
        parts.push(Part::Inline(&json[end..]));
    }
    parts.into_iter()
}

/// The length that the references in a value claim for their texts together.
pub fn claimed_bytes(value: &Value) -> usize {
    let claims = find_references(value).map(|found| found.bytes);
    claims.fold(0, usize::saturating_add)
}

/// The texts that a task needs from the catalog before it starts.
pub fn references_in_scope(scope: &Scope) -> Vec<Digest> {
    let mut digests = Vec::new();
    scope.for_each(&mut |_, value| digests.extend(references_in(value)));
    digests
}

/// Limits the text that is read for one step or one evaluation.
///
/// A small value can repeat a reference many times, and the `bytes` in a reference can be forged.
/// So every read is charged, with the actual length of its text.
#[derive(Debug)]
pub struct ValueBudget {
    max_bytes: usize,
    used_bytes: Cell<usize>,
}

impl Default for ValueBudget {
    fn default() -> Self {
        ValueBudget::new(RESOLVED_BYTES_MAX)
    }
}

impl ValueBudget {
    pub fn new(max_bytes: usize) -> Self {
        ValueBudget {
            max_bytes,
            used_bytes: Cell::new(0),
        }
    }

    /// Reads the text of one large value.
    pub fn read(&self, digest: Digest, read: ReadText<'_>) -> Result<String, Error> {
        let text = read(digest)?;
        self.used_bytes
            .set(self.used_bytes.get().saturating_add(text.len()));
        if self.used_bytes.get() > self.max_bytes {
            let limit = self.max_bytes >> 20;
            let message = format!("the values that this step uses exceed the limit of {limit} MiB");
            return Err(Error::new(Code::BadProject, message).with_help(
                "return large data as files, or pass only the needed values with `with`",
            ));
        }
        Ok(text)
    }

    /// Resolves all references in a value, in memory. A daemon goes through [`parts`] instead.
    pub fn resolve(&self, value: &Value, read: ReadText<'_>) -> Result<Value, Error> {
        if !has_references(value) {
            return Ok(value.clone());
        }
        let mut text = String::new();
        for part in parts(value) {
            match part {
                Part::Inline(inline) => text.push_str(inline),
                Part::Stored(digest) => text.push_str(&self.read(digest, read)?),
            }
        }
        Ok(Value::from_raw_json(text))
    }
}

/// A reference, and its place in the text of a value.
struct FoundReference {
    range: Range<usize>,
    digest: Digest,
    /// The length of the text, which can be forged.
    bytes: usize,
}

/// Leaves out the objects of users that only resemble a reference.
fn find_references(value: &Value) -> impl Iterator<Item = FoundReference> {
    value
        .tagged(&[Tag::LargeValue])
        .filter_map(|(range, object)| {
            let json = json_scan::parse_reference(object)?;
            Some(FoundReference {
                range,
                digest: Digest::from_hex(json[Tag::LargeValue.key()].as_str()?)?,
                bytes: json["bytes"]
                    .as_u64()
                    .map_or(usize::MAX, |bytes| bytes as usize),
            })
        })
}

/// Reads a text from the catalog.
pub type ReadText<'a> = &'a dyn Fn(Digest) -> Result<String, Error>;

/// A [`ReadText`] that threads can share.
pub type LargeValueReader = Arc<dyn Fn(Digest) -> Result<String, Error> + Send + Sync>;

/// The reader where there is no catalog.
pub fn no_catalog() -> LargeValueReader {
    Arc::new(|digest| {
        Err(Error::new(
            Code::NotFound,
            format!("cannot read blob {digest}: no catalog is available"),
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_resolved_at_any_position() {
        let texts = ["[1, 2]", "\"a } b\""];
        let stored: Vec<(Digest, &str)> = texts
            .iter()
            .map(|text| (Digest::of(text.as_bytes()), *text))
            .collect();
        let [one, two] = [0, 1].map(|index| reference(stored[index].0, texts[index].len()));
        let missing = Error::new(Code::NotFound, "missing blob");
        let read = |requested| {
            let entry = stored.iter().find(|(text, _)| *text == requested);
            entry
                .map(|(_, text)| (*text).to_owned())
                .ok_or(missing.clone())
        };

        let resolve = |value: &Value| ValueBudget::default().resolve(value, &read);
        assert_eq!(as_reference(&one), Some(stored[0].0));
        assert_eq!(resolve(&one).as_ref().map(Value::raw_json), Ok(texts[0]));

        let list = Value::from_raw_json(format!("[{}, 3, {}]", one.raw_json(), two.raw_json()));
        assert_eq!((as_reference(&list), references_in(&list).len()), (None, 2));
        let expected = "[[1, 2], 3, \"a } b\"]";
        assert_eq!(resolve(&list).as_ref().map(Value::raw_json), Ok(expected));
        assert!(Value::parse(list.raw_json()).is_ok_and(|parsed| parsed == list));

        let dangling = reference(Digest::default(), 7);
        assert_eq!(resolve(&dangling), Err(missing.clone()));
    }

    #[test]
    fn the_budget_counts_every_reference_at_its_real_size() {
        let read = |_| Ok("1".repeat(1 << 20));
        let understated = reference(Digest::default(), 1);
        let budget = ValueBudget::new(2 << 20);
        assert!(budget.resolve(&understated, &read).is_ok());
        assert!(budget.resolve(&understated, &read).is_ok());
        let error = budget.resolve(&understated, &read).unwrap_err();
        assert_eq!(
            error.message,
            "the values that this step uses exceed the limit of 2 MiB"
        );
    }

    #[test]
    fn user_values_that_resemble_references_are_unchanged() {
        for text in [
            r#"{"dagmar_value": "x"}"#,
            r#""{\"dagmar_value\": \"""#,
            "{}",
        ] {
            let value = Value::parse(text).expect("valid JSON");
            assert!(references_in(&value).is_empty());
            assert_eq!(
                ValueBudget::default().resolve(&value, &*no_catalog()),
                Ok(value)
            );
        }
    }
}
