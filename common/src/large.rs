//! Large values: their text lies in the catalog, and a small object stands in its place.
//!
//! Only the worker that runs a task, and the leader where it must look at a value, read the text.
//! So neither the log nor the state machine grows with what steps hand on.

use std::sync::Arc;

use crate::data::DataFile;
use crate::error::{Code, Error};
use crate::ids::Digest;
use crate::output::OutputKind;
use crate::value::Value;
use crate::view::Scope;

/// The beginning of the object. In a string its quotes would have backslashes, so this text never
/// stands anywhere else in a value.
const MARK: &str = "{\"dagmar_value\": \"";
const HASH_LENGTH: usize = 64;

/// The object that stands for the text of a value in the catalog.
pub fn reference(text: Digest, bytes: usize) -> Value {
    Value::from_spelled(format!("{MARK}{text}\", \"bytes\": {bytes}}}"))
}

/// The text that a whole value stands for; None for any other value.
pub fn text_of(value: &Value) -> Option<Digest> {
    let (start, end, text) = next(value.spelled())?;
    (start == 0 && end == value.spelled().len()).then_some(text)
}

/// The texts that stand in a value, such as a list of what the items of a map have returned.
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
pub fn texts_for(scope: &Scope) -> Vec<Digest> {
    let mut found = Vec::new();
    scope.each(&mut |name, value| {
        if !OutputKind::File.matches(name) {
            found.extend(texts_in(value));
        }
    });
    found
}

/// The value with all of its texts. One without references is returned as it is.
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

/// The scope with the whole value of each parameter that `is_wanted`.
pub fn whole_scope<E>(
    scope: &Scope,
    is_wanted: impl Fn(&str) -> bool,
    read: &mut dyn FnMut(Digest) -> Result<String, E>,
) -> Result<Scope, E> {
    let mut whole_scope = scope.clone();
    for (name, value) in scope.flatten() {
        if is_wanted(&name) && next(value.spelled()).is_some() {
            let over = whole_scope.overlay.with(&name, u32::MAX, whole(&value, read)?);
            whole_scope = Scope { overlay: over, base: whole_scope.base };
        }
    }
    Ok(whole_scope)
}

/// Start, end and text of the next reference.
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
        // An object of the user that only looks alike.
        from = hash;
    }
}

/// Reads a text from the catalog.
pub type Read = Arc<dyn Fn(Digest) -> Result<String, Error> + Send + Sync>;

/// The reader where there is no catalog.
pub fn no_texts() -> Read {
    Arc::new(|text| Err(Error::new(Code::NotFound, format!("there is no store with {text}"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_come_back_wherever_they_stand() {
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
    fn values_of_users_that_look_alike_stay() {
        for text in [r#"{"dagmar_value": "x"}"#, r#""{\"dagmar_value\": \"""#, "{}"] {
            let value = Value::parse(text).expect("it is JSON");
            assert!(texts_in(&value).is_empty());
            assert_eq!(whole(&value, &mut |_| Err(())), Ok(value));
        }
    }
}
