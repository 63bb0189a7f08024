//! What a map iterates over, and how many of its items may fail.
//!
//! A map runs its body once for each item. Items come from a list, from the files of a directory,
//! or from a matrix, the cross product of several lists. These types only describe the source;
//! `map_items` computes the items at run time.

use std::collections::HashSet;
use std::fmt;

use bincode::{Decode, Encode};

use super::{FailureAllowance, StepArgument};
use crate::artifact::PathPattern;
use crate::value::Value;
use crate::{json_list, parameter};

/// How a map gets its items, and under which names its steps receive them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MapItems {
    pub source: ItemSource,
    /// Selects among the files of directories.
    pub glob: Option<String>,
    /// Each item is a list of up to this many of the original items.
    pub batch: Option<u32>,
    /// The parameter that holds the whole item. Only a matrix without `batch` may omit it, because
    /// its steps get a parameter for each key.
    pub iterate_as: Option<String>,
    /// Items start while the step that writes the list is still running.
    pub stream: bool,
    pub fill: Option<ItemFill>,
}

/// For a stream over the results of another map: the item that stands for each of its failures.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ItemFill {
    /// The parameter in which the other map lists its failed items.
    pub failures: String,
    pub value: StepArgument,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ItemSource {
    /// The parameter that holds a list or a directory.
    Parameter(String),
    /// The cross product; the first dimension varies slowest.
    Matrix(Vec<Dimension>),
}

/// One key of a matrix.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Dimension {
    pub key: String,
    pub values: DimensionValues,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum DimensionValues {
    /// The parameter that holds a list or a directory.
    Parameter(String),
    List(Value),
}

impl MapItems {
    /// One item for each element of a parameter.
    pub fn of(iterate_on: &str, iterate_as: &str) -> MapItems {
        let source = ItemSource::Parameter(iterate_on.to_owned());
        MapItems {
            source,
            glob: None,
            batch: None,
            iterate_as: Some(iterate_as.to_owned()),
            stream: false,
            fill: None,
        }
    }

    /// The parameter that will hold the whole list of a stream; None for any other map.
    pub fn streamed_list(&self) -> Option<&str> {
        match &self.source {
            ItemSource::Parameter(name) if self.stream => Some(name),
            _ => None,
        }
    }

    /// The parameter whose elements are the items. None with a matrix, `glob`, `batch` or `fill`.
    pub fn plain_source(&self) -> Option<&str> {
        match self {
            MapItems {
                source: ItemSource::Parameter(name),
                glob: None,
                batch: None,
                fill: None,
                ..
            } => Some(name),
            _ => None,
        }
    }

    /// The parameters that the map reads.
    pub fn source_names(&self) -> impl Iterator<Item = &str> {
        let single = match &self.source {
            ItemSource::Parameter(name) => Some(name.as_str()),
            ItemSource::Matrix(_) => None,
        };
        let dimensions = self
            .dimensions()
            .iter()
            .filter_map(|dimension| match &dimension.values {
                DimensionValues::Parameter(name) => Some(name.as_str()),
                DimensionValues::List(_) => None,
            });
        let failures = self.fill.as_ref().map(|fill| fill.failures.as_str());
        let fill = self.fill.as_ref().and_then(|fill| fill.value.source());
        single
            .into_iter()
            .chain(dimensions)
            .chain(failures)
            .chain(fill)
    }

    /// The parameters in which steps receive an item and its parts.
    pub fn item_names(&self) -> impl Iterator<Item = &str> {
        self.key_parameters().chain(self.iterate_as.as_deref())
    }

