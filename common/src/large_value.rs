//! Large values: the text is stored in the catalog and replaced by a small reference object.
//!
//! Only the worker that runs a task, and the leader when it must inspect a value, read the text. So
//! neither the log nor the state machine grows with the size of step outputs.

use std::sync::Arc;

use crate::error::{Code, Error};
use crate::ids::Digest;
use crate::output::OutputKind;
use crate::scope::Scope;
use crate::value::Value;

/// The prefix of a reference. Inside a string its quotes would be escaped, so it cannot occur
/// there.
const REFERENCE_PREFIX: &str = "{\"dagmar_value\": \"";
const HASH_LENGTH: usize = 64;

/// The reference to a value's text in the catalog.
pub fn reference(digest: Digest, bytes: usize) -> Value {
    Value::from_raw_json(format!("{REFERENCE_PREFIX}{digest}\", \"bytes\": {bytes}}}"))
}

/// The digest if the whole value is a reference.
pub fn as_reference(value: &Value) -> Option<Digest> {
    let (start, end, digest) = find_reference(value.raw_json())?;
    (start == 0 && end == value.raw_json().len()).then_some(digest)
}

/// The digests of all references in a value, such as the list of a map's results.
pub fn references_in(value: &Value) -> Vec<Digest> {
    let (mut rest, mut digests) = (value.raw_json(), Vec::new());
    while let Some((_, end, digest)) = find_reference(rest) {
        digests.push(digest);
        rest = &rest[end..];
    }
    digests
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

/// Resolves all references in a value. A value without references is returned unchanged.
pub fn resolve<E>(
    value: &Value,
    read: &mut dyn FnMut(Digest) -> Result<String, E>,
) -> Result<Value, E> {
    let (mut rest, mut out) = (value.raw_json(), String::new());
    while let Some((start, end, digest)) = find_reference(rest) {
        out.push_str(&rest[..start]);
        out.push_str(&read(digest)?);
        rest = &rest[end..];
    }
    if out.is_empty() {
        return Ok(value.clone());
    }
    out.push_str(rest);
    Ok(Value::from_raw_json(out))
}

/// Resolves the references in each parameter that `is_selected` accepts.
pub fn resolve_scope<E>(
    scope: &Scope,
    is_selected: impl Fn(&str) -> bool,
    read: &mut dyn FnMut(Digest) -> Result<String, E>,
) -> Result<Scope, E> {
    let mut resolved = scope.clone();
    for (name, value) in scope.flatten() {
        if is_selected(&name) && find_reference(value.raw_json()).is_some() {
            let overlay = resolved.overlay.with(&name, u32::MAX, resolve(&value, read)?);
            resolved = Scope { overlay, base: resolved.base };
        }
    }
    Ok(resolved)
}

/// Start, end and digest of the next reference.
fn find_reference(json: &str) -> Option<(usize, usize, Digest)> {
    let mut from = 0;
    loop {
        let start = from + json[from..].find(REFERENCE_PREFIX)?;
        let hash = start + REFERENCE_PREFIX.len();
        let digest = json.get(hash..hash + HASH_LENGTH).and_then(Digest::from_hex);
        let end = json[hash..].find('}').map(|end| hash + end + 1);
        if let (Some(digest), Some(end)) = (digest, end) {
            return Some((start, end, digest));
        }
        // A user's object that only resembles a reference.
        from = hash;
    }
}

/// Reads a text from the catalog.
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
        let stored: Vec<(Digest, &str)> =
            texts.iter().map(|text| (Digest::of(text.as_bytes()), *text)).collect();
        let [one, two] = [0, 1].map(|index| reference(stored[index].0, texts[index].len()));
        let mut read = |requested| {
            let entry = stored.iter().find(|(text, _)| *text == requested);
            entry.map(|(_, text)| (*text).to_owned()).ok_or("missing blob")
        };
        assert_eq!(as_reference(&one), Some(stored[0].0));
        assert_eq!(resolve(&one, &mut read).as_ref().map(Value::raw_json), Ok(texts[0]));
        let list = Value::from_raw_json(format!("[{}, 3, {}]", one.raw_json(), two.raw_json()));
        assert_eq!((as_reference(&list), references_in(&list).len()), (None, 2));
        let expected = "[[1, 2], 3, \"a } b\"]";
        assert_eq!(resolve(&list, &mut read).as_ref().map(Value::raw_json), Ok(expected));
        assert!(Value::parse(list.raw_json()).is_ok_and(|parsed| parsed == list));
        let dangling = reference(Digest::default(), 7);
        assert_eq!(resolve(&dangling, &mut read), Err("missing blob"));
    }

    #[test]
    fn user_values_that_resemble_references_are_unchanged() {
        for text in [r#"{"dagmar_value": "x"}"#, r#""{\"dagmar_value\": \"""#, "{}"] {
            let value = Value::parse(text).expect("valid JSON");
            assert!(references_in(&value).is_empty());
            assert_eq!(resolve(&value, &mut |_| Err(())), Ok(value));
        }
    }
}
