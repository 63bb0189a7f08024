//! Nodes that run sections: their modes, and the frames of each mode.
//!
//! A composite opens frames, and a frame is one instance of a section. The engine opens, stops,
//! merges and names frames the same way for all modes; everything mode-specific is in this file.

use std::borrow::Cow;

use bincode::{Decode, Encode};

use super::{
    CacheDefaults, FailureAllowance, MapItems, PassedVariables, ProjectDefaults, SecretSource,
    StepArgument, ValueDefaults,
};
use crate::ids::{Digest, SectionNo};
use crate::plugin::Plugin;

/// A node that runs sections instead of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Composite {
    pub mode: CompositeMode,
    /// Stops everything inside as soon as one frame is certain to fail.
    pub fail_fast: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompositeMode {
    /// One frame of `body` for each item.
    Map {
        body: SectionNo,
        items: MapItems,
        index_as: Option<String>,
        /// The limit of concurrent frames; None: as many as the workers take.
        max_parallel: Option<u32>,
        /// The section of an extra frame after the last item: a task that reduces the lists.
        reducer: Option<SectionNo>,
        allowance: Option<FailureAllowance>,
    },
    /// One frame for each branch.
    Parallel {
        branches: Vec<Branch>,
        max_parallel: Option<u32>,
    },
    /// One frame: a nested pipeline, or a section that is used by its name.
    Nested {
        body: SectionNo,
        arguments: Vec<StepArgument>,
    },
    /// One frame: a section that an earlier step generated as the value of `parameter`.
    Dynamic {
        parameter: String,
        arguments: Vec<StepArgument>,
        defaults: SectionDefaults,
        /// Whether the step that returns `parameter` may call tasks while it runs, instead of
        /// returning a section. Each call adds one frame, numbered in the order of the calls.
        has_calls: bool,
        /// The sections compiled so far, oldest first. There can be several, such as one for each
        /// item of an enclosing map. The frame of a generated one has its index here as its number.
        sections: Vec<DynamicSection>,
    },
    /// One frame: the branch named like the value of `parameter`. With `has_default`, the last
    /// branch runs if no other matches.
    Conditional {
        parameter: String,
        branches: Vec<Branch>,
        has_default: bool,
    },
    /// One frame after another, until `break_on` is true at the end of one.
    Loop {
        body: SectionNo,
        max_iterations: u32,
        break_on: Option<String>,
        index_as: Option<String>,
    },
}

/// What a generated section inherits from its pipeline and its configuration. The graph carries it,
/// because the section is compiled at run time, without either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct SectionDefaults {
    /// The base directory of file names in the section.
    pub data_folder: Option<String>,
    pub secrets: SecretSource,
    pub executor: Option<Plugin>,
    pub caching: CacheDefaults,
    pub values: ValueDefaults,
    pub pass_env: Option<PassedVariables>,
    pub project: ProjectDefaults,
}

/// A named section of a composite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    pub name: String,
    pub body: SectionNo,
}

/// A section that was generated at run time, and the value from which it was compiled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DynamicSection {
    pub source_digest: Digest,
    pub body: SectionNo,
    pub role: SectionRole,
}

/// Why a [`DynamicSection`] was added to the graph.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SectionRole {
    /// A step has returned the section, which runs as the only frame of its composite.
    Generated,
    /// A dynamic function calls the section any number of times, each in a frame of its own.
    Definition,
}

impl SectionRole {
    /// See [`Composite::wildcard_key`].
    pub(super) fn wildcard_key(self) -> &'static str {
        match self {
            SectionRole::Generated => NESTED_FRAME_KEY,
            SectionRole::Definition => "*",
        }
    }
}

/// The key of the only frame of a nested or dynamic section.
const NESTED_FRAME_KEY: &str = "dag";
/// The key of the frame in which a map's reducer runs.
const REDUCER_FRAME_KEY: &str = "all";
/// Stands in for the number of a reducer's frame. The real number depends on how many items the map
/// has, which only a run knows. Like the real number, this one is higher than that of any item.
pub const REDUCER_FRAME: u32 = u32::MAX;

impl Composite {
    pub fn new(mode: CompositeMode) -> Self {
        Composite {
            mode,
            fail_fast: false,
        }
    }

