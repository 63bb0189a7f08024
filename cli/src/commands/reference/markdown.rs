//! A small Markdown writer for the generated reference pages. Its output renders the same on GitHub
//! and with Python-Markdown.

pub struct Page(String);

impl Page {
    /// `source` says where the content is defined.
    pub fn new(title: &str, source: &str) -> Page {
        Page(format!(
            "# {title}\n<!-- Generated from {source} by `just generate`. Do not edit. -->\n"
        ))
    }

    pub fn text(&self) -> &str {
        &self.0
    }

    pub fn heading(&mut self, level: usize, text: &str) {
        self.paragraph(&format!("{} {text}", "#".repeat(level)));
    }

    /// Adds a block of Markdown, unless it is empty.
    pub fn paragraph(&mut self, markdown: &str) {
        if !markdown.is_empty() {
            self.0 += &format!("\n{markdown}\n");
        }
    }

    pub fn usage(&mut self, text: &str) {
        self.paragraph(&format!("```text\n{text}\n```"));
    }

    /// Adds a table of Markdown cells. Columns without content are omitted, and so is a table
    /// without rows.
    pub fn table<const N: usize>(
        &mut self,
        header: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) {
        let rows: Vec<_> = rows.into_iter().collect();
        let columns: Vec<_> = (0..N)
            .filter(|column| rows.iter().any(|row| !row[*column].is_empty()))
            .collect();
        if columns.is_empty() {
            return;
        }

        let lines = [header.map(str::to_owned), ["---"; N].map(str::to_owned)]
            .into_iter()
            .chain(rows)
            .map(|row| {
                let cells: Vec<_> = columns.iter().map(|column| cell(&row[*column])).collect();
                format!("| {} |", cells.join(" | "))
            });
        self.paragraph(&lines.collect::<Vec<_>>().join("\n"));
    }
}

/// Converts text whose only markup is code spans, such as a help text, to Markdown.
pub fn escape(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| {
        // Splitting at backticks puts the code spans at odd indices.
        if index % 2 == 0 {
            entities(part)
        } else {
            part.to_owned()
        }
    });
    parts.collect::<Vec<_>>().join("`")
}

/// Like [`escape`], and ends the text with a full stop.
pub fn sentence(text: &str) -> String {
    let text = escape(text.trim());
    if text.is_empty() || text.ends_with(['.', '?', '…']) {
        text
    } else {
        text + "."
    }
}

/// Joins the parts that are not empty with spaces.
pub fn join(parts: impl IntoIterator<Item = String>) -> String {
    parts
        .into_iter()
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Formats words as code, separated by commas.
pub fn code_list(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    words
        .into_iter()
        .map(|word| format!("`{}`", word.as_ref()))
        .collect::<Vec<_>>()
        .join(", ")
}

/// A link to a heading of the same page.
pub fn link(heading: &str) -> String {
    format!("[{heading}](#{})", anchor(heading))
}

/// The anchor of a heading that has only letters, digits, hyphens and single spaces.
pub fn anchor(heading: &str) -> String {
    heading.to_lowercase().replace(' ', "-")
}

fn entities(text: &str) -> String {
    let replacements = [
        ("&", "&amp;"),
        ("<", "&lt;"),
        ("*", "&#42;"),
        ("[", "&#91;"),
    ];
    replacements
        .iter()
        .fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
}

/// Escapes `|` as an entity, because renderers disagree about a backslash in a code span.
fn cell(markdown: &str) -> String {
    let line = markdown.split_whitespace().collect::<Vec<_>>().join(" ");
    // As in `escape`, the parts at odd indices are code spans. An entity is not decoded between
    // backticks, so a span with a `|` becomes a `<code>` element.
    let parts = line
        .split('`')
        .enumerate()
        .map(|(index, part)| match index % 2 {
            0 => part.to_owned(),
            _ if part.contains('|') => format!("<code>{}</code>", entities(part)),
            _ => format!("`{part}`"),
        });
    parts.collect::<String>().replace('|', "&#124;")
}

#[test]
fn text_is_escaped_for_tables() {
    assert_eq!(
        cell(&sentence("<A>|*\n\n`<B>` or `<C>|d`")),
        "&lt;A>&#124;&#42; `<B>` or <code>&lt;C>&#124;d</code>."
    );
}
