//! The items of a map as one JSON list, and how an item is shown.
//!
//! The state machine only walks a list. Everything that is needed to get one happens here, outside
//! of it: reading the catalog, listing directories, the cross product and batches.

use std::path::Path;

use bincode::{Decode, Encode};
use thiserror::Error;

use crate::artifact::{PathPattern, PathPatternError};
use crate::collections::SortedMap;
use crate::data::{self, DataRef, FileContent, TreeRef, display_path};
use crate::error::Error;
use crate::graph::{Dimension, DimensionValues, ItemFill, ItemSource, MapItems, StepArgument};
use crate::ids::{Digest, Sha256};
use crate::limits::{
    FAILED_ITEMS_BYTES_MAX, MAP_BATCH_BYTES_MAX, MAP_ITEMS_BYTES_MAX, MATRIX_COMBINATIONS_MAX,
};
use crate::value::Value;
use crate::{json_list, large_value, python_objects};

/// Receives a file with its path in a directory.
pub type FileVisitor<'a> = dyn FnMut(&Path, &FileContent) -> Result<(), ItemsError> + 'a;

/// The part of the catalog from which items are computed.
pub trait ItemCatalog {
    fn large_value(&self, digest: Digest) -> Result<String, Error>;

    /// Visits the files that match a pattern, and links to files, in the order of their paths.
    fn for_each_file(
        &self,
        tree: &TreeRef,
        pattern: &PathPattern,
        visit: &mut FileVisitor<'_>,
    ) -> Result<(), ItemsError>;
}

/// Why the items of a map cannot be computed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ItemsError {
    #[error("parameter `{0}` is neither a list nor a directory")]
    NotACollection(String),
    #[error(
        "parameter `{0}` is one Python object; declare it with `type: list` under `returns`, so \
         that its items are stored one by one"
    )]
    PythonObject(String),
    #[error("`glob` selects files, but the map does not iterate over a directory")]
    GlobWithoutDirectory,
    #[error("invalid `glob`: {0}")]
    InvalidGlob(PathPatternError),
    #[error(
        "the matrix has more than {MATRIX_COMBINATIONS_MAX} combinations; move one of its keys to \
         a nested map"
    )]
    TooManyCombinations,
    #[error(
        "the items take more than {} MiB, or about 250,000 files; select fewer with `glob`, or \
         iterate over the names of subdirectories and give each step the directory",
        MAP_ITEMS_BYTES_MAX >> 20
    )]
    TooLong,
    #[error(
        "a batch takes more than {} MiB, or about 4,000 files; lower `batch`",
        MAP_BATCH_BYTES_MAX >> 20
    )]
    BatchTooLong,
    #[error(
        "`fill` cannot keep the positions of the results, because the list of the failed items \
         exceeds {} MiB; catch the error in the task and return a placeholder instead",
        FAILED_ITEMS_BYTES_MAX >> 20
    )]
    TooManyFailures,
    #[error("`fill` needs a result from every item that has succeeded, but some have none")]
    MissingResults,
    #[error(transparent)]
    Catalog(#[from] Error),
}

/// Everything on which the items of a map depend.
#[derive(Clone, Debug, Encode, Decode)]
pub struct ItemsRequest {
    items: MapItems,
    /// The value of every parameter that `items` names, so indexing by such a name cannot fail.
    values: SortedMap<String, Value>,
}

impl ItemsRequest {
    /// None if a parameter is missing.
    pub fn new(items: &MapItems, find: impl Fn(&str) -> Option<Value>) -> Option<ItemsRequest> {
        let values = items
            .source_names()
            .map(|name| Some((name.to_owned(), find(name)?)));
        Some(ItemsRequest {
            values: values.collect::<Option<_>>()?,
            items: items.clone(),
        })
    }

