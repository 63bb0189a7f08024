//! The remarks beside the comparison of a reproduction with its original, and the verdict.
//!
//! A reproduction runs the original run again on its recorded inputs. Equal outputs prove little
//! if, for example, a step has read a file that the original left behind. Different outputs prove
//! little if a step lacked an input.

use dagmar_proto::v1::ReproductionVerdict;

/// A remark about one step of a reproduction, or about the whole run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caveat {
    pub(crate) kind: CaveatKind,
    pub(crate) message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CaveatKind {
    /// A step has a result that could not be compared.
    NotCompared,
    /// A step may have used a result of the original instead of computing its own.
    Contaminated,
    /// A step did not run, and might have another result if it did.
    NotRun,
    /// A step ran without a file or a package that the original had.
    MissingInput,
    /// A step had a file, a variable, software or a server that did not come from the record.
    OtherInput,
    /// Something does not count as a result, such as the paths in `cache.ignore`.
    Excluded,
}

impl CaveatKind {
    pub fn with(self, message: impl Into<String>) -> Caveat {
        Caveat {
            kind: self,
            message: message.into(),
        }
    }

    /// Whether results may differ although all compared outputs are equal. That is not so for a
    /// missing or changed input: equal outputs show that it did not matter.
    pub fn prevents_verification(self) -> bool {
        matches!(self, Self::NotCompared | Self::Contaminated | Self::NotRun)
    }

    /// The name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotCompared => "not_compared",
            Self::Contaminated => "contaminated",
            Self::NotRun => "not_run",
            Self::MissingInput => "missing_input",
            Self::OtherInput => "other_input",
            Self::Excluded => "excluded",
        }
    }
}

/// What the comparison of all outputs has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Differences {
    None,
    /// Every step that differs lacked an input, or follows one that did.
    AfterMissingInputs,
    Unexplained,
}

pub(super) fn verdict(
    differences: Differences,
    caveats: impl IntoIterator<Item = CaveatKind>,
) -> ReproductionVerdict {
    let is_incomplete = caveats.into_iter().any(CaveatKind::prevents_verification);
    match differences {
        Differences::Unexplained => ReproductionVerdict::Different,
        Differences::None if !is_incomplete => ReproductionVerdict::Same,
        Differences::None | Differences::AfterMissingInputs => ReproductionVerdict::NotVerified,
    }
}

#[cfg(test)]
mod tests {
    use ReproductionVerdict::{Different, NotVerified, Same};

    use super::*;

    #[test]
    fn same_means_that_every_result_was_compared_and_is_equal() {
        assert_eq!(verdict(Differences::None, []), Same);
        for (kind, name, if_equal) in [
            (CaveatKind::NotCompared, "not_compared", NotVerified),
            (CaveatKind::Contaminated, "contaminated", NotVerified),
            (CaveatKind::NotRun, "not_run", NotVerified),
            (CaveatKind::MissingInput, "missing_input", Same),
            (CaveatKind::OtherInput, "other_input", Same),
            (CaveatKind::Excluded, "excluded", Same),
        ] {
            let kinds = [CaveatKind::Excluded, kind];
            assert_eq!(kind.name(), name);
            assert_eq!(verdict(Differences::None, kinds), if_equal, "{name}");
            assert_eq!(verdict(Differences::AfterMissingInputs, kinds), NotVerified);
            assert_eq!(verdict(Differences::Unexplained, kinds), Different);
        }
    }
}
