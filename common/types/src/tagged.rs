//! The objects in a value that stand for something else, such as a stored file.
//!
//! Such an object is tagged by its first key, as in `{"dagmar_data": "file", …}`. A [`Value`] finds
//! them once, when it is made. The module for each [`Tag`] checks and reads the other keys.
//!
//! [`Value`]: crate::value::Value

use std::ops::Range;

use crate::json_scan::{Token, tokens};

/// Starts all tags, and the other keys that Dagmar reserves.
pub const RESERVED_PREFIX: &str = "dagmar_";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    /// A [`DataRef`](crate::data::DataRef).
    Data,
    /// A [large value](crate::large_value).
    LargeValue,
    /// A [`Marker`](crate::markers::Marker) of a path.
    Path,
    /// A [`Marker`](crate::markers::Marker) of a pickle.
    Pickle,
    /// A [Python object](crate::python_objects).
    Object,
    /// A value that Python computes from parameters.
    Expression,
    /// A [reference](crate::reference) to the result of another run.
    Reference,
    /// Any other reserved key.
    Other,
}

#[derive(Clone, Debug)]
pub(crate) struct TaggedObject {
    pub(crate) tag: Tag,
    /// In bytes. Values are far shorter than 4 GiB.
    range: Range<u32>,
}

impl Tag {
    pub const fn key(self) -> &'static str {
        match self {
            Tag::Data => "dagmar_data",
            Tag::LargeValue => "dagmar_value",
            Tag::Path => "dagmar_path",
            Tag::Pickle => "dagmar_pickle",
            Tag::Object => "dagmar_object",
            Tag::Expression => "dagmar_expression",
            Tag::Reference => "dagmar_ref",
            Tag::Other => RESERVED_PREFIX,
        }
    }

    /// The tag of the object at the start of a canonical text.
    pub fn of(json: &str) -> Option<Tag> {
        use Tag::{Data, Expression, LargeValue, Object, Path, Pickle, Reference};
        let rest = json.strip_prefix("{\"")?;
        if !rest.starts_with(RESERVED_PREFIX) {
            return None;
        }
        let (key, _) = rest.split_once('"')?;
        let mut known = [
            Data, LargeValue, Path, Pickle, Object, Expression, Reference,
        ]
        .into_iter();
        Some(known.find(|tag| tag.key() == key).unwrap_or(Tag::Other))
    }
}

impl TaggedObject {
    pub(crate) fn range(&self) -> Range<usize> {
        self.range.start as usize..self.range.end as usize
    }
}

/// All tagged objects of a text, each before those inside it. The text need not be valid.
pub(crate) fn find(json: &str) -> Vec<TaggedObject> {
    let mut found = Vec::new();
    // Most values have none, and searching is much faster than reading tokens.
    if !json.starts_with(['[', '{']) || !json.contains(RESERVED_PREFIX) {
        return found;
    }

    // The depths of the tagged objects that have not ended, and their indices in `found`.
    let mut open = Vec::new();
    let mut depth = 0_usize;
    for (token, range) in tokens(json) {
        match token {
            Token::ListStart | Token::ObjectStart => {
                depth += 1;
                if let Some(tag) = Tag::of(&json[range.start..]) {
                    open.push((depth, found.len()));
                    let range = range.start as u32..range.start as u32;
                    found.push(TaggedObject { tag, range });
                }
            }
            Token::End => {
                if let Some((_, index)) = open.pop_if(|(own, _)| *own == depth) {
                    found[index].range.end = range.end as u32;
                }
                depth = depth.saturating_sub(1);
            }
            Token::Comma | Token::Text => {}
        }
    }
    found.retain(|object| !object.range.is_empty());
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(json: &str) -> Vec<(Tag, &str)> {
        let objects = find(json).into_iter();
        objects
            .map(|object| (object.tag, &json[object.range()]))
            .collect()
    }

    #[test]
    fn only_the_first_key_of_a_complete_object_is_a_tag() {
        let data = r#"{"dagmar_data": "}"}"#;
        let object = format!(r#"{{"dagmar_object": [{{}}], "pickle": {data}}}"#);
        let list = format!(r#"[{{"a": {object}}}, {{"dagmar_x": 1}}]"#);
        assert_eq!(
            found(&list),
            [
                (Tag::Object, &*object),
                (Tag::Data, data),
                (Tag::Other, r#"{"dagmar_x": 1}"#)
            ]
        );

        for other in [
            r#"{"a": 1, "dagmar_data": 2}"#,
            r#"["{\"dagmar_data\": 1}"]"#,
            r#"[{"dagmar_data": [1]"#,
        ] {
            assert_eq!(found(other), [], "{other}");
        }
    }
}