    /// The parameter's value, if there is nothing to compute. It may turn out not to be a list.
    pub fn inline_list(&self) -> Option<&Value> {
        let value = &self.values[self.items.plain_source()?];
        // A JSON object may refer to a directory or a large value, which must be read first.
        (!value.raw_json().starts_with('{')).then_some(value)
    }

    /// Equal for requests that give the same list.
    pub fn digest(&self) -> Digest {
        let mut hash = Sha256::new();
        let mut add = |text: &str| {
            // The length keeps the texts `ab`, `c` from hashing like `a`, `bc`.
            hash.update((text.len() as u64).to_le_bytes());
            hash.update(text);
        };
        add(self.items.glob.as_deref().unwrap_or_default());
        add(&self.items.batch.unwrap_or(0).to_string());
        match &self.items.source {
            ItemSource::Parameter(name) => add(self.values[name].raw_json()),
            ItemSource::Matrix(dimensions) => {
                for dimension in dimensions {
                    add(&dimension.key);
                    let (_, values) = self.name_and_values(dimension);
                    add(values.raw_json());
                }
            }
        }
        if let Some(fill) = &self.items.fill {
            add(self.values[&fill.failures].raw_json());
            add(self.fill_value(fill).raw_json());
        }
        hash.finish()
    }

    /// The items as a JSON list.
    pub fn compute(&self, catalog: &dyn ItemCatalog) -> Result<String, ItemsError> {
        let is_dir = |value| matches!(DataRef::from_value(value), Some(DataRef::Dir { .. }));
        if self.items.glob.is_some() && !self.values.values().any(is_dir) {
            return Err(ItemsError::GlobWithoutDirectory);
        }
        let list = match &self.items.source {
            ItemSource::Parameter(name) => self.elements(name, &self.values[name], catalog)?,
            ItemSource::Matrix(dimensions) => self.cross_product(dimensions, catalog)?,
        };
        let list = match &self.items.fill {
            Some(fill) => self.filled(&list, fill, catalog)?,
            None => list,
        };
        match self.items.batch {
            Some(size) => batches(&list, size),
            None => Ok(list),
        }
    }

    /// The results of a map, with the value of `fill` at the position of each failed item.
    fn filled(
        &self,
        results: &str,
        fill: &ItemFill,
        catalog: &dyn ItemCatalog,
    ) -> Result<String, ItemsError> {
        let failures = self.elements(&fill.failures, &self.values[&fill.failures], catalog)?;
        // A list of this length was cut off, so it lacks some positions.
        if failures.len() >= FAILED_ITEMS_BYTES_MAX {
            return Err(ItemsError::TooManyFailures);
        }

        let mut results = json_list::items(results);
        let mut list = ListWriter::default();
        let mut position = 0;
        // The entries are in ascending order of `index`, which is their first field.
        for failure in json_list::items(&failures) {
            let index: u32 = json_list::field_values(failure)
                .next()
                .and_then(|text| text.parse().ok())
                .ok_or(ItemsError::MissingResults)?;
            for _ in position..index {
                list.push(results.next().ok_or(ItemsError::MissingResults)?)?;
            }
            list.push(self.fill_value(fill).raw_json())?;
            position = index.saturating_add(1);
        }
        for result in results {
            list.push(result)?;
        }
        Ok(list.finish())
    }

    fn fill_value<'a>(&'a self, fill: &'a ItemFill) -> &'a Value {
        match &fill.value {
            StepArgument::Value { value, .. } => value,
            StepArgument::Parameter { from, .. } => &self.values[from],
        }
    }

