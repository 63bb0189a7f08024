//! Markers: parts of a value that name data which is not stored yet.
//!
//! Only the author of a value may have its markers replaced by references: a client for its user's
//! own program, and a worker for a step, within that step's directories.
//!
//! For example, `{"dagmar_path": "model.pt"}` becomes a [`DataRef`] once that file is stored.
//! Resolving somebody else's marker would let them read any file of this host.

use std::ops::Range;

use serde_json::Value as Json;

use crate::data::DataRef;
use crate::json_scan::{self, Replacer};
use crate::parameter_kind::ParameterKind;
use crate::tagged::Tag;
use crate::value::Value;

const TAGS: &[Tag] = &[Tag::Path, Tag::Pickle];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Marker {
    /// A path or a URL. `kind` is `File` or `Dir`.
    Path {
        location: String,
        kind: ParameterKind,
    },
    /// The file of a pickled object.
    Pickle { file: String, type_name: String },
}

impl Marker {
    /// The marker, if the whole value is one.
    pub fn from_value(value: &Value) -> Option<Marker> {
        if !TAGS.contains(&value.tag()?) {
            return None;
        }
        Marker::from_json(&json_scan::parse_reference(value.raw_json())?)
    }

    fn from_json(json: &Json) -> Option<Marker> {
        let text = |key: &str| json.get(key)?.as_str().map(str::to_owned);
        if let Some(file) = text(Tag::Pickle.key()) {
            return Some(Marker::Pickle {
                file,
                type_name: text("type")?,
            });
        }

        let kind = if json["kind"] == "dir" {
            ParameterKind::Dir
        } else {
            ParameterKind::File
        };

        Some(Marker::Path {
            location: text(Tag::Path.key())?,
            kind,
        })
    }
}

pub fn has_markers(value: &Value) -> bool {
    value.has_tag(TAGS)
}

/// The markers in a value, in the order in which [`replace_markers`] visits them.
pub fn markers_in(value: &Value) -> Vec<Marker> {
    find_markers(value).map(|found| found.marker).collect()
}

/// Replaces each marker by the reference that `store` returns for it and its JSON.
pub fn replace_markers<E>(
    value: &Value,
    mut store: impl FnMut(Marker, &Json) -> Result<DataRef, E>,
) -> Result<Value, E> {
    let mut replacer = Replacer::new(value);
    for found in find_markers(value) {
        let reference = store(found.marker, &found.json)?;
        replacer.replace(found.range, &reference.to_value());
    }
    Ok(replacer.finish())
}

struct FoundMarker {
    range: Range<usize>,
    marker: Marker,
    json: Json,
}

fn find_markers(value: &Value) -> impl Iterator<Item = FoundMarker> {
    value.tagged(TAGS).filter_map(|(range, object)| {
        let json = json_scan::parse_reference(object)?;
        let marker = Marker::from_json(&json)?;
        Some(FoundMarker {
            range,
            marker,
            json,
        })
    })
}
