//! Embeds the documentation in the binary, and chooses options of the linker.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flate2::Compression;
use flate2::write::ZlibEncoder;

/// Makes the binary 4 % smaller. Not every linker supports it.
const ICF_FLAG: &str = "-Wl,--icf=all";

/// The directories of `docs` that `dagmar help` shows.
const CHAPTERS: [&str; 5] = [
    "get-started",
    "guides",
    "concepts",
    "operations",
    "reference",
];

fn main() -> Result<(), Box<dyn Error>> {
    if std::env::var("PROFILE")? == "release" && linker_supports(ICF_FLAG)? {
        println!("cargo::rustc-link-arg-bins={ICF_FLAG}");
    }
    // At a fixed address, an unoptimised build starts without applying its many relocations.
    if std::env::var("OPT_LEVEL")? == "0" && std::env::var("CARGO_CFG_TARGET_ENV")? == "gnu" {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }

    let mut pages = BTreeMap::new();
    for chapter in CHAPTERS {
        let dir = Path::new("../docs").join(chapter);
        println!("cargo::rerun-if-changed={}", dir.display());
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let name = path.file_stem().unwrap_or_default().to_string_lossy();
            pages.insert(format!("{chapter}/{name}"), fs::read_to_string(&path)?);
        }
    }

    let archive_path = PathBuf::from(std::env::var("OUT_DIR")?).join("docs");
    let mut packed = ZlibEncoder::new(File::create(archive_path)?, Compression::best());
    serde_json::to_writer(&mut packed, &pages)?;
    packed.finish()?;
    Ok(())
}

/// Tries an option of the linker on an empty program.
fn linker_supports(option: &str) -> Result<bool, Box<dyn Error>> {
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    fs::write(out_dir.join("empty.rs"), "fn main() {}")?;
    let mut rustc = Command::new(std::env::var("RUSTC")?);
    rustc
        .current_dir(out_dir)
        .args(["empty.rs", "--target", &std::env::var("TARGET")?]);
    if let Ok(linker) = std::env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }

    let status = rustc
        .arg(format!("-Clink-arg={option}"))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    Ok(status?.success())
}