    /// The sections that the composite runs, in order of declaration.
    pub fn sections(&self) -> Vec<SectionNo> {
        match &self.mode {
            CompositeMode::Map { body, reducer, .. } => {
                std::iter::once(*body).chain(*reducer).collect()
            }
            CompositeMode::Nested { body, .. } | CompositeMode::Loop { body, .. } => vec![*body],
            CompositeMode::Dynamic { sections, .. } => {
                sections.iter().map(|section| section.body).collect()
            }
            CompositeMode::Parallel { branches, .. }
            | CompositeMode::Conditional { branches, .. } => {
                branches.iter().map(|branch| branch.body).collect()
            }
        }
    }

    /// The named branches; none if all frames are instances of one section.
    pub fn branches(&self) -> &[Branch] {
        match &self.mode {
            CompositeMode::Parallel { branches, .. }
            | CompositeMode::Conditional { branches, .. } => branches,
            _ => &[],
        }
    }

    /// The parameters that decide which frames the composite opens, and with which values.
    pub fn referenced_names(&self) -> Vec<&str> {
        match &self.mode {
            CompositeMode::Map { items, .. } => items.source_names().collect(),
            CompositeMode::Loop { break_on, .. } => break_on.as_deref().into_iter().collect(),
            CompositeMode::Nested { arguments, .. } => {
                arguments.iter().filter_map(StepArgument::source).collect()
            }
            CompositeMode::Dynamic {
                parameter,
                arguments,
                ..
            } => {
                let sources = arguments.iter().filter_map(StepArgument::source);
                sources.chain([parameter.as_str()]).collect()
            }
            CompositeMode::Conditional { parameter, .. } => vec![parameter.as_str()],
            CompositeMode::Parallel { .. } => Vec::new(),
        }
    }

    /// The section in which the reducer of a map runs.
    pub fn reducer(&self) -> Option<SectionNo> {
        match &self.mode {
            CompositeMode::Map { reducer, .. } => *reducer,
            _ => None,
        }
    }

    /// How a map gets its items.
    pub fn items(&self) -> Option<&MapItems> {
        match &self.mode {
            CompositeMode::Map { items, .. } => Some(items),
            _ => None,
        }
    }

    /// The failures that a map tolerates.
    pub fn allowance(&self) -> Option<&FailureAllowance> {
        match &self.mode {
            CompositeMode::Map { allowance, .. } => allowance.as_ref(),
            _ => None,
        }
    }

    /// The parameters that the composite gives to the steps of each frame, except a reducer's.
    pub fn frame_names(&self) -> Vec<&str> {
        match &self.mode {
            CompositeMode::Map {
                items, index_as, ..
            } => items.item_names().chain(index_as.as_deref()).collect(),
            CompositeMode::Loop { index_as, .. } => index_as.as_deref().into_iter().collect(),
            CompositeMode::Nested { arguments, .. } | CompositeMode::Dynamic { arguments, .. } => {
                arguments.iter().map(|argument| argument.name()).collect()
            }
            CompositeMode::Parallel { .. } | CompositeMode::Conditional { .. } => Vec::new(),
        }
    }

    /// The section of any frame except that of a reducer or a call.
    pub fn body(&self, frame: u32) -> SectionNo {
        match &self.mode {
            CompositeMode::Map { body, .. }
            | CompositeMode::Nested { body, .. }
            | CompositeMode::Loop { body, .. } => *body,
            CompositeMode::Dynamic { sections, .. } => sections[frame as usize].body,
            CompositeMode::Parallel { branches, .. }
            | CompositeMode::Conditional { branches, .. } => branches[frame as usize].body,
        }
    }

