//! Lists the files of the web UI's committed bundle, which `src/web/assets.rs` embeds.

use std::error::Error;
use std::fmt::Write as _;
use std::path::PathBuf;

use walkdir::WalkDir;

const BUNDLE: &str = "../../web/dist";

fn main() -> Result<(), Box<dyn Error>> {
    // For a directory, this includes added and removed files.
    println!("cargo::rerun-if-changed={BUNDLE}");
    let mut files = String::new();
    for entry in WalkDir::new(BUNDLE).sort_by_file_name() {
        let entry = entry?;
        if entry.file_type().is_file() {
            let name = entry.path().strip_prefix(BUNDLE)?.to_string_lossy();
            let path = format!("/{BUNDLE}/{name}");
            let content =
                format!("include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {path:?}))");
            writeln!(files, "({name:?}, {content}),")?;
        }
    }
    let list = PathBuf::from(std::env::var("OUT_DIR")?).join("web_bundle.rs");
    Ok(std::fs::write(list, format!("&[\n{files}]\n"))?)
}
