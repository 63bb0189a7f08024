//! Shell transcripts in the documentation: their commands must print the documented output.

mod coverage;
mod scenarios;

use crate::support::docs::{
    Block, blocks, match_lines, matches_pattern, normalize_line, normalize_word,
    project_with_binary, read, run_in_parallel, run_transcript, shell,
};

/// A section of a page whose blocks are run in order in a new directory.
pub struct Scenario {
    pub page: &'static str,
    pub section: &'static str,
    /// A script that creates what the page assumes, run after the first YAML blocks.
    pub setup: &'static str,
    /// Substitutions for words on the page.
    pub substitutions: &'static [(&'static str, &'static str)],
}

impl Scenario {
    fn run(&self) {
        let project = project_with_binary();
        let mut text = read(self.page);
        for (from, to) in self.substitutions {
            assert!(text.contains(from), "{}: the page lacks {from:?}", self.section);
            text = text.replace(from, to);
        }
        shell(&project, scenarios::STEPS);
        let blocks: Vec<Block> =
            blocks(&text).into_iter().filter(|block| block.section == self.section).collect();
        let mut files = 0;
        let mut is_set_up = false;
        for (number, block) in blocks.iter().enumerate() {
            if block.language == "yaml" {
                files += 1;
                let rest = blocks[number..].iter().filter(|block| block.language != "yaml");
                let name = rest.flat_map(|block| block.text.split_whitespace()).find(is_file);
                let name = name.filter(|name| !project.path(name).exists());
                let name = name.map_or_else(|| format!("file{files}.yaml"), str::to_owned);
                project.write(&name, &block.text);
                continue;
            }
            if !is_set_up {
                let output = shell(&project, self.setup);
                assert_eq!(output.code, Some(0), "{}: {output:?}", self.section);
                is_set_up = true;
            }
            match &*block.language {
                "console" => run_transcript(&project, &block.text),
                "sh" => {
                    let output = shell(&project, &block.text);
                    assert_eq!(
                        output.code,
                        Some(0),
                        "{}: {}\n{output:?}",
                        self.section,
                        block.text
                    );
                }
                _ => {}
            }
        }
        assert!(is_set_up, "{} has no section {:?} with commands", self.page, self.section);
    }
}

fn is_file(word: &&str) -> bool {
    word.ends_with(".yaml") && !word.contains('/')
}

#[test]
fn documented_transcripts_match_the_output() {
    run_in_parallel(scenarios::SCENARIOS, Scenario::run);
}

#[test]
fn lines_are_compared_without_names_and_times() {
    let line = "✓ native-boar-1112 done in 77ms, 2026-11-21T11:12:52.069Z 830ccb22ba62 3m12s a-b";
    assert_eq!(normalize_line(line), "✓ RUN done in TIME WHEN HASH TIME a-b");
    assert_eq!(normalize_word("tender-duckling-1118/load"), "RUN/load");
    assert!(matches_pattern("a ✓ b c", "a…b…") && !matches_pattern("a b c", "a…b"));
    let output = "one\ntwo  x\nthree\n";
    assert_eq!(match_lines(output, "one\n…\nthr…\n"), Ok(()));
    assert_eq!(match_lines(output, "three\none\n"), Err("one".to_owned()));
}
