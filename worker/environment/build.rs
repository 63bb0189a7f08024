//! Lists the modules of the Python SDK, which the worker embeds.

use std::error::Error;
use std::path::Path;
use std::{env, fs};

use walkdir::WalkDir;

const SOURCE_DIR: &str = "../../sdk/python/src/dagmar";

fn main() -> Result<(), Box<dyn Error>> {
    let source = fs::canonicalize(SOURCE_DIR)?;
    let mut entries = String::new();
    for entry in WalkDir::new(&source).sort_by_file_name() {
        let path = entry?.into_path();
        let name = path.strip_prefix(&source)?;
        // The shim is installed under other names.
        if name.extension() != Some("py".as_ref()) || name.ends_with("alias_shim.py") {
            continue;
        }
        // Watching the directory would rebuild the workspace whenever Python writes bytecode there.
        // A new module is noticed through the edit that imports it.
        println!("cargo::rerun-if-changed={}", path.display());
        entries += &format!("({name:?}, include_str!({path:?})),\n");
    }
    let list = Path::new(&env::var("OUT_DIR")?).join("python_modules.rs");
    Ok(fs::write(list, format!("[{entries}]"))?)
}
