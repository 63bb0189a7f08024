//! Large values: the text is stored in the catalog and replaced by a small reference object.
//!
//! Only the worker that runs a task, and the leader when it must inspect a value, read the text. So
//! neither the log nor the state machine grows with the size of step outputs.
//!
//! A reference looks like `{"dagmar_value": "HASH", "bytes": 123456}`.

use std::cell::Cell;
use std::sync::Arc;

use crate::data;
use crate::error::{Code, Error};
use crate::ids::Digest;
use crate::limits::{
    ENVIRONMENT_VALUE_BYTES_MAX, LARGE_VALUE_BYTES, RESOLVED_BYTES_MAX, VALUES_BYTES_MAX,
};
use crate::output::OutputKind;
use crate::scope::Scope;
use crate::value::Value;

/// The prefix of a reference. Inside a string its quotes would be escaped, so it cannot occur
/// there.
pub const REFERENCE_PREFIX: &str = "{\"dagmar_value\": \"";
const HASH_LENGTH: usize = 64;

/// The reference to a value's text in the catalog.
pub fn reference(digest: Digest, bytes: usize) -> Value {
    Value::from_raw_json(format!(
        "{REFERENCE_PREFIX}{digest}\", \"bytes\": {bytes}}}"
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
    // References of all kinds start like this. Inside a stored text they would not be resolved, or
    // would be compared by the location of their data instead of its content.
    const ANY_REFERENCE: &str = "{\"dagmar_";

    let text = value.raw_json();
    if !is_long(value) || text.contains(ANY_REFERENCE) {
        return None;
    }
    Some(Digest::of(text.as_bytes()))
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
    let found = find_reference(value.raw_json())?;
    (found.start == 0 && found.end == value.raw_json().len()).then_some(found.digest)
}

/// The digests of all references in a value, such as the list of a map's results.
pub fn references_in(value: &Value) -> Vec<Digest> {
    let digests = parts(value).filter_map(|part| match part {
        Part::Stored(digest) => Some(digest),
        Part::Inline(_) => None,
    });
    digests.collect()
}

pub fn has_references(value: &Value) -> bool {
    find_reference(value.raw_json()).is_some()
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
    let mut rest = value.raw_json();
    // A match yields two parts: the text before the reference now, and its digest on the next call.
    let mut stored = None;
    std::iter::from_fn(move || {
        if let Some(digest) = stored.take() {
            return Some(Part::Stored(digest));
        }
        if rest.is_empty() {
            return None;
        }
        let Some(FoundReference { start, end, digest }) = find_reference(rest) else {
            return Some(Part::Inline(std::mem::take(&mut rest)));
        };

        let inline = &rest[..start];
        rest = &rest[end..];
        stored = Some(digest);
        Some(Part::Inline(inline))
    })
}

/// The length that the references in a value claim for their texts together.
pub fn claimed_bytes(value: &Value) -> usize {
    let mut json = value.raw_json();
    let mut total: usize = 0;
    while let Some(found) = find_reference(json) {
        let number = json[found.start..found.end - 1].rsplit(' ').next();
        let bytes = number.and_then(|number| number.parse().ok());
        total = total.saturating_add(bytes.unwrap_or(usize::MAX));
        json = &json[found.end..];
    }
    total
}

/// The texts that a task needs from the catalog before it starts.
pub fn references_in_scope(scope: &Scope) -> Vec<Digest> {
    let mut digests = Vec::new();
    scope.for_each(&mut |name, value| {
        if !OutputKind::File.matches(name) {
            digests.extend(references_in(value));
        }
    });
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

/// A reference, and its byte range in a JSON text.
struct FoundReference {
    start: usize,
    end: usize,
    digest: Digest,
}

fn find_reference(json: &str) -> Option<FoundReference> {
    let mut from = 0;
    loop {
        let start = from + json[from..].find(REFERENCE_PREFIX)?;
        let hash_start = start + REFERENCE_PREFIX.len();
        if let Some(digest) = json
            .get(hash_start..hash_start + HASH_LENGTH)
            .and_then(Digest::from_hex)
        {
            let end = hash_start + json[hash_start..].find('}')? + 1;
            return Some(FoundReference { start, end, digest });
        }
        // A user's object that only resembles a reference.
        from = hash_start;
    }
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
