//! Lets a listing filter runs by their initial parameters, and shortens the values for display.
//!
//! The index of runs stores [`ParameterHashes`] for each run. A query such as `lr=0.1` becomes a
//! [`ParameterFilter`], which is matched against these hashes without opening any archive.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_run_log::display::describe_references;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Digest;
use dagmar_types::value::Value;
use dagmar_types::{large_value, parameter};

const VALUE_CHARS_MAX: usize = 200;

/// Hashes of the texts by which a filter can name the parameters of a run. An index holds these,
/// because the values themselves can be large or confidential. The hashes are sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ParameterHashes(Vec<u64>);

impl ParameterHashes {
    pub fn of(values: &[(Arc<str>, Value)]) -> Self {
        let mut hashes = Vec::new();
        for (name, value) in values {
            if parameter::is_hidden(name) {
                continue;
            }
            // A filter can also name a value as a list displays it, such as a file by its name.
            for value in [value, &for_display(value)] {
                hashes.extend([hash(name, &value.unquoted()), hash(name, value.raw_json())]);
            }
        }

        hashes.sort_unstable();
        hashes.dedup();
        ParameterHashes(hashes)
    }
}

/// The `parameters` of a query, each as two hashes: of its text, and of the JSON value inferred
/// from the text. Either may match, because the declared type is unknown: `7` finds both the number
/// and the string.
pub struct ParameterFilter(Vec<[u64; 2]>);

impl ParameterFilter {
    pub fn new(texts: &SortedMap<String, String>) -> Self {
        let forms = |(name, text): (&String, &String)| {
            [hash(name, text), hash(name, Value::infer(text).raw_json())]
        };
        ParameterFilter(texts.iter().map(forms).collect())
    }

    pub fn matches(&self, hashes: &ParameterHashes) -> bool {
        self.0.iter().all(|forms| {
            forms
                .iter()
                .any(|form| hashes.0.binary_search(form).is_ok())
        })
    }
}

fn hash(name: &str, text: &str) -> u64 {
    let Digest(bytes) = Digest::of(&[name.as_bytes(), b"\0", text.as_bytes()].concat());
    bytes
        .into_iter()
        .take(size_of::<u64>())
        .fold(0, |hash, byte| hash << 8 | u64::from(byte))
}

pub fn for_display(value: &Value) -> Value {
    if large_value::as_reference(value).is_some() {
        return Value::text("(a large value)");
    }
    let value = describe_references(value);
    let text = value.unquoted();
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => Value::text(&format!("{}…", &text[..end])),
        None => value,
    }
}
