//! The `partition` setting of a pipeline: its periods, and optionally its keys.
//!
//! Nothing here needs a time zone database, so the replicated state machine may use all of it.
//!
//! The pipeline has one partition for each period, such as a day, and each key, such as a customer.

use bincode::{Decode, Encode};

use super::{PartitionId, PartitionKey, PartitionNo, Period};
use crate::collections::SortedMap;
use crate::error::{Code, Error, sanitize};
use crate::value::Value;

/// How many keys an error message lists.
const LISTED_KEYS_MAX: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Partitioning {
    /// The parameter that holds the label of the period, such as `day`.
    pub name: String,
    pub period: Period,
    /// The earliest period, from the key `from`.
    pub first: PartitionNo,
    /// An IANA name.
    pub time_zone: String,
    pub dimension: Option<KeyDimension>,
    /// How many consecutive periods one run may build. At least 1.
    pub max_per_run: u32,
}

/// A list such as `customer: [acme, globex]`. Each period has one partition for each key.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct KeyDimension {
    /// The parameter that holds the key.
    pub name: String,
    /// Sorted, without duplicates, and not empty.
    pub keys: Vec<PartitionKey>,
    /// The first period of each key that has a `from` of its own.
    pub starts: SortedMap<PartitionKey, PartitionNo>,
}

impl Partitioning {
    /// Whether its runs are for ranges of periods, of which some may have only one.
    pub fn has_ranges(&self) -> bool {
        self.max_per_run > 1
    }

    /// The parameters with the label, the start and the end of the period.
    pub fn parameter_names(&self) -> [String; 3] {
        [
            self.name.clone(),
            format!("{}_start", self.name),
            format!("{}_end", self.name),
        ]
    }

    /// The parameter that holds the key, if the pipeline has keys.
    pub fn key_parameter(&self) -> Option<&str> {
        Some(&self.dimension.as_ref()?.name)
    }

    /// Whether the partition of a run, with its period and its key, determines this parameter.
    pub fn determines(&self, parameter: &str) -> bool {
        self.key_parameter() == Some(parameter)
            || self.parameter_names().iter().any(|name| name == parameter)
    }

    /// Whether a number stands for the same stretch of time in both.
    pub fn has_same_periods(&self, other: &Partitioning) -> bool {
        self.period == other.period && self.time_zone == other.time_zone
    }

    /// The key of each partition of one period. Without keys, that is a single None.
    pub fn keys(&self) -> Vec<Option<PartitionKey>> {
        match &self.dimension {
            Some(dimension) => dimension.keys.iter().cloned().map(Some).collect(),
            None => vec![None],
        }
    }

    /// Whether this is one of [`Self::keys`].
    pub fn has_key(&self, key: Option<&PartitionKey>) -> bool {
        match (&self.dimension, key) {
            (Some(dimension), Some(key)) => dimension.keys.binary_search(key).is_ok(),
            (None, None) => true,
            _ => false,
        }
    }

    pub fn contains(&self, id: &PartitionId) -> bool {
        self.first <= id.number && self.has_key(id.key.as_ref())
    }

    /// The period from which a key is required, if the pipeline gives one.
    pub fn given_start(&self, key: Option<&PartitionKey>) -> Option<PartitionNo> {
        self.dimension.as_ref()?.starts.get(key?).copied()
    }

    /// The placeholders by which the URL of `on.objects` names a period in parts, as in
    /// `year=${year}/month=${month}/day=${day}`. Empty if it does not, since `${day}` is then
    /// commonly the whole label.
    pub fn date_placeholders(&self, url: &str) -> &'static [&'static str] {
        const PARTS: &[&str] = &["year", "month", "day", "hour", "minute"];
        let parts = match self.period {
            Period::Month => &PARTS[..2],
            Period::Week | Period::Day => &PARTS[..3],
            Period::Hour | Period::Hours(_) => &PARTS[..4],
            Period::Minutes(_) => PARTS,
        };
        if url.contains("${year}") && !self.determines("year") {
            parts
        } else {
            &[]
        }
    }
}

impl KeyDimension {
    /// The values that the parameter with the key can have.
    pub fn choices(&self) -> Vec<Value> {
        let keys = self.keys.iter();
        keys.map(|key| Value::text(key.as_str())).collect()
    }

    /// Finds the key that a user has named.
    pub fn parse(&self, text: &str) -> Result<PartitionKey, Error> {
        let found = self.keys.iter().find(|key| key.as_str() == text);
        found.cloned().ok_or_else(|| {
            let message = format!("unknown {} `{}`", self.name, sanitize(text));
            Error::new(Code::Usage, message).with_help(self.usage())
        })
    }

    /// A line of help that says how to choose a key.
    pub fn usage(&self) -> String {
        let listed = self.keys.iter().take(LISTED_KEYS_MAX);
        let mut keys: Vec<&str> = listed.map(PartitionKey::as_str).collect();
        if self.keys.len() > LISTED_KEYS_MAX {
            keys.push("...");
        }
        format!("-p {}=KEY    with one of {}", self.name, keys.join(", "))
    }
}
