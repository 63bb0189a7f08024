//! Creates the data directory, and closes it to other users.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use dagmar_access::auth::authority::CertificateAuthority;
use dagmar_storage::ignore_if_empty;
use dagmar_types::error::{Code, Error};

/// Creates the private data directory, and returns its canonical path.
pub(super) fn prepare_data_dir(data_dir: &Path) -> Result<PathBuf, Error> {
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(data_dir);
    created.map_err(|error| Error::storage("create", data_dir, &error))?;
    restrict_permissions(data_dir)?;
    ignore_if_empty(data_dir).map_err(|error| Error::storage("write to", data_dir, &error))?;
    data_dir
        .canonicalize()
        .map_err(|error| Error::storage("resolve", data_dir, &error))
}

/// Makes an existing directory private. Refuses if it has files but no certificate authority: it is
/// then not a coordinator's directory, and other users may need it.
fn restrict_permissions(data_dir: &Path) -> Result<(), Error> {
    let to_error = |error| Error::storage("set the permissions of", data_dir, &error);
    let metadata = fs::metadata(data_dir).map_err(to_error)?;
    let is_private = metadata.permissions().mode() & 0o077 == 0;
    if is_private {
        return Ok(());
    }

    // `lost+found` does not count, since every new file system has it.
    let mut entries = fs::read_dir(data_dir).map_err(to_error)?.flatten();
    if !CertificateAuthority::exists_in(data_dir)
        && entries.any(|entry| entry.file_name() != "lost+found")
    {
        let display = data_dir.display();
        let message = format!("{display} contains other files and is accessible to other users");
        return Err(Error::new(Code::Usage, message)
            .with_detail("a coordinator keeps secrets in its data directory")
            .with_help("choose a new directory with --data")
            .with_help(format!(
                "chmod 700 {display}    if only the coordinator needs it"
            )));
    }
    fs::set_permissions(data_dir, Permissions::from_mode(0o700)).map_err(to_error)
}
