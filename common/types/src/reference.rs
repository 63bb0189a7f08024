//! References: parameters whose values are the results of other runs.
//!
//! Until it is resolved, a reference is an ordinary value such as `{"dagmar_ref": "churn@prod"}`.
//! So it can be a default, an argument or a part of a deployment. The service that starts a run
//! replaces it by the result, and records in the run's context which runs that came from.

use std::fmt;
use std::sync::Arc;

use bincode::{Decode, Encode};
use serde_json::{Value as Json, json};

use crate::context::{ReferenceTarget, RunContext, RunReference};
use crate::error::{Code, Error, sanitize};
use crate::ids::is_pipeline_name;
use crate::limits::{MAPPING_PERIODS_MAX, REFERENCE_BYTES_MAX};
use crate::partition::{Dependency, Mapping, Period};
use crate::step_path::{format_step_path, format_step_reference, parse_step_path};
use crate::tagged::Tag;
use crate::value::Value;

/// The first key of a reference in its form as a value.
pub const KEY: &str = Tag::Reference.key();
/// How a reference starts on a command line, as in `-p model=ref:churn@prod`.
pub const ARGUMENT_PREFIX: &str = "ref:";
pub const ALIAS_NAME_BYTES_MAX: usize = 128;
pub const LATEST_SUFFIX: &str = "@latest";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResultReference {
    pub source: ReferenceSource,
    /// The dot path of a step of the target.
    pub step: Option<String>,
    /// The name of one output or the path of one artifact.
    pub output: Option<String>,
    /// A number of periods or a duration, as it was written.
    offset: Option<String>,
    pub window: Option<String>,
    /// The value if there is nothing to refer to yet.
    pub default: Option<Value>,
}

/// Which runs a reference means.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum ReferenceSource {
    /// `orders`: the partitions of that pipeline that overlap the run's own. Without partitions, it
    /// is the run whose success has triggered this one, or else the latest success.
    Upstream(String),
    /// `train@latest`: the latest success of that pipeline. Nothing waits for it.
    LatestSuccess(String),
    /// `churn@prod`
    Alias(String),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidReference {
    #[error(
        "invalid reference `{0}`: expected PIPELINE, PIPELINE@latest or an alias such as \
         churn@prod, optionally followed by /STEP and :OUTPUT"
    )]
    Syntax(String),
    #[error("a reference has no key `{0}`, only `offset`, `window` and `default`")]
    UnknownKey(String),
    #[error("a reference with its default must be at most {REFERENCE_BYTES_MAX} bytes")]
    TooLarge,
    #[error("`offset` and `window` select partitions, so they need the plain name of a pipeline")]
    MappingOfOneRun,
    #[error("`offset` and `window` need `partition` in both pipelines")]
    MappingWithoutPartitions,
    #[error(
        "`offset` and `window` must be whole numbers of this pipeline's periods, such as -1 or 7d, \
         up to {MAPPING_PERIODS_MAX} periods; `window` must be positive"
    )]
    Mapping,
}

impl From<InvalidReference> for Error {
    fn from(invalid: InvalidReference) -> Error {
        Error::new(Code::BadPipeline, invalid.to_string())
    }
}

/// Whether the whole value is meant as a reference. It may still be invalid.
pub fn is_reference(value: &Value) -> bool {
    is_reference_json(value.raw_json())
}

/// Like [`is_reference`], for a text that may be JSON.
pub fn is_reference_json(text: &str) -> bool {
    Tag::of(text) == Some(Tag::Reference)
}

/// The value for a reference such as `churn@prod`, which is not checked here.
pub fn value_for(text: &str) -> Value {
    Value::from_json(&json!({ KEY: text }))
}

