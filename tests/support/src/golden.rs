//! Golden files: samples of every format that outlives a process.
//!
//! `DAGMAR_WRITE_GOLDEN=1` creates the missing ones. Nothing rewrites an existing one.

use std::path::Path;
use std::{env, fs};

pub const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../golden/files");

/// Asserts that this build still writes the golden file `name`, and returns the file.
#[must_use = "decode the file, to prove that it stays readable"]
#[track_caller]
pub fn frozen(name: &str, written: &[u8]) -> Vec<u8> {
    let golden = recorded(name, || written.to_vec());
    assert!(
        golden == written,
        "the format of {name} has changed at byte {}. Give the new form the next version and its \
         own file; see \"A stored format\" in CONTRIBUTING.md",
        golden
            .iter()
            .zip(written)
            .take_while(|(old, new)| old == new)
            .count()
    );
    golden
}

/// Returns the golden file `name`, for data that must stay readable but is not written identically.
#[must_use]
#[track_caller]
pub fn recorded(name: &str, record: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    let path = Path::new(DIRECTORY).join(name);
    if !path.exists() {
        let may_create = env::var_os("DAGMAR_WRITE_GOLDEN").is_some();
        assert!(
            may_create,
            "there is no golden file {name}; `just golden` creates it"
        );
        fs::write(&path, record()).expect("the golden file can be written");
    }
    fs::read(path).expect("the golden file can be read")
}