    /// The values of a dimension, with the name that errors use for them.
    fn name_and_values<'a>(&'a self, dimension: &'a Dimension) -> (&'a str, &'a Value) {
        match &dimension.values {
            DimensionValues::Parameter(name) => (name, &self.values[name]),
            DimensionValues::List(list) => (&dimension.key, list),
        }
    }

    /// The elements of a list, or the files of a directory, as a JSON list.
    fn elements(
        &self,
        name: &str,
        value: &Value,
        catalog: &dyn ItemCatalog,
    ) -> Result<String, ItemsError> {
        if let Some(DataRef::Dir { tree, .. }) = DataRef::from_value(value) {
            let pattern = PathPattern::new(self.items.glob.as_deref().unwrap_or("**"))
                .map_err(ItemsError::InvalidGlob)?;
            let mut files = ListWriter::default();
            catalog.for_each_file(&tree, &pattern, &mut |path, content| {
                let file = DataRef::File {
                    name: path.to_owned(),
                    content: content.clone(),
                };
                files.push(file.to_value().raw_json())
            })?;
            return Ok(files.finish());
        }

        let text = match large_value::as_reference(value) {
            Some(digest) => catalog.large_value(digest)?,
            None => value.raw_json().to_owned(),
        };
        if text.starts_with('[') {
            return Ok(text);
        }

        // A pickled Python object can still be iterated if its JSON view is a list.
        let value = Value::from_raw_json(text);
        match python_objects::with_views(&value).raw_json() {
            view if view.starts_with('[') => Ok(view.to_owned()),
            _ if python_objects::is_object(&value) => Err(ItemsError::PythonObject(name.into())),
            _ => Err(ItemsError::NotACollection(name.into())),
        }
    }

    /// One object for each combination, with its fields in the order of the dimensions.
    fn cross_product(
        &self,
        dimensions: &[Dimension],
        catalog: &dyn ItemCatalog,
    ) -> Result<String, ItemsError> {
        // Count first, so that an oversized matrix is refused before it is built.
        let mut lists = Vec::new();
        let mut bytes = 0;
        let mut combinations = 1_u64;
        for dimension in dimensions {
            let (name, value) = self.name_and_values(dimension);
            let list = self.elements(name, value, catalog)?;
            bytes += list.len();
            if bytes > MAP_ITEMS_BYTES_MAX {
                return Err(ItemsError::TooLong);
            }
            combinations = combinations.saturating_mul(json_list::items(&list).count() as u64);
            lists.push(list);
        }

        if combinations == 0 {
            return Ok("[]".to_owned());
        }
        if combinations > MATRIX_COMBINATIONS_MAX {
            return Err(ItemsError::TooManyCombinations);
        }
        list_combinations(dimensions, &lists)
    }
}

/// Writes the cross product of `lists`, which has one JSON list for each dimension. The caller has
/// checked that no list is empty, and that the product is within the limit.
fn list_combinations(dimensions: &[Dimension], lists: &[String]) -> Result<String, ItemsError> {
    let mut columns = Vec::new();
    let mut combinations = 1_usize;
    for (dimension, list) in dimensions.iter().zip(lists) {
        let values: Vec<&str> = json_list::items(list).collect();
        combinations *= values.len();
        columns.push((Value::text(&dimension.key), values));
    }

    let mut product = ListWriter::default();
    let mut object = String::new();
    for number in 0..combinations {
        // The stride of a dimension is the number of consecutive combinations that share its value.
        // In a 2 × 3 matrix, the first value changes every 3 combinations, and the second every time.
        let mut stride = combinations;
        object.clear();
        for (key, values) in &columns {
            stride /= values.len();
            let separator = if object.is_empty() { "{" } else { ", " };
            let value = values[number / stride % values.len()];
            object.extend([separator, key.raw_json(), ": ", value]);
        }
        object.push('}');
        product.push(&object)?;
    }
    Ok(product.finish())
}

fn batches(list: &str, size: u32) -> Result<String, ItemsError> {
    let mut items = json_list::items(list).peekable();
    let mut batches = ListWriter::default();
    while items.peek().is_some() {
        let mut batch = ListWriter::default();
        for item in items.by_ref().take(size as usize) {
            batch.push(item)?;
        }
        let batch = batch.finish();
        if batch.len() > MAP_BATCH_BYTES_MAX {
            return Err(ItemsError::BatchTooLong);
        }
        batches.push(&batch)?;
    }
    Ok(batches.finish())
}

