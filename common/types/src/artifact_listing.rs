//! The artifacts in the records of steps.
//!
//! An artifact is a file or a tree. A record has only the hash of a tree. The listing of its files
//! is in the catalog, where an [`ArtifactLister`] reads it.

use std::path::Path;

use crate::artifact::Artifact;
use crate::data::FileContent;
use crate::error::{Code, Error};

pub fn has_tree(artifacts: &[Artifact]) -> bool {
    artifacts
        .iter()
        .any(|artifact| matches!(artifact, Artifact::Tree(_)))
}

pub type FileVisitor<'a> = &'a mut dyn FnMut(&Path, &FileContent) -> Result<(), Error>;

/// A path with a description of what it is on each side; None where a side does not have it.
#[derive(Debug)]
pub struct PathDifference<'a> {
    pub path: &'a Path,
    pub values: [Option<String>; 2],
}

/// Reads the listings of trees. Artifacts are in order of precedence, and files are visited in the
/// order of their paths.
pub trait ArtifactLister {
    fn all_files(&self, artifacts: &[Artifact], visit: FileVisitor<'_>) -> Result<(), Error>;

    /// The files that a `get` with these patterns selects.
    fn selected_files(
        &self,
        artifacts: &[Artifact],
        patterns: &[String],
        visit: FileVisitor<'_>,
    ) -> Result<(), Error>;

    /// The paths whose contents differ, wherever they are stored.
    fn differences(
        &self,
        sides: [&[Artifact]; 2],
        visit: &mut dyn FnMut(PathDifference<'_>),
    ) -> Result<(), Error>;
}

/// Whether the error says that a listing is absent or unusable, as after an import without files.
/// Readers then show the tree as one entry. They pass on other errors, which may be transient.
pub fn is_unavailable(error: &Error) -> bool {
    matches!(
        error.code,
        Code::NotFound | Code::BadProject | Code::Damaged
    )
}

/// The lister where there is no catalog.
#[derive(Clone, Copy, Debug)]
pub struct NoListings;

impl NoListings {
    fn fail() -> Result<(), Error> {
        Err(Error::new(
            Code::NotFound,
            "cannot list a directory: no catalog is available",
        ))
    }
}

impl ArtifactLister for NoListings {
    fn all_files(&self, _: &[Artifact], _: FileVisitor<'_>) -> Result<(), Error> {
        NoListings::fail()
    }

    fn selected_files(
        &self,
        _: &[Artifact],
        _: &[String],
        _: FileVisitor<'_>,
    ) -> Result<(), Error> {
        NoListings::fail()
    }

    fn differences(
        &self,
        _: [&[Artifact]; 2],
        _: &mut dyn FnMut(PathDifference<'_>),
    ) -> Result<(), Error> {
        NoListings::fail()
    }
}
