//! `dagmar docs`: the pages of the documentation, which the program carries.

use std::collections::BTreeMap;
use std::io::{ErrorKind, IsTerminal, Write};
use std::process::{Command, Stdio};

use dagmar_common::error::{Code, Error, shown};
use flate2::read::ZlibDecoder;

use crate::exit::Exit;
use crate::failure::Done;

use super::{Session, stdout};

/// Packed by `build.rs`.
const PACKED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/docs"));

/// The texts of the pages by their names.
type Pages = BTreeMap<String, String>;

pub fn perform(session: &Session, wanted: Option<&str>) -> Done {
    let pages: Pages = serde_json::from_reader(ZlibDecoder::new(PACKED))
        .map_err(|error| Error::new(Code::Internal, format!("the pages are damaged: {error}")))?;
    let text = match wanted {
        None => {
            session.hint("dagmar docs PAGE    shows one of these");
            list(pages.iter().map(|(name, text)| (&**name, title(text))))
        }
        Some(wanted) => match pages.get(wanted.trim_end_matches(".md")) {
            Some(text) => text.clone(),
            None => sections_about(&pages, wanted)?,
        },
    };
    show(&text)?;
    Ok(Exit::Success)
}

/// The sections with a word, each with its page.
fn sections_about(pages: &Pages, word: &str) -> Result<String, Error> {
    let folded = word.to_lowercase();
    let mut found = Vec::new();
    for (name, text) in pages {
        let mut section = title(text);
        for line in text.lines() {
            section = line.strip_prefix("## ").unwrap_or(section);
            if found.last() != Some(&(&**name, section)) && line.to_lowercase().contains(&folded) {
                found.push((name, section));
            }
        }
    }
    if found.is_empty() {
        let message = format!("no page is about {}", shown(word));
        return Err(Error::new(Code::NotFound, message).with_help("dagmar docs    lists all pages"));
    }
    Ok(list(found.into_iter()))
}

fn title(text: &str) -> &str {
    text.lines().next().unwrap_or_default().trim_start_matches("# ")
}

fn list<'t>(rows: impl Iterator<Item = (&'t str, &'t str)>) -> String {
    rows.map(|(page, about)| format!("{page:18}{about}\n")).collect()
}

/// Shows a text with the user's pager, if somebody reads it on a terminal.
fn show(text: &str) -> Result<(), std::io::Error> {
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
        // A short text needs no key to leave it.
        command.env("LESS", "FRX");
    }
    let mut child = command.spawn()?;
    let written = child.stdin.take().map_or(Ok(()), |mut pipe| pipe.write_all(text.as_bytes()));
    let ended = child.wait()?;
    match written {
        // The reader has left before the end.
        Err(error) if error.kind() == ErrorKind::BrokenPipe && ended.success() => Ok(()),
        Ok(()) if ended.success() => Ok(()),
        _ => std::io::stdout().write_all(text.as_bytes()),
    }
}
