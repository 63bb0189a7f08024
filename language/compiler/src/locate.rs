//! Locates steps and parameters in a pipeline file by name.
//!
//! A graph has no source positions. To point at a line after compilation, the file is parsed again
//! and searched for a path such as `each.*.fit`.

use crate::diagnostic::Report;
use crate::source::{SourceLocation, SourceSpan};
use crate::yaml::{self, View, Yaml};

/// A part of a pipeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PipelineElement {
    /// A step by its dot path, in which `*` stands for every item.
    Step(String),
    Parameter(String),
    /// A key about the whole pipeline, such as `deadline` or `on.success`.
    Setting(&'static str),
    /// A key of the configuration, such as `catalog`.
    Service(&'static str),
}

impl PipelineElement {
    /// The name as written in the pipeline file.
    pub fn name(&self) -> &str {
        match self {
            PipelineElement::Step(path) => path.rsplit('.').next().unwrap_or_default(),
            PipelineElement::Parameter(name) => name,
            PipelineElement::Setting(key) | PipelineElement::Service(key) => key,
        }
    }

    /// The location of the name in a pipeline file. For a step of a nested file, that of the
    /// enclosing composite.
    pub fn location(&self, file: &str, text: &str) -> Option<SourceLocation> {
        let mut report = Report::new(file, text);
        let tree = yaml::load(text, &mut report)?;
        self.span(tree.root()).map(|span| report.location_of(span))
    }

    pub(crate) fn span(&self, root: Yaml<'_>) -> Option<SourceSpan> {
        match self {
            PipelineElement::Service(_) => None,
            PipelineElement::Step(path) => find_step(root, root, path),
            PipelineElement::Parameter(name) => {
                entry_in(root, "parameters", name).map(|(span, _)| span)
            }
            PipelineElement::Setting(key) => {
                let top = entry(root, "dag").map_or(root, |(_, dag)| dag);
                let nested = key
                    .split_once('.')
                    .and_then(|(group, key)| entry_in(top, group, key));
                nested.or_else(|| entry(top, key)).map(|(span, _)| span)
            }
        }
    }
}

/// Follows a dot path from a section, as far as the file has it.
fn find_step<'t>(root: Yaml<'t>, section: Yaml<'t>, path: &str) -> Option<SourceSpan> {
    // A path alternates between steps and frames. A frame is a branch name, or `*` for map items.
    let mut parts = path.splitn(3, '.');
    let (span, step) = entry_in(section, "steps", parts.next()?)?;
    let Some((frame, rest)) = parts.next().zip(parts.next()) else {
        return Some(span);
    };

    let body = find_body(root, step, frame).unwrap_or(step);
    find_step(root, body, rest).or(Some(span))
}

/// The mapping with the steps that a composite runs in `frame`.
fn find_body<'t>(root: Yaml<'t>, composite: Yaml<'t>, frame: &str) -> Option<Yaml<'t>> {
    if let Some((_, branches)) = entry(composite, "branches")
        && let Some((_, branch)) = entry(branches, frame)
    {
        return Some(branch);
    }
    if let Some((_, used)) = entry(composite, "use")
        && let View::Scalar(name) = used.view()
        && let Some((_, section)) = entry_in(root, "sections", name.text)
    {
        return Some(section);
    }

    // The body is directly under a key, such as `branch` in a map or `default` in a conditional.
    let key = if frame == "*" { "branch" } else { frame };
    entry(composite, key).map(|(_, body)| body)
}

/// An entry of a group such as `steps`. Files of Magnus have their groups under `dag`.
fn entry_in<'t>(yaml: Yaml<'t>, group: &str, name: &str) -> Option<(SourceSpan, Yaml<'t>)> {
    let direct = entry(yaml, group).and_then(|(_, group)| entry(group, name));
    direct.or_else(|| entry_in(entry(yaml, "dag")?.1, group, name))
}

/// The span of a key in a mapping, and its value.
fn entry<'t>(yaml: Yaml<'t>, name: &str) -> Option<(SourceSpan, Yaml<'t>)> {
    yaml.as_map()?
        .get(name)
        .map(|(key, value)| (key.span, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_found_at_any_depth() {
        let text = "x: 1\nsteps:\n  a: {type: map, branch: {steps: {b c: {type: section}}}}\n";
        let location_of =
            |path: &str| PipelineElement::Step(path.to_owned()).location("p.yaml", text);
        let location = location_of("a.*.b c").expect("the name exists");
        assert_eq!((location.line, location.column), (3, 35));
        assert!(location_of("d").is_none());
    }

    #[test]
    fn steps_with_the_same_name_have_distinct_locations() {
        let text = "dag:
  steps:
    p:
      branches:
        x: {steps: {a: {command: x}}}
        y: {steps: {a: {command: x}}}
    a: {command: x}
    elsewhere: {type: dag, dag_definition: other.yaml}
    named: {type: section, use: one}
  sections:
    one: {steps: {a: {command: x}}}
";
        let line = |path: &str| {
            Some(
                PipelineElement::Step(path.to_owned())
                    .location("p.yaml", text)?
                    .line,
            )
        };
        let paths = ["p.x.a", "p.y.a", "a", "elsewhere.dag.a", "named.dag.a"];
        assert_eq!(paths.map(line), [5, 6, 7, 8, 11].map(Some));
    }
}
