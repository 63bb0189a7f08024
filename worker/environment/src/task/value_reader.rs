//! Reads the large values of a step, one stored text at a time.
//!
//! A value can hold references to JSON texts in the blob store. It can refer to the same text many
//! times, so a small value can expand to any size. The expanded value is therefore never in memory
//! as a whole, and texts are not cached.

use std::cell::RefCell;
use std::collections::HashSet;

use dagmar_daemon::turns::{Turn, Turns};
use dagmar_types::data::{self, DataRef};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;
use dagmar_types::large_value::{self, Part};
use dagmar_types::lease::StartTrial;
use dagmar_types::limits::ENVIRONMENT_VALUE_BYTES_MAX;
use dagmar_types::namespace::Namespace;
use dagmar_types::value::Value;

use crate::host::limits::REPEATED_VALUES_BYTES_MAX;

/// Lets only one thread of the worker have a stored text in memory. All namespaces wait for it, so
/// its holder must not wait for a step or for the network.
static STORED_TEXT: Turns = Turns::new(1);
/// Lets each namespace keep one long [`DataList`] in memory while its data is fetched. `Turns`
/// gives a namespace one turn at a time; the total is unlimited, so that a slow download delays no
/// other namespace.
static LONG_LIST: Turns = Turns::new(usize::MAX);
/// The references in a text up to this size need no turn of [`LONG_LIST`].
const SHORT_LIST_BYTES_MAX: usize = 256 << 10;

/// Changes a stored text into what the step sees of it.
pub type Convert<'a> = &'a dyn Fn(&Value) -> Value;

/// One pass over the values of a step, which fails if their references repeat too much.
pub struct ValueReader<'a> {
    namespace: Namespace,
    /// Reads from the local store only.
    read: Box<dyn Fn(Digest) -> Result<String, Error> + 'a>,
    budget: RefCell<RepeatBudget>,
}

/// Limits the bytes of texts that are read more than once. The first read of a text is free,
/// because it yields no more than what is already in the store.
struct RepeatBudget {
    seen: HashSet<Digest>,
    repeated_bytes: usize,
    max_bytes: usize,
}

impl RepeatBudget {
    fn new(max_bytes: usize) -> RefCell<Self> {
        RefCell::new(RepeatBudget {
            seen: HashSet::new(),
            repeated_bytes: 0,
            max_bytes,
        })
    }

    /// `bytes` is what was really read, since a reference can claim any size.
    fn charge(&mut self, digest: Digest, bytes: usize) -> Result<(), Error> {
        if !self.seen.insert(digest) {
            self.repeated_bytes += bytes;
        }
        if self.repeated_bytes <= self.max_bytes {
            return Ok(());
        }

        let limit = self.max_bytes >> 20;
        let message =
            format!("the values that this step sees repeat beyond the limit of {limit} MiB");
        Err(Error::new(Code::BadProject, message)
            .with_help("return large data as files, or pass only the needed values with `with`"))
    }
}

/// The references to data in one part of a value.
pub struct DataList {
    pub references: Vec<DataRef>,
    _turn: Option<Turn<'static>>,
}

impl<'a> ValueReader<'a> {
    pub fn new(start: &StartTrial, read: impl Fn(Digest) -> Result<String, Error> + 'a) -> Self {
        let namespace = start.name.namespace.clone();
        let budget = RepeatBudget::new(REPEATED_VALUES_BYTES_MAX);
        ValueReader {
            namespace,
            read: Box::new(read),
            budget,
        }
    }

    /// `visit` must not block, nor read another text.
    fn with_text<T>(&self, digest: Digest, visit: impl FnOnce(&Value) -> T) -> Result<T, Error> {
        let _turn = STORED_TEXT.wait(&self.namespace);
        let text = (self.read)(digest)?;
        self.budget.borrow_mut().charge(digest, text.len())?;
        Ok(visit(&Value::from_raw_json(text)))
    }