    /// Each of the [`Self::item_names`] with its value for one item. The item and the values are
    /// JSON texts.
    pub fn bindings<'a>(&'a self, item: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let whole = self.iterate_as.as_deref().map(|name| (name, item));
        // An item of a matrix is an object whose fields are in the order of the keys.
        self.key_parameters()
            .zip(json_list::field_values(item))
            .chain(whole)
    }

    /// The keys of the matrix that steps receive as parameters. With `batch` there are none: an
    /// item is then a list of combinations, so a key has no single value.
    fn key_parameters(&self) -> impl Iterator<Item = &str> {
        let dimensions = if self.batch.is_none() {
            self.dimensions()
        } else {
            &[]
        };
        dimensions.iter().map(|dimension| dimension.key.as_str())
    }

    fn dimensions(&self) -> &[Dimension] {
        match &self.source {
            ItemSource::Parameter(_) => &[],
            ItemSource::Matrix(dimensions) => dimensions,
        }
    }

    pub(super) fn verify(&self) -> Result<(), &'static str> {
        let keys = self
            .dimensions()
            .iter()
            .map(|dimension| dimension.key.as_str());
        let mut names = self.source_names().chain(keys.clone());
        if !names.all(parameter::is_name) {
            return Err("invalid parameter name");
        }
        let mut seen = HashSet::new();
        for name in keys.chain(self.iterate_as.as_deref()) {
            if !seen.insert(name) {
                return Err("a parameter is given twice");
            }
        }
        if self.item_names().next().is_none() {
            return Err("the items have no name");
        }

        for dimension in self.dimensions() {
            if let DimensionValues::List(list) = &dimension.values
                && !list.raw_json().starts_with('[')
            {
                return Err("a value of the matrix is not a list");
            }
        }
        if let Some(glob) = &self.glob
            && PathPattern::validate(glob).is_err()
        {
            return Err("invalid glob");
        }
        if self.batch == Some(0) {
            return Err("batch is zero");
        }
        if self.stream && (self.streamed_list().is_none() || self.glob.is_some()) {
            return Err("a stream does not iterate over a list");
        }
        // An export runs a stream as an ordinary map, which keeps the fill.
        let is_list = matches!(self.source, ItemSource::Parameter(_)) && self.glob.is_none();
        if self.fill.is_some() && !is_list {
            return Err("only a map over a list can have a fill");
        }
        Ok(())
    }
}

/// `each file of data (*.jpg)`, or `each rate × depth, in batches of 10`.
impl fmt::Display for MapItems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            ItemSource::Parameter(name) => {
                write!(f, "each {}", self.iterate_as.as_deref().unwrap_or("item"))?;
                if !crate::parameter::is_hidden(name) {
                    write!(f, " of {name}")?;
                }
            }
            ItemSource::Matrix(dimensions) => {
                let keys: Vec<&str> = dimensions
                    .iter()
                    .map(|dimension| dimension.key.as_str())
                    .collect();
                write!(f, "each {}", keys.join(" × "))?;
            }
        }

        if let Some(glob) = &self.glob {
            write!(f, " ({glob})")?;
        }
        if let Some(size) = self.batch {
            write!(f, ", in batches of {size}")?;
        }
        if self.stream {
            f.write_str(", as a stream")?;
        }
        Ok(())
    }
}

/// As in a pipeline file: `$fallback`, or `null`.
impl fmt::Display for ItemFill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            StepArgument::Parameter { from, .. } => write!(f, "${from}"),
            StepArgument::Value { value, .. } => f.write_str(value.raw_json()),
        }
    }
}

/// As in a pipeline file: `$rates`, or `[2, 4]`.
impl fmt::Display for DimensionValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DimensionValues::Parameter(name) => write!(f, "${name}"),
            DimensionValues::List(list) => f.write_str(list.raw_json()),
        }
    }
}

impl FailureAllowance {
    pub const DEFAULT_FAILURES_AS: &str = "failed_items";

    pub fn allows(&self, failures: usize) -> bool {
        self.max.is_none_or(|max| failures <= max as usize)
    }
}

/// As in a pipeline file: `3`, or `all`.
impl fmt::Display for FailureAllowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.max {
            Some(max) => write!(f, "{max}"),
            None => f.write_str("all"),
        }
    }
}
