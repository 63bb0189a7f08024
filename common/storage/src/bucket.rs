//! Inputs in users' buckets, which are pinned by their listing and not copied.

use dagmar_common::data::FileContent;
use dagmar_common::error::{Code, Error};

use crate::tree::Tree;

pub fn is_url(text: &str) -> bool {
    ["s3://", "gs://", "az://"].iter().any(|scheme| text.starts_with(scheme))
}

/// Lists the objects below a prefix. Blocks; call it outside an async runtime.
pub fn pin_dir(url: &str) -> Result<Tree, Error> {
    Err(Error::new(Code::Internal, url))
}

/// Looks up one object. Blocks; call it outside an async runtime.
pub fn pin_file(url: &str) -> Result<FileContent, Error> {
    Err(Error::new(Code::Internal, url))
}
