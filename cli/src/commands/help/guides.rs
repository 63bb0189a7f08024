//! The pages of `docs/`, which are compiled into the program, and a search in them.
//!
//! `dagmar help WORDS` works offline with these. A match in a title ranks above one in a heading,
//! and that above one in the text; the number of occurrences breaks ties.

use std::cmp::Reverse;
use std::io;

use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use flate2::read::ZlibDecoder;

/// Packed by `build.rs`.
const PACKED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/docs"));

pub struct Guides(Vec<Guide>);

pub struct Guide {
    chapter: String,
    pub(crate) name: String,
    /// Markdown without comments.
    pub(crate) text: String,
}

struct Section<'g> {
    heading: &'g str,
    text: String,
}

/// The best section of a guide for a query.
pub struct Match<'g> {
    pub(crate) guide: &'g Guide,
    pub(crate) heading: &'g str,
    pub(crate) relevance: Relevance,
}

/// Where a guide mentions a query, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Relevance {
    Text,
    Heading,
    Title,
}

impl Guides {
    pub fn load() -> Result<Guides, Error> {
        let pages = Guides::unpack().map_err(|error| {
            Error::wrap(Code::Internal, "cannot read the embedded guides", error)
        })?;
        Ok(Guides::new(pages))
    }

    fn unpack() -> io::Result<SortedMap<String, String>> {
        let json = io::read_to_string(ZlibDecoder::new(PACKED))?;
        Ok(serde_json::from_str(&json)?)
    }

    /// The keys are `CHAPTER/NAME`.
    fn new(pages: SortedMap<String, String>) -> Guides {
        let guides = pages.iter().map(|(path, text)| {
            let (chapter, name) = path.split_once('/').unwrap_or(("", path));
            Guide {
                chapter: chapter.into(),
                name: name.into(),
                text: strip_comments(text),
            }
        });
        Guides(guides.collect())
    }

    pub fn get(&self, name: &str) -> Option<&Guide> {
        self.0.iter().find(|guide| guide.name == name)
    }

    /// All guides by chapter, with their titles.
    pub fn index(&self) -> String {
        let chapters = self
            .0
            .chunk_by(|a, b| a.chapter == b.chapter)
            .map(|guides| {
                let rows = guides
                    .iter()
                    .map(|guide| format!("  {:24}{}\n", guide.name, guide.title()));
                format!("{}:\n{}", guides[0].chapter, rows.collect::<String>())
            });
        chapters.collect::<Vec<_>>().join("\n")
    }

    /// The guides that mention a word or a phrase, best first.
    pub fn search(&self, query: &str) -> Vec<Match<'_>> {
        let query = stems(query);
        if query.is_empty() {
            return Vec::new();
        }
        let mut matches: Vec<_> = self
            .0
            .iter()
            .filter_map(|guide| guide.find(&query))
            .collect();
        matches.sort_by_cached_key(|found| {
            Reverse((found.relevance, occurrences(&query, &found.guide.text)))
        });
        matches
    }
}

impl Guide {
    pub fn title(&self) -> &str {
        self.sections()[0].heading
    }

    /// Finds the most relevant section. Ties go to the section that mentions the query most often,
    /// and then to the first one.
    fn find(&self, query: &[String]) -> Option<Match<'_>> {
        let mut candidates = Vec::new();
        for (index, Section { heading, text }) in self.sections().into_iter().enumerate() {
            let is_title = index == 0;
            let is_in_heading = occurrences(query, heading) > 0;
            let mentions = occurrences(query, &text);
            let relevance = if is_in_heading && is_title {
                Relevance::Title
            } else if is_in_heading {
                Relevance::Heading
            } else if mentions > 0 {
                Relevance::Text
            } else {
                continue;
            };
            let rank = (relevance, mentions, Reverse(index));
            let found = Match {
                guide: self,
                heading,
                relevance,
            };
            candidates.push((rank, found));
        }
        let (_, best) = candidates.into_iter().max_by_key(|(rank, _)| *rank)?;
        Some(best)
    }

    /// Each heading with the text below it, starting with the title.
    fn sections(&self) -> Vec<Section<'_>> {
        let mut lines = self.text.lines();
        let title = lines.next().unwrap_or_default().trim_start_matches("# ");
        let mut sections = vec![Section {
            heading: title,
            text: String::new(),
        }];
        let mut is_code = false;
        for line in lines {
            // Inside a fenced code block, `##` is not a heading.
            if line.starts_with("```") {
                is_code = !is_code;
            }
            if line.starts_with("##") && !is_code {
                sections.push(Section {
                    heading: line.trim_start_matches(['#', ' ']),
                    text: String::new(),
                });
            } else if let Some(section) = sections.last_mut() {
                section.text.extend([line, "\n"]);
            }
        }
        sections
    }
}

/// Counts the phrase `query` in `text`. The query comes from [`stems`], and must not be empty.
fn occurrences(query: &[String], text: &str) -> usize {
    // Few paragraphs have the first word, and splitting all of them into stems would be slow.
    text.to_lowercase()
        .split("\n\n")
        .filter(|paragraph| paragraph.contains(&query[0]))
        .map(|paragraph| {
            stems(paragraph)
                .windows(query.len())
                .filter(|words| *words == query)
                .count()
        })
        .sum()
}

/// The words of a text without their English endings, so that `cache` finds "Caching".
fn stems(text: &str) -> Vec<String> {
    text.split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty())
        .map(|word| stem(&word.to_lowercase()).to_owned())
        .collect()
}

fn stem(word: &str) -> &str {
    ["ing", "ies", "es", "s", "e", "y"]
        .into_iter()
        .filter_map(|ending| word.strip_suffix(ending))
        .find(|stem| stem.len() >= 3)
        .unwrap_or(word)
}

/// Removes the HTML comments that tell the tests how to run a page.
fn strip_comments(markdown: &str) -> String {
    let mut parts = markdown.split("\n<!--");
    let first = parts.next();
    let others = parts.map(|part| part.split_once("-->").map_or(part, |(_, rest)| rest));
    first.into_iter().chain(others).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guides() -> Guides {
        let pages = [
            (
                "guides/caching",
                "# Caching\n\n<!-- setup\nhidden\n-->\n## Retries\nNone.\n",
            ),
            (
                "guides/maps",
                "# Maps and fan-out\n## Limits\nA retry.\n```sh\n## cache\n```\n",
            ),
        ];
        Guides::new(
            pages
                .map(|(path, text)| (path.to_owned(), text.to_owned()))
                .into(),
        )
    }

    #[test]
    fn titles_rank_before_headings_and_text() {
        let guides = guides();
        let search = |query| -> Vec<_> {
            guides
                .search(query)
                .iter()
                .map(|found| (found.heading, found.relevance))
                .collect()
        };

        assert_eq!(
            search("cache"),
            [("Caching", Relevance::Title), ("Limits", Relevance::Text)]
        );
        assert_eq!(search("Fan out"), [("Maps and fan-out", Relevance::Title)]);
        assert_eq!(
            search("retry"),
            [("Retries", Relevance::Heading), ("Limits", Relevance::Text)]
        );
        assert_eq!(search("hidden"), []);
        assert_eq!(search("?"), []);
    }
}
