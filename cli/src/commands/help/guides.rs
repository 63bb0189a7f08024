//! The pages of `docs/`, which are compiled into the program, so that `dagmar help` works offline.

use std::io;

use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use flate2::read::ZlibDecoder;

/// Packed by `build.rs`.
const PACKED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/docs"));

/// The Markdown of each page, by `CHAPTER/NAME`.
pub struct Guides(SortedMap<String, String>);

impl Guides {
    pub fn load() -> Result<Guides, Error> {
        let unpack = || -> io::Result<Guides> {
            let json = io::read_to_string(ZlibDecoder::new(PACKED))?;
            Ok(Guides(serde_json::from_str(&json)?))
        };
        unpack()
            .map_err(|error| Error::wrap(Code::Internal, "cannot read the embedded guides", error))
    }

    pub fn text_of(&self, name: &str) -> Option<String> {
        let mut pages = self.0.iter();
        let (_, text) = pages.find(|(path, _)| path.rsplit('/').next() == Some(name))?;
        Some(strip_comments(text))
    }

    /// All guides by chapter, with their titles.
    pub fn index(&self) -> String {
        let mut chapters = SortedMap::<&str, String>::new();
        for (path, text) in &self.0 {
            let (chapter, name) = path.split_once('/').unwrap_or(("", path));
            let heading = text.lines().next().unwrap_or_default();
            let title = heading.trim_start_matches("# ");
            *chapters.entry(chapter).or_default() += &format!("  {name:24}{title}\n");
        }
        let chapters = chapters
            .iter()
            .map(|(chapter, rows)| format!("{chapter}:\n{rows}"));
        Vec::from_iter(chapters).join("\n")
    }
}

/// Removes the HTML comments that tell the tests how to run a page.
fn strip_comments(markdown: &str) -> String {
    let mut parts = markdown.split("\n<!--");
    let first = parts.next();
    let others = parts.map(|part| part.split_once("-->").map_or(part, |(_, rest)| rest));
    first.into_iter().chain(others).collect()
}