    /// The name of a frame of this section in paths: `each.3`, `each.all`, `both.left`, `load.dag`.
    pub fn frame_key(&self, frame: u32, section: SectionNo) -> Cow<'_, str> {
        match &self.mode {
            CompositeMode::Map { reducer, .. } if *reducer == Some(section) => {
                REDUCER_FRAME_KEY.into()
            }
            CompositeMode::Map { .. } | CompositeMode::Loop { .. } => frame.to_string().into(),
            CompositeMode::Dynamic { .. } if self.is_definition(section) => {
                frame.to_string().into()
            }
            CompositeMode::Nested { .. } | CompositeMode::Dynamic { .. } => NESTED_FRAME_KEY.into(),
            CompositeMode::Parallel { branches, .. }
            | CompositeMode::Conditional { branches, .. } => {
                branches[frame as usize].name.as_str().into()
            }
        }
    }

    /// The key that stands for all frames of a section: `*` if they are numbered. `position` matters
    /// only for a branch, and is its index in [`Self::branches`].
    pub fn wildcard_key(&self, position: u32, section: SectionNo) -> Cow<'_, str> {
        let is_item = self.is_numbered() && self.reducer() != Some(section);
        if is_item || self.is_definition(section) {
            "*".into()
        } else {
            self.frame_key(position, section)
        }
    }

    /// The inverse of [`Self::frame_key`]: the number and the section of each frame with this key.
    ///
    /// Only a dynamic composite can have more than one, because all of its generated sections share
    /// a key, and a call can run any of its definitions. The frame of a reducer is
    /// given as `REDUCER_FRAME` (`u32::MAX`).
    pub fn frames_with_key(&self, key: &str) -> Vec<(u32, SectionNo)> {
        let with_body = |frame: u32| (frame, self.body(frame));
        match &self.mode {
            CompositeMode::Map { reducer, .. } if key == REDUCER_FRAME_KEY => {
                Vec::from_iter(reducer.map(|section| (REDUCER_FRAME, section)))
            }
            CompositeMode::Map { .. } | CompositeMode::Loop { .. } => {
                Vec::from_iter(key.parse::<u32>().ok().map(with_body))
            }
            CompositeMode::Nested { body, .. } if key == NESTED_FRAME_KEY => vec![(0, *body)],
            CompositeMode::Dynamic { sections, .. } => {
                let call = key.parse::<u32>().ok();
                let mut frames = Vec::new();
                for (index, section) in (0..).zip(sections) {
                    let frame = match section.role {
                        SectionRole::Generated => (key == NESTED_FRAME_KEY).then_some(index),
                        SectionRole::Definition => call,
                    };
                    frames.extend(frame.map(|frame| (frame, section.body)));
                }
                frames
            }
            CompositeMode::Nested { .. } => Vec::new(),
            CompositeMode::Parallel { branches, .. }
            | CompositeMode::Conditional { branches, .. } => {
                let index = branches.iter().position(|branch| branch.name == key);
                Vec::from_iter(index.map(|index| with_body(index as u32)))
            }
        }
    }

    /// The frame of the generated section that was compiled from this value.
    pub fn dynamic_frame(&self, source: Digest) -> Option<u32> {
        self.find_compiled(source, SectionRole::Generated)
    }

    /// The section for calls that was compiled from this value.
    pub fn definition(&self, source: Digest) -> Option<SectionNo> {
        let index = self.find_compiled(source, SectionRole::Definition)?;
        Some(self.compiled_sections()[index as usize].body)
    }

    /// The index of a section among those that were compiled at run time.
    pub fn find_compiled(&self, source: Digest, role: SectionRole) -> Option<u32> {
        let mut sections = self.compiled_sections().iter();
        let index =
            sections.position(|section| section.source_digest == source && section.role == role)?;
        Some(index as u32)
    }

    /// Whether `body` is a section that the calls of this composite run.
    pub fn is_definition(&self, body: SectionNo) -> bool {
        // Each new section is appended to the graph, so their numbers ascend.
        let sections = self.compiled_sections();
        let found = sections.binary_search_by_key(&body, |section| section.body);
        found.is_ok_and(|index| sections[index].role == SectionRole::Definition)
    }

    fn compiled_sections(&self) -> &[DynamicSection] {
        match &self.mode {
            CompositeMode::Dynamic { sections, .. } => sections,
            _ => &[],
        }
    }

    /// True for the section of a dynamic function that can wait for tasks.
    pub fn has_calls(&self) -> bool {
        self.calls_parameter().is_some()
    }

    /// The name of the output in which the dynamic function returns its steps. Its value is null if
    /// the function has made calls instead. None unless the composite has `calls`.
    pub fn calls_parameter(&self) -> Option<&str> {
        match &self.mode {
            CompositeMode::Dynamic {
                parameter,
                has_calls: true,
                ..
            } => Some(parameter),
            _ => None,
        }
    }

    /// True if frames are numbered: the items of a map, or the iterations of a loop.
    pub fn is_numbered(&self) -> bool {
        self.is_map() || self.is_loop()
    }

    pub fn is_map(&self) -> bool {
        matches!(self.mode, CompositeMode::Map { .. })
    }

    pub fn is_loop(&self) -> bool {
        matches!(self.mode, CompositeMode::Loop { .. })
    }

    /// True if the section is generated by a step.
    pub fn is_dynamic(&self) -> bool {
        matches!(self.mode, CompositeMode::Dynamic { .. })
    }

    /// The limit of concurrent frames that the pipeline sets.
    pub fn max_parallel(&self) -> Option<u32> {
        match &self.mode {
            CompositeMode::Map { max_parallel, .. }
            | CompositeMode::Parallel { max_parallel, .. } => *max_parallel,
            _ => None,
        }
    }
}