/// Writes a JSON list of bounded length.
#[derive(Default)]
struct ListWriter(String);

impl ListWriter {
    fn push(&mut self, item: &str) -> Result<(), ItemsError> {
        if self.0.len() + item.len() > MAP_ITEMS_BYTES_MAX {
            return Err(ItemsError::TooLong);
        }
        let separator = if self.0.is_empty() { "[" } else { ", " };
        self.0.extend([separator, item]);
        Ok(())
    }

    fn finish(self) -> String {
        if self.0.is_empty() {
            "[]".to_owned()
        } else {
            self.0 + "]"
        }
    }
}

/// An item as users see it: files and directories by their names, objects by their views.
pub fn with_names(item: &Value) -> Value {
    data::replace_references(&python_objects::with_views(item), |reference| {
        Some(Value::text(&match reference {
            DataRef::File { name, .. } | DataRef::Dir { name, .. } => display_path(name),
            DataRef::Object { type_name, .. } => format!("<{type_name}>"),
        }))
    })
}

/// The text that stands for an item in run logs and messages.
pub fn label(item: &str) -> String {
    if item.starts_with(['"', '[', '{']) {
        with_names(&Value::from_raw_json(item)).unquoted()
    } else {
        item.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::data::{FileLocation, Pack};

    const LARGE: &str = "[7, 8, 9]";

    /// Holds [`LARGE`], and a directory with these files.
    struct Files(Vec<String>);

    impl ItemCatalog for Files {
        fn large_value(&self, _: Digest) -> Result<String, Error> {
            Ok(LARGE.to_owned())
        }

        fn for_each_file(
            &self,
            _: &TreeRef,
            pattern: &PathPattern,
            visit: &mut FileVisitor<'_>,
        ) -> Result<(), ItemsError> {
            let mut paths = self.0.iter().filter(|path| pattern.matches(path));
            paths.try_for_each(|path| visit(Path::new(path), &content(b"x", FileLocation::Blob)))
        }
    }

    fn content(bytes: &[u8], location: FileLocation) -> FileContent {
        FileContent {
            hash: Digest::of(bytes),
            size: 1,
            is_executable: false,
            location,
        }
    }

    fn request(items: &MapItems) -> ItemsRequest {
        let tree = TreeRef {
            root: Digest::of(b"r"),
            hash: Digest::of(b"h"),
            files: 3,
            size: 3,
        };
        let find = |name: &str| {
            Some(match name {
                "data" => DataRef::Dir {
                    name: "raw".into(),
                    tree,
                }
                .to_value(),
                "large" => large_value::reference(Digest::of(LARGE.as_bytes()), LARGE.len()),
                json => Value::infer(json),
            })
        };
        ItemsRequest::new(items, find).unwrap()
    }

    fn matrix(dimensions: &[(&str, &str)]) -> MapItems {
        let dimensions = dimensions.iter().map(|(key, name)| Dimension {
            key: (*key).to_owned(),
            values: DimensionValues::Parameter((*name).to_owned()),
        });
        MapItems {
            source: ItemSource::Matrix(dimensions.collect()),
            ..MapItems::of("", "x")
        }
    }

    fn labels(items: &MapItems) -> Result<Vec<String>, ItemsError> {
        let files = Files(["a.jpg", "b/c.jpg", "b/d.txt"].map(str::to_owned).into());
        Ok(json_list::items(&request(items).compute(&files)?)
            .map(label)
            .collect())
    }

    #[test]
    fn a_directory_gives_its_files() {
        let all = MapItems::of("data", "x");
        assert_eq!(labels(&all).unwrap(), ["a.jpg", "b/c.jpg", "b/d.txt"]);
        let glob = Some("**/*.jpg".to_owned());
        assert_eq!(
            labels(&MapItems {
                glob: glob.clone(),
                ..all
            })
            .unwrap(),
            ["a.jpg", "b/c.jpg"]
        );

        let list = MapItems {
            glob,
            ..MapItems::of("[1]", "x")
        };
        assert_eq!(labels(&list), Err(ItemsError::GlobWithoutDirectory));
    }

    #[test]
    fn the_first_key_of_a_matrix_varies_slowest() {
        let items = matrix(&[("z", "[0.10,1]"), ("a", "large")]);
        let expected = [
            ("0.10", 7),
            ("0.10", 8),
            ("0.10", 9),
            ("1", 7),
            ("1", 8),
            ("1", 9),
        ];
        let expected = expected.map(|(z, a)| format!(r#"{{"z": {z}, "a": {a}}}"#));
        assert_eq!(labels(&items).unwrap(), expected);

        let bindings: Vec<_> = items.bindings(&expected[1]).collect();
        assert_eq!(bindings, [("z", "0.10"), ("a", "8"), ("x", &*expected[1])]);
        assert_eq!(
            labels(&matrix(&[("a", "data"), ("b", "[]")])).unwrap(),
            [""; 0]
        );
        assert_eq!(
            labels(&matrix(&[("a", "7")])),
            Err(ItemsError::NotACollection("7".into()))
        );
    }

    #[test]
    fn the_last_batch_has_the_rest() {
        let batched = |items| {
            labels(&MapItems {
                batch: Some(2),
                ..items
            })
            .unwrap()
        };

        assert_eq!(batched(MapItems::of("large", "x")), ["[7, 8]", "[9]"]);
        assert_eq!(
            batched(MapItems::of("data", "x")),
            [r#"["a.jpg", "b/c.jpg"]"#, r#"["b/d.txt"]"#]
        );
        assert_eq!(
            batched(matrix(&[("a", "[1,2]")])),
            [r#"[{"a": 1}, {"a": 2}]"#]
        );
        assert_eq!(batched(MapItems::of("[]", "x")), [""; 0]);
    }

    #[test]
    fn oversized_maps_are_refused() {
        let many = format!("{:?}", [0; 1_001]);
        let square = matrix(&[("a", &many), ("b", &many)]);
        assert_eq!(labels(&square), Err(ItemsError::TooManyCombinations));

        let long = format!("[\"{}\"]", "x".repeat(MAP_BATCH_BYTES_MAX));
        assert_eq!(
            labels(&matrix(&[("a", &many), ("b", &long)])),
            Err(ItemsError::TooLong)
        );

        let batched = MapItems {
            batch: Some(1),
            ..MapItems::of(&long, "x")
        };
        assert_eq!(labels(&batched), Err(ItemsError::BatchTooLong));
    }

    #[test]
    fn requests_for_different_lists_have_different_digests() {
        let data = MapItems::of("data", "x");
        let all = [
            MapItems {
                batch: Some(1),
                ..data.clone()
            },
            MapItems {
                glob: Some("*".into()),
                ..data.clone()
            },
            MapItems::of("large", "x"),
            matrix(&[("a", "data")]),
            matrix(&[("b", "data")]),
            data,
        ];
        let digests: crate::collections::SortedSet<_> =
            all.iter().map(|items| request(items).digest()).collect();
        assert_eq!(digests.len(), all.len());
    }

    #[test]
    fn files_are_compared_by_name_and_content() {
        let file = |name: &str, bytes: &[u8], location| {
            let content = content(bytes, location);
            data::identity(
                &DataRef::File {
                    name: name.into(),
                    content,
                }
                .to_value(),
            )
        };

        let pack = Arc::new(Pack {
            blob: Digest::of(b"pack"),
            size: 9,
        });
        let packed = file("a", b"x", FileLocation::Packed { pack, offset: 4 });
        assert_eq!(packed, file("a", b"x", FileLocation::Blob));
        assert_ne!(packed, file("b", b"x", FileLocation::Blob));
        assert_ne!(packed, file("a", b"y", FileLocation::Blob));
    }
}
