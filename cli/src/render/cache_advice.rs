//! Formats the advice for steps that keep missing the cache.
//!
//! Each piece of advice is a line to paste into the pipeline, such as `cache: {ignore:
//! [mlflow.db]}`, followed by the checks that the user gives up by adding it.
//! `dagmar_cache::advice` works out the line.

use dagmar_cache::advice::CacheAdvice;

use super::text::escaped;

pub fn lines(all: &[CacheAdvice]) -> Vec<String> {
    let mut lines = Vec::new();
    for advice in all {
        lines.push(format!("to cache {}:", advice.steps.join(", ")));
        lines.push(format!("  fix    {}", advice.line));
        for consequence in consequences(advice) {
            lines.push(format!("         {consequence}"));
        }
    }
    lines.iter().map(|line| escaped(line)).collect()
}

fn consequences(advice: &CacheAdvice) -> Vec<String> {
    let mut lines = Vec::new();
    for path in &advice.paths {
        let readers = if path.read_by.is_empty() {
            "no traced step reads it".to_owned()
        } else {
            format!("read by {}", path.read_by.join(", "))
        };
        lines.push(format!(
            "{} is then neither checked nor restored; {readers}",
            path.pattern
        ));
    }
    if advice.paths.iter().any(|path| !path.read_by.is_empty()) {
        lines.push(
            "leave out a file from which a step takes data, or its result will be stale".to_owned(),
        );
    }
    if advice.ignores_network {
        lines.push("remote changes then go unnoticed; see also `ttl`".to_owned());
    }
    lines
}