/// Whether a text has the form `NAME@TAG`. The tag `latest` stands for the latest success of a
/// pipeline, so no alias can have it.
pub fn is_alias_name(text: &str) -> bool {
    let is_word = |word: &str| {
        word.starts_with(|first: char| first.is_ascii_alphanumeric())
            && word
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    let Some((name, tag)) = text.split_once('@') else {
        return false;
    };
    text.len() <= ALIAS_NAME_BYTES_MAX && is_word(name) && is_word(tag) && tag != "latest"
}

impl ResultReference {
    pub fn from_value(value: &Value) -> Result<Self, InvalidReference> {
        if value.raw_json().len() > REFERENCE_BYTES_MAX {
            return Err(InvalidReference::TooLarge);
        }
        let json = value.to_json();
        let (Json::Object(fields), Some(text)) = (&json, json[KEY].as_str()) else {
            return Err(InvalidReference::Syntax(sanitize(value.raw_json())));
        };

        let mut reference =
            Self::parse(text).ok_or_else(|| InvalidReference::Syntax(sanitize(text)))?;
        for (key, field) in fields {
            let field = Value::from_json(field);
            match key.as_str() {
                KEY => {}
                "offset" => reference.offset = Some(field.unquoted()),
                "window" => reference.window = Some(field.unquoted()),
                "default" => reference.default = Some(field),
                _ => return Err(InvalidReference::UnknownKey(sanitize(key))),
            }
        }

        if reference.has_mapping() && !matches!(reference.source, ReferenceSource::Upstream(_)) {
            return Err(InvalidReference::MappingOfOneRun);
        }
        Ok(reference)
    }

    /// Reads `SOURCE[/STEP][:OUTPUT]`.
    fn parse(text: &str) -> Option<Self> {
        let (rest, output) = match text.split_once(':') {
            Some((_, "")) => return None,
            Some((rest, output)) => (rest, Some(output.to_owned())),
            None => (text, None),
        };
        let (source, step) = match rest.split_once('/') {
            Some((_, "")) => return None,
            Some((source, step)) => (source, Some(parse_step_path(step).ok()?)),
            None => (rest, None),
        };
        Some(ResultReference {
            source: ReferenceSource::parse(source)?,
            step,
            output,
            offset: None,
            window: None,
            default: None,
        })
    }

    pub fn has_mapping(&self) -> bool {
        self.offset.is_some() || self.window.is_some()
    }

    /// The dependency that this reference adds to a pipeline with this period, if any.
    pub fn dependency(
        &self,
        period: Option<Period>,
    ) -> Result<Option<Dependency>, InvalidReference> {
        match (&self.source, period) {
            (ReferenceSource::Upstream(pipeline), Some(period)) => Ok(Some(Dependency {
                pipeline: pipeline.clone(),
                mapping: self.mapping(period).ok_or(InvalidReference::Mapping)?,
            })),
            _ if self.has_mapping() => Err(InvalidReference::MappingWithoutPartitions),
            _ => Ok(None),
        }
    }

    fn mapping(&self, period: Period) -> Option<Mapping> {
        let mut mapping = Mapping::default();
        if let Some(offset) = &self.offset {
            mapping.offset = period.parse_count(offset)?;
        }
        if let Some(window) = &self.window {
            mapping.window = u32::try_from(period.parse_count(window)?).ok()?;
        }
        mapping.is_in_range().then_some(mapping)
    }
}

impl ReferenceSource {
    fn parse(text: &str) -> Option<Self> {
        if let Some(pipeline) = text.strip_suffix(LATEST_SUFFIX) {
            is_pipeline_name(pipeline).then(|| Self::LatestSuccess(pipeline.to_owned()))
        } else if is_alias_name(text) {
            Some(Self::Alias(text.to_owned()))
        } else {
            is_pipeline_name(text).then(|| Self::Upstream(text.to_owned()))
        }
    }
}

impl fmt::Display for ReferenceSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Upstream(name) | Self::Alias(name) => formatter.write_str(name),
            Self::LatestSuccess(name) => write!(formatter, "{name}{LATEST_SUFFIX}"),
        }
    }
}

