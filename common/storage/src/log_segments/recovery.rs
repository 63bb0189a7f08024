//! Repairs a directory of log segments after a reboot. A segment is an append-only file with the
//! output of steps, in checksummed chunks.
//!
//! Output is appended without a sync, so a power failure can leave zeros in place of the last
//! chunks. They are cut off before anybody reads the segment. Damage that appears later in the same
//! boot is corruption, which readers report.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dagmar_types::envelope::EnvelopeError;

use super::{LogSegmentError, segment_path, segments_in, visit_chunks};
use crate::files::{AtomicFile, Durability};
use crate::unsynced;

/// Cuts each segment after its last valid chunk, once in each boot. A file beside `directory`
/// records that. Call it before anything is appended.
pub fn recover(directory: &Path) -> io::Result<()> {
    unsynced::once_per_boot(&directory.with_extension("boot"), || {
        for number in segments_in(directory)? {
            recover_segment(directory, number).map_err(|error| {
                let path = segment_path(directory, number);
                io::Error::new(error.kind(), format!("{}: {error}", path.display()))
            })?;
        }
        Ok(())
    })
}

fn recover_segment(directory: &Path, number: u32) -> io::Result<()> {
    let mut valid_length = 0;
    let visited = visit_chunks(directory, number, &mut |range, _, _| {
        valid_length = range.end;
    });
    match visited {
        Err(LogSegmentError::Read(error)) => return Err(error),
        // The checksum of this chunk is right, so another version of Dagmar can read it.
        Err(LogSegmentError::Damaged(_, EnvelopeError::UnsupportedVersion { .. })) => return Ok(()),
        _ => {}
    }

    let path = segment_path(directory, number);
    let metadata = path.metadata()?;
    if metadata.len() == valid_length {
        return Ok(());
    }
    tracing::warn!(
        "discarding the last {} bytes of {}, which are invalid after a reboot",
        metadata.len() - valid_length,
        path.display()
    );
    if metadata.nlink() == 1 {
        let file = File::options().write(true).open(&path)?;
        return file.set_len(valid_length);
    }

    // The other link is in the archive of a run, which must not change.
    let copy = AtomicFile::create(&path)?;
    let mut valid_part = File::open(&path)?.take(valid_length);
    io::copy(&mut valid_part, &mut copy.as_file())?;
    copy.commit(Durability::Content)?;
    Ok(())
}
