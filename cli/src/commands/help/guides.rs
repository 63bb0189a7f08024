//! The guides in `docs/`, which are compiled into the program.

use std::collections::BTreeMap;
use std::io::{ErrorKind, IsTerminal, Write};
use std::process::{Command, Stdio};

use dagmar_common::error::{Code, Error, sanitize};
use flate2::read::ZlibDecoder;

use crate::session::stdout;

/// Packed by `build.rs`.
const PACKED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/docs"));

/// The text of each guide, by name.
pub type Guides = BTreeMap<String, String>;

pub fn load() -> Result<Guides, Error> {
    serde_json::from_reader(ZlibDecoder::new(PACKED))
        .map_err(|error| Error::new(Code::Internal, format!("the guides are damaged: {error}")))
}

pub fn index(guides: &Guides) -> String {
    list(guides.iter().map(|(name, text)| (&**name, title(text))))
}

/// The sections that mention a word, each with its guide.
pub fn sections_about(guides: &Guides, word: &str) -> Result<String, Error> {
    let folded = word.to_lowercase();
    let mut found = Vec::new();
    for (name, text) in guides {
        let mut section = title(text);
        for line in text.lines() {
            section = line.strip_prefix("## ").unwrap_or(section);
            if found.last() != Some(&(&**name, section)) && line.to_lowercase().contains(&folded) {
                found.push((name, section));
            }
        }
    }
    if found.is_empty() {
        let message = format!("there is no help about {}", sanitize(word));
        return Err(
            Error::new(Code::NotFound, message).with_help("dagmar help guides    lists all guides")
        );
    }
    Ok(list(found.into_iter()))
}

fn title(text: &str) -> &str {
    text.lines().next().unwrap_or_default().trim_start_matches("# ")
}

fn list<'t>(rows: impl Iterator<Item = (&'t str, &'t str)>) -> String {
    rows.map(|(name, about)| format!("{name:18}{about}\n")).collect()
}

/// Shows text in the user's pager if stdout is a terminal.
pub fn show(text: &str) -> Result<(), std::io::Error> {
    if !std::io::stdout().is_terminal() {
        let mut out = stdout();
        out.write_all(text.as_bytes())?;
        return out.flush();
    }
    let pager = std::env::var("PAGER").ok().filter(|pager| !pager.is_empty());
    let pager = pager.unwrap_or_else(|| "less".to_owned());
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &pager]).stdin(Stdio::piped());
    if std::env::var_os("LESS").is_none() {
        // Make `less` exit immediately if the text fits on one screen.
        command.env("LESS", "FRX");
    }
    let mut child = command.spawn()?;
    let written = child.stdin.take().map_or(Ok(()), |mut pipe| pipe.write_all(text.as_bytes()));
    let status = child.wait()?;
    match written {
        // The user quit the pager before the end.
        Err(error) if error.kind() == ErrorKind::BrokenPipe && status.success() => Ok(()),
        Ok(()) if status.success() => Ok(()),
        _ => std::io::stdout().write_all(text.as_bytes()),
    }
}
