//! Large values: the text is stored in the catalog and replaced by a small reference object.
//!
//! Only the worker that runs a task, and the leader when it must inspect a value, read the text. So
//! neither the log nor the state machine grows with the size of step outputs.

use std::sync::Arc;

use crate::data::DataFile;
use crate::error::{Code, Error};
use crate::ids::Digest;
use crate::output::OutputKind;
use crate::value::Value;
use crate::view::Scope;

/// The prefix of a reference. Inside a string its quotes would be escaped, so it cannot occur
/// there.
const MARK: &str = "{\"dagmar_value\": \"";
const HASH_LENGTH: usize = 64;

/// The reference to a value's text in the catalog.
pub fn reference(text: Digest, bytes: usize) -> Value {
    Value::from_spelled(format!("{MARK}{text}\", \"bytes\": {bytes}}}"))
}

/// The digest if the whole value is a reference.
pub fn text_of(value: &Value) -> Option<Digest> {
    let (start, end, text) = next(value.spelled())?;
    (start == 0 && end == value.spelled().len()).then_some(text)
}

/// The digests of all references in a value, such as the list of a map's results.
pub fn texts_in(value: &Value) -> Vec<Digest> {
    let (mut rest, mut found) = (value.spelled(), Vec::new());
    while let Some((_, end, text)) = next(rest) {
        found.push(text);
        rest = &rest[end..];
    }
    found
}

/// The blobs of an output: the content of a file, or the texts of a value.
pub fn blobs_of(name: &str, value: &Value) -> Vec<Digest> {
    if OutputKind::File.matches(name) {
        let file = DataFile::read(name, value).filter(|file| file.is_stored);
        file.into_iter().map(|file| file.blob).collect()
    } else {
        texts_in(value)
    }
}

/// The texts that a task needs from the catalog before it starts.
pub fn references_for(scope: &Scope) -> Vec<Digest> {
    let mut found = Vec::new();
    scope.each(&mut |name, value| {
        if !OutputKind::File.matches(name) {
            found.extend(texts_in(value));
        }
    });
    found
}

/// Resolves all references in a value. A value without references is returned unchanged.
pub fn whole<E>(
    value: &Value,
    read: &mut dyn FnMut(Digest) -> Result<String, E>,
) -> Result<Value, E> {
    let (mut rest, mut out) = (value.spelled(), String::new());
    while let Some((start, end, text)) = next(rest) {
        out.push_str(&rest[..start]);
        out.push_str(&read(text)?);
        rest = &rest[end..];
    }
    if out.is_empty() {
        return Ok(value.clone());
    }
    out.push_str(rest);
    Ok(Value::from_spelled(out))
}

/// Resolves the references in each parameter that `is_wanted` selects.
pub fn resolve_scope<E>(
    scope: &Scope,
    is_wanted: impl Fn(&str) -> bool,
    read: &mut dyn FnMut(Digest) -> Result<String, E>,
) -> Result<Scope, E> {
    let mut resolve_scope = scope.clone();
    for (name, value) in scope.flatten() {
        if is_wanted(&name) && next(value.spelled()).is_some() {
            let over = resolve_scope.overlay.with(&name, u32::MAX, whole(&value, read)?);
            resolve_scope = Scope { overlay: over, base: resolve_scope.base };
        }
    }
    Ok(resolve_scope)
}

/// Start, end and digest of the next reference.
fn next(spelled: &str) -> Option<(usize, usize, Digest)> {
    let mut from = 0;
    loop {
        let start = from + spelled[from..].find(MARK)?;
        let hash = start + MARK.len();
        let text = spelled.get(hash..hash + HASH_LENGTH).and_then(Digest::from_hex);
        let end = spelled[hash..].find('}').map(|end| hash + end + 1);
        if let (Some(text), Some(end)) = (text, end) {
            return Some((start, end, text));
        }
        // A user's object that only resembles a reference.
        from = hash;
    }
}

/// Reads a text from the catalog.
pub type Read = Arc<dyn Fn(Digest) -> Result<String, Error> + Send + Sync>;

/// The reader where there is no catalog.
pub fn no_catalog() -> Read {
    Arc::new(|text| Err(Error::new(Code::NotFound, format!("there is no store with {text}"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_resolved_at_any_position() {
        let texts = ["[1, 2]", "\"a } b\""];
        let stored: Vec<(Digest, &str)> =
            texts.iter().map(|text| (Digest::of(text.as_bytes()), *text)).collect();
        let [one, two] = [0, 1].map(|at| reference(stored[at].0, texts[at].len()));
        let mut read = |wanted| {
            let found = stored.iter().find(|(text, _)| *text == wanted);
            found.map(|(_, text)| (*text).to_owned()).ok_or("it is gone")
        };
        assert_eq!(text_of(&one), Some(stored[0].0));
        assert_eq!(whole(&one, &mut read).as_ref().map(Value::spelled), Ok(texts[0]));
        let list = Value::from_spelled(format!("[{}, 3, {}]", one.spelled(), two.spelled()));
        assert_eq!((text_of(&list), texts_in(&list).len()), (None, 2));
        let expected = "[[1, 2], 3, \"a } b\"]";
        assert_eq!(whole(&list, &mut read).as_ref().map(Value::spelled), Ok(expected));
        assert!(Value::parse(list.spelled()).is_ok_and(|parsed| parsed == list));
        let gone = reference(Digest::default(), 7);
        assert_eq!(whole(&gone, &mut read), Err("it is gone"));
    }

    #[test]
    fn user_values_that_resemble_references_are_unchanged() {
        for text in [r#"{"dagmar_value": "x"}"#, r#""{\"dagmar_value\": \"""#, "{}"] {
            let value = Value::parse(text).expect("it is JSON");
            assert!(texts_in(&value).is_empty());
            assert_eq!(whole(&value, &mut |_| Err(())), Ok(value));
        }
    }
}
