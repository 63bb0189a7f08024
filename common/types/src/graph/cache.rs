//! The cache settings of a task.
//!
//! A step with `cache` reuses an earlier result if its inputs are unchanged. The inputs are found
//! by tracing. The options here exempt some of them, or limit the age of a result.

use bincode::{Decode, Encode};

use super::Graph;
use crate::ignored_paths::IgnoredPaths;
use crate::limits::{
    IGNORED_PATHS_MAX, IGNORED_VARIABLE_BYTES_MAX, IGNORED_VARIABLES_MAX, TIME_LIMIT_MAX,
};
use crate::time::Span;

/// The options of `cache`. `cache: true` stands for `CachePolicy::default()`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct CachePolicy {
    /// Sorted. The patterns of files that are neither inputs nor outputs. See [`IgnoredPaths`].
    pub ignored_paths: Vec<String>,
    /// Sorted. Environment variables that are left out of the key; `*` matches any text.
    pub ignored_variables: Vec<String>,
    /// `network: ignore`: the result is stored even if the step has used the network.
    pub ignores_network: bool,
    /// How long a result can be reused. With a limit, network use does not prevent caching either.
    pub ttl: Option<Span>,
}

/// The values of `cache` and `trace` that tasks inherit from their pipeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CacheDefaults {
    pub cache: Option<CachePolicy>,
    pub trace: bool,
}

impl Graph {
    pub fn has_cached_tasks(&self) -> bool {
        self.tasks.iter().any(|task| task.cache.is_some())
    }
}

impl CachePolicy {
    pub fn allows_network(&self) -> bool {
        self.ignores_network || self.ttl.is_some()
    }

    /// Whether this is a valid entry of `ignore_env`.
    pub fn is_variable_pattern(pattern: &str) -> bool {
        (1..=IGNORED_VARIABLE_BYTES_MAX).contains(&pattern.len()) && !pattern.contains(['=', '\0'])
    }

    pub fn verify(&self) -> Result<(), &'static str> {
        let paths = &self.ignored_paths;
        if paths.len() > IGNORED_PATHS_MAX
            || !paths.is_sorted_by(|path, next| path < next)
            || paths
                .iter()
                .any(|path| IgnoredPaths::validate(path).is_err())
        {
            return Err("the entries of `ignore` are invalid, unsorted or too many");
        }

        let patterns = &self.ignored_variables;
        if patterns.len() > IGNORED_VARIABLES_MAX
            || !patterns.is_sorted_by(|pattern, next| pattern < next)
            || !patterns
                .iter()
                .all(|pattern| CachePolicy::is_variable_pattern(pattern))
        {
            return Err("the entries of `ignore_env` are invalid, unsorted or too many");
        }

        if self
            .ttl
            .is_some_and(|ttl| ttl == Span(0) || ttl > TIME_LIMIT_MAX)
        {
            return Err("the `ttl` of the cache is out of range");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_must_be_canonical_and_bounded() {
        let ignoring = |patterns: &[&str]| CachePolicy {
            ignored_variables: patterns.iter().map(ToString::to_string).collect(),
            ..CachePolicy::default()
        };
        assert_eq!(ignoring(&["A", "CI_*"]).verify(), Ok(()));

        let long = "A".repeat(IGNORED_VARIABLE_BYTES_MAX + 1);
        for patterns in [&["B", "A"][..], &["A", "A"], &[""], &["A=1"], &[&long]] {
            assert!(ignoring(patterns).verify().is_err(), "{patterns:?}");
        }
        let ignored_variables = (0..=IGNORED_VARIABLES_MAX)
            .map(|number| format!("V{number:04}"))
            .collect();
        assert!(
            CachePolicy {
                ignored_variables,
                ..ignoring(&[])
            }
            .verify()
            .is_err()
        );
        assert!(
            CachePolicy {
                ttl: Some(Span(0)),
                ..ignoring(&[])
            }
            .verify()
            .is_err()
        );
    }
}
