//! The descriptions of steps.
//!
//! They have a table of their own, apart from tasks and composites, so that they never affect
//! cache keys or the decision to run a step again.

use super::{Graph, VerifyError, wire};
use crate::ids::{NodeNo, SectionNo};
use crate::limits::STEP_DESCRIPTION_BYTES_MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepDescription {
    pub section: SectionNo,
    pub node: NodeNo,
    /// Untrusted text, which may have several lines. Never empty.
    pub text: String,
}

impl StepDescription {
    pub(super) fn sort_key(&self) -> (SectionNo, NodeNo) {
        (self.section, self.node)
    }

    pub(super) fn to_wire(&self) -> wire::StepDescription {
        wire::StepDescription {
            section: self.section.0,
            node: self.node.0,
            text: self.text.clone(),
        }
    }

    pub(super) fn from_wire(message: wire::StepDescription) -> Self {
        StepDescription {
            section: SectionNo(message.section),
            node: NodeNo(message.node),
            text: message.text,
        }
    }
}

impl Graph {
    pub fn step_description(&self, section: SectionNo, node: NodeNo) -> Option<&str> {
        let descriptions = &self.step_descriptions;
        let index = descriptions.binary_search_by_key(&(section, node), StepDescription::sort_key);
        index.ok().map(|index| descriptions[index].text.as_str())
    }

    /// This graph with the descriptions, the result and the settings of `other`, none of which
    /// affect its steps.
    ///
    /// This graph is expected to have the sections of `other`, followed by sections that steps have
    /// generated. The generated sections keep their descriptions.
    #[must_use]
    pub fn with_descriptions_of(&self, other: &Graph) -> Graph {
        let of_generated_sections = self
            .step_descriptions
            .iter()
            .filter(|description| description.section.0 as usize >= other.sections.len());
        Graph {
            description: other.description.clone(),
            result: other.result.clone(),
            settings: other.settings.clone(),
            step_descriptions: other
                .step_descriptions
                .iter()
                .chain(of_generated_sections)
                .cloned()
                .collect(),
            ..self.clone()
        }
    }

    pub(super) fn verify_step_descriptions(&self) -> Result<(), VerifyError> {
        let mut previous = None;
        for (index, description) in self.step_descriptions.iter().enumerate() {
            let violation = |rule| Err(VerifyError::StepDescription { index, rule });
            let key = description.sort_key();
            if previous.is_some_and(|previous| previous >= key) {
                return violation("is out of order");
            }
            previous = Some(key);
            let section = self.sections.get(description.section.0 as usize);
            if section.is_none_or(|section| description.node.0 >= section.len()) {
                return violation("belongs to no step");
            }
            if !(1..=STEP_DESCRIPTION_BYTES_MAX).contains(&description.text.len()) {
                return violation("is empty or too long");
            }
        }
        Ok(())
    }
}
