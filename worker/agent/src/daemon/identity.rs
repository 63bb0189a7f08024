//! The durable identity of a worker daemon: its id, and one incarnation for each start.
//!
//! An `Incarnation` is a start counter and a nonce. The upper half of the nonce is an epoch, which
//! stays the same for as long as the worker's records of started trials are known to be complete.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dagmar_environment::host::trial_records;
use dagmar_storage::older_formats::{self, FormatSample};
use dagmar_storage::{files, unsynced};
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Incarnation, WorkerId};

const FILE: &str = "worker";
/// Holds `WORKER BOOT_ID DEVICE:INODE EPOCH`: the current epoch of the records, after the worker,
/// the boot and the lock file for which it is valid.
const EPOCH_FILE: &str = "records.row";
/// It also stands for the whole data directory.
const VERSION: u16 = 7;
const ID_BYTES: usize = 16;

/// Refuses a data directory that an older version has written.
pub fn check_version(data_dir: &Path) -> Result<(), Error> {
    let sample = FormatSample {
        file: data_dir.join(FILE),
        kind: EnvelopeKind::WorkerIdentity,
        version: VERSION,
    };
    older_formats::check_directory(data_dir, [sample])
}

/// Whether no daemon has run steps in this directory.
pub fn is_unused(data_dir: &Path) -> bool {
    !data_dir.join(FILE).exists() && !data_dir.join(trial_records::FILE).exists()
}

/// Persists the next incarnation, and the worker id on first start. The id in a certificate takes
/// precedence.
pub fn next_incarnation(
    data_dir: &Path,
    lock: &File,
    certified: Option<WorkerId>,
) -> Result<(WorkerId, Incarnation), Error> {
    files::remove_stale_temp_files(data_dir);
    let path = data_dir.join(FILE);
    let (previous_id, previous_number) = match fs::read(&path) {
        Ok(bytes) => decode(&bytes).map_err(|error| damaged(&path, &error))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => (random()?, 0),
        Err(error) => return Err(Error::storage("read", &path, &error)),
    };

    let id = certified.map_or(previous_id, |id| id.0);
    let number = previous_number + 1;
    let body = [&id.to_be_bytes()[..], &number.to_be_bytes()].concat();
    let bytes = envelope::seal(EnvelopeKind::WorkerIdentity, VERSION, &body);
    files::replace_durably(&path, &bytes)?;
    let epoch = records_epoch(data_dir, lock, id)
        .map_err(|error| Error::storage("write to", data_dir, &error))?;
    let nonce = u64::from(epoch) << 32 | u64::from(random()? as u32);
    Ok((WorkerId(id), Incarnation { number, nonce }))
}

/// Identifies the series of incarnations whose records are complete. A new epoch starts when the
/// host reboots, when the records are deleted, and in a copy of the directory, whose `lock` is a
/// different file.
fn records_epoch(data_dir: &Path, lock: &File, worker: u128) -> io::Result<u32> {
    let path = data_dir.join(EPOCH_FILE);
    let lock = lock.metadata()?;
    let scope = format!(
        "{worker:032x} {} {}:{} ",
        unsynced::boot_id(),
        lock.dev(),
        lock.ino()
    );
    let recorded = if data_dir.join(trial_records::FILE).exists() {
        fs::read_to_string(&path).unwrap_or_default()
    } else {
        String::new()
    };

    let previous_epoch = recorded
        .strip_prefix(&scope)
        .and_then(|epoch| epoch.strip_suffix('\n')?.parse().ok());
    if let Some(epoch) = previous_epoch {
        return Ok(epoch);
    }

    // Avoid 0, which tells the coordinator that the worker has no earlier records.
    let epoch = getrandom::u32()?.max(1);
    fs::write(path, format!("{scope}{epoch}\n"))?;
    Ok(epoch)
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum DecodeError {
    #[error("the file {0}")]
    Envelope(EnvelopeError),
    #[error("the file has the wrong length")]
    WrongLength,
}

/// Returns the worker id and the number of its last incarnation.
fn decode(bytes: &[u8]) -> Result<(u128, u64), DecodeError> {
    let body = envelope::open(EnvelopeKind::WorkerIdentity, VERSION, bytes)
        .map_err(DecodeError::Envelope)?;
    let (id, number) = body
        .split_first_chunk::<ID_BYTES>()
        .ok_or(DecodeError::WrongLength)?;
    let number = number.try_into().map_err(|_| DecodeError::WrongLength)?;
    Ok((u128::from_be_bytes(*id), u64::from_be_bytes(number)))
}

fn damaged(path: &Path, error: &DecodeError) -> Error {
    Error::new(Code::Damaged, "cannot read the worker's identity file")
        .at(path.display().to_string())
        .with_detail(error.to_string())
        .with_help("an empty --data directory, to join as a new worker")
}

fn random() -> Result<u128, Error> {
    let mut bytes = [0; ID_BYTES];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::wrap(Code::Internal, "cannot get random bytes", error))?;
    Ok(u128::from_be_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn start_worker(directory: &TempDir, certified: Option<WorkerId>) -> (WorkerId, Incarnation) {
        let lock = File::options()
            .create(true)
            .append(true)
            .open(directory.path().join("lock"));
        next_incarnation(directory.path(), &lock.unwrap(), certified).unwrap()
    }

    #[test]
    fn each_start_is_a_new_incarnation_of_one_worker() {
        let directory = TempDir::new().unwrap();
        let (id, first) = start_worker(&directory, None);
        let (same_id, second) = start_worker(&directory, None);
        assert_eq!((same_id, second.number), (id, first.number + 1));
        let (certified, _) = start_worker(&directory, Some(WorkerId(7)));
        assert_eq!(certified, WorkerId(7));
    }

    #[test]
    fn the_records_epoch_lasts_until_the_records_are_deleted_or_copied() {
        let directory = TempDir::new().unwrap();
        let copy = TempDir::new().unwrap();
        let next = |directory: &TempDir| start_worker(directory, None).1;
        let records = directory.path().join(trial_records::FILE);
        let first = next(&directory);
        fs::write(&records, "").unwrap();
        let second = next(&directory);
        let third = next(&directory);
        assert!(
            second.has_records_of(first)
                && third.has_records_of(first)
                && third.has_records_of(second)
        );
        assert!(!first.has_records_of(second) && second.nonce != third.nonce);

        for name in [FILE, trial_records::FILE, EPOCH_FILE] {
            fs::copy(directory.path().join(name), copy.path().join(name)).unwrap();
        }
        assert!(!next(&copy).has_records_of(third));

        fs::remove_file(&records).unwrap();
        assert!(!next(&directory).has_records_of(third));
    }

    #[test]
    fn a_damaged_identity_is_refused() {
        let directory = TempDir::new().unwrap();
        start_worker(&directory, None);
        let path = directory.path().join(FILE);
        let mut bytes = fs::read(&path).unwrap();
        bytes[20] ^= 1;
        fs::write(&path, bytes).unwrap();
        let lock = File::open(directory.path().join("lock")).unwrap();
        let result = next_incarnation(directory.path(), &lock, None);
        assert_eq!(result.map_err(|error| error.code), Err(Code::Damaged));
    }

    #[test]
    fn an_identity_matches_the_golden_file() {
        let directory = TempDir::new().unwrap();
        start_worker(&directory, Some(WorkerId(258)));
        let written = fs::read(directory.path().join(FILE)).unwrap();
        let golden = dagmar_support::golden::frozen("worker-identity-v7.bin", &written);
        assert_eq!(decode(&golden), Ok((258, 1)));
    }
}