impl fmt::Display for ResultReference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.source)?;
        if let Some(step) = &self.step {
            write!(formatter, "/{}", sanitize(&format_step_path(step)))?;
        }
        if let Some(output) = &self.output {
            write!(formatter, ":{}", sanitize(output))?;
        }
        if let Some(offset) = &self.offset {
            write!(formatter, " (offset {})", sanitize(offset))?;
        }
        if let Some(window) = &self.window {
            write!(formatter, " (window {})", sanitize(window))?;
        }
        Ok(())
    }
}

impl RunReference {
    /// The reference as it was given. A record may be somebody else's, so this is None unless the
    /// definition really is a reference.
    pub fn given_value(&self) -> Option<Value> {
        let is_valid = is_reference_json(&self.definition) && Value::is_valid(&self.definition);
        is_valid.then(|| Value::from_raw_json(self.definition.as_str()))
    }

    /// The reference for people, such as `churn@prod`.
    pub fn label(&self) -> String {
        let reference = self
            .given_value()
            .and_then(|value| ResultReference::from_value(&value).ok());
        reference.map_or_else(|| sanitize(&self.definition), |found| found.to_string())
    }
}

impl fmt::Display for ReferenceTarget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.step.is_empty() {
            formatter.write_str(&self.run_id)
        } else {
            formatter.write_str(&format_step_reference(&self.run_id, &self.step))
        }
    }
}

impl RunContext {
    pub fn reference_targets(&self) -> impl Iterator<Item = &ReferenceTarget> {
        self.references
            .iter()
            .flat_map(|reference| &reference.targets)
    }

    /// The parameters as they were given: with each reference in place of its value.
    pub fn with_references(&self, parameters: &[(Arc<str>, Value)]) -> Vec<(Arc<str>, Value)> {
        let mut given = parameters.to_vec();
        for (name, value) in &mut given {
            if let Some(reference) = self.reference_in(name).and_then(RunReference::given_value) {
                *value = reference;
            }
        }
        given
    }

    pub fn reference_in(&self, parameter: &str) -> Option<&RunReference> {
        self.references
            .iter()
            .find(|reference| reference.parameter == parameter)
    }

    /// One line for each reference, such as `churn@prod from train-7/fit`.
    pub fn describe_references(&self) -> Vec<String> {
        let describe = |reference: &RunReference| {
            let label = reference.label();
            match &reference.targets[..] {
                _ if self.awaits_references => format!("{label}, not resolved"),
                [] => format!("{label}, with no run to refer to"),
                [only] => format!("{label} from {only}"),
                [first, .., last] => {
                    let count = reference.targets.len();
                    format!("{label} from {count} runs, {first} to {last}")
                }
            }
        };
        self.references.iter().map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(json: &Json) -> Result<ResultReference, InvalidReference> {
        ResultReference::from_value(&Value::from_json(json))
    }

    #[test]
    fn a_reference_is_shown_as_it_was_written() {
        for text in ["a", "a@latest", "a@prod:n", "a/each[3].fit:out/m.bin"] {
            assert_eq!(read(&json!({ KEY: text })).unwrap().to_string(), text);
        }
        for text in ["", "@latest", "a@", "a/", "a:", "../a", "a b"] {
            assert!(read(&json!({ KEY: text })).is_err(), "{text}");
        }
    }

    #[test]
    fn only_a_reference_to_partitions_is_a_dependency() {
        let day = Some(Period::Day);
        let week = read(&json!({ KEY: "a", "offset": -1, "window": "7d" })).unwrap();
        let mapping = week.dependency(day).unwrap().unwrap().mapping;
        assert_eq!((mapping.offset, mapping.window), (-1, 7));
        assert!(week.dependency(None).is_err());

        let latest = read(&json!({ KEY: "a@latest" })).unwrap();
        assert_eq!(latest.dependency(day), Ok(None));
        assert!(read(&json!({ KEY: "a@latest", "offset": -1 })).is_err());
    }
}