    /// Visits the pieces of a value's expanded text in order, and stops early if `visit` returns
    /// false. Returns true if it was not stopped.
    pub fn for_each_part(
        &self,
        value: &Value,
        convert: Convert<'_>,
        visit: &mut dyn FnMut(&str) -> bool,
    ) -> Result<bool, Error> {
        for part in large_value::parts(value) {
            let should_continue = match part {
                Part::Inline(text) => visit(text),
                Part::Stored(digest) => {
                    self.with_text(digest, |text| visit(convert(text).raw_json()))?
                }
            };
            if !should_continue {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The whole value, if it is short enough for an environment variable.
    pub fn read_short(&self, value: &Value, convert: Convert<'_>) -> Result<Option<Value>, Error> {
        if !large_value::has_references(value) {
            let is_short = value.raw_json().len() <= ENVIRONMENT_VALUE_BYTES_MAX;
            return Ok(is_short.then(|| value.clone()));
        }
        let mut whole = String::new();
        let is_short = self.for_each_part(value, convert, &mut |text| {
            let fits = whole.len() + text.len() <= ENVIRONMENT_VALUE_BYTES_MAX;
            if fits {
                whole.push_str(text);
            }
            fits
        })?;
        Ok(is_short.then(|| Value::from_raw_json(whole)))
    }

    /// Whether `test` holds for the value itself, or for one of its stored texts.
    pub fn any_part(&self, value: &Value, test: impl Fn(&Value) -> bool) -> Result<bool, Error> {
        if test(value) {
            return Ok(true);
        }
        for digest in large_value::references_in(value) {
            if self.with_text(digest, &test)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The references to data in a value. Drop each list before taking the next, which would
    /// otherwise wait forever for the turn that a long list holds.
    pub fn data_lists(&self, value: &Value) -> impl Iterator<Item = Result<DataList, Error>> {
        let inline = DataList {
            references: data::references_in(value).collect(),
            _turn: None,
        };
        let stored = large_value::references_in(value).into_iter();
        std::iter::once(Ok(inline)).chain(stored.map(|digest| self.data_list(digest)))
    }

    fn data_list(&self, digest: Digest) -> Result<DataList, Error> {
        let short_list = self.with_text(digest, |text| {
            let mut references = data::references_in(text).peekable();
            let is_short = text.raw_json().len() <= SHORT_LIST_BYTES_MAX;
            (is_short || references.peek().is_none()).then(|| references.collect())
        })?;
        if let Some(references) = short_list {
            return Ok(DataList {
                references,
                _turn: None,
            });
        }

        // Waiting for this turn can take long, so the text was dropped first, and is read again.
        let turn = LONG_LIST.wait(&self.namespace);
        let _text_turn = STORED_TEXT.wait(&self.namespace);
        // The budget has been charged for this text already.
        let text = Value::from_raw_json((self.read)(digest)?);
        Ok(DataList {
            references: data::references_in(&text).collect(),
            _turn: Some(turn),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every large value is this text.
    fn reader_of(text: &str, max_bytes: usize) -> ValueReader<'_> {
        ValueReader {
            namespace: Namespace::DEFAULT,
            read: Box::new(move |_| Ok(text.to_owned())),
            budget: RepeatBudget::new(max_bytes),
        }
    }

    fn list_of_references(count: usize) -> Value {
        let reference = large_value::reference(Digest::default(), 1);
        Value::from_raw_json(format!(
            "[{}]",
            vec![reference.raw_json(); count].join(", ")
        ))
    }

    #[test]
    fn only_stored_texts_are_converted_and_the_limit_ends_the_pass() {
        let reader = reader_of("12345", 5);
        let converted = reader.read_short(&list_of_references(2), &|_| Value::text("x"));
        assert_eq!(converted, Ok(Some(Value::infer(r#"["x", "x"]"#))));
        assert!(
            reader
                .read_short(&list_of_references(1), &Value::clone)
                .is_err()
        );
    }

    #[test]
    fn distinct_texts_have_no_limit() {
        let reader = reader_of("12345", 0);
        for byte in 0..3 {
            let value = large_value::reference(Digest([byte; 32]), 5);
            assert_eq!(
                reader.read_short(&value, &Value::clone),
                Ok(Some(Value::infer("12345")))
            );
        }
    }

    #[test]
    fn a_value_is_short_if_it_is_after_its_conversion() {
        let text = "1".repeat(ENVIRONMENT_VALUE_BYTES_MAX);
        let reader = reader_of(&text, usize::MAX);
        assert_eq!(
            reader.read_short(&list_of_references(1), &Value::clone),
            Ok(None)
        );
        let converted = reader.read_short(&list_of_references(1), &|_| Value::text("x"));
        assert_eq!(converted, Ok(Some(Value::infer(r#"["x"]"#))));
    }

    #[test]
    fn short_and_long_lists_give_all_their_references() {
        let object = DataRef::Object {
            type_name: "set".into(),
            blob: Digest::of(b"x"),
            size: 1,
        };
        for count in [1, 3_000] {
            let text = format!("[{}]", vec![object.to_value().raw_json(); count].join(", "));
            let reader = reader_of(&text, 2 * text.len());
            let value = list_of_references(2);
            let lengths = reader
                .data_lists(&value)
                .map(|list| list.unwrap().references.len());
            assert_eq!(lengths.collect::<Vec<_>>(), [0, count, count]);
        }
    }
}
