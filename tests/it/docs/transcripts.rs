//! Shell transcripts in the documentation: their commands must print the documented output.

mod coverage;
mod scenes;

use crate::support::docs::{
    Block, blocks, fits, follows, plain, read, run_all_scenes, shell, talk, with_program, word,
};

/// A section of a page whose blocks are run in order in a new directory.
pub struct Scene {
    pub page: &'static str,
    pub section: &'static str,
    /// A script that creates what the page assumes, run after the first YAML blocks.
    pub before: &'static str,
    /// Substitutions for words on the page.
    pub words: &'static [(&'static str, &'static str)],
}

impl Scene {
    fn play(&self) {
        let project = with_program();
        let mut text = read(self.page);
        for (there, here) in self.words {
            assert!(text.contains(there), "{}: no page says {there:?}", self.section);
            text = text.replace(there, here);
        }
        shell(&project, scenes::STEPS);
        let blocks: Vec<Block> =
            blocks(&text).into_iter().filter(|block| block.section == self.section).collect();
        let mut files = 0;
        let mut has_begun = false;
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
            if !has_begun {
                let said = shell(&project, self.before);
                assert_eq!(said.code, Some(0), "{}: {said:?}", self.section);
                has_begun = true;
            }
            match &*block.language {
                "console" => talk(&project, &block.text),
                "sh" => {
                    let said = shell(&project, &block.text);
                    assert_eq!(said.code, Some(0), "{}: {}\n{said:?}", self.section, block.text);
                }
                _ => {}
            }
        }
        assert!(has_begun, "{} has no section {:?} with commands", self.page, self.section);
    }
}

fn is_file(word: &&str) -> bool {
    word.ends_with(".yaml") && !word.contains('/')
}

#[test]
fn documented_transcripts_match_the_output() {
    run_all_scenes(scenes::SCENES, Scene::play);
}

#[test]
fn lines_are_compared_without_names_and_times() {
    let line = "✓ native-boar-1112 done in 77ms, 2026-11-21T11:12:52.069Z 830ccb22ba62 3m12s a-b";
    assert_eq!(plain(line), "✓ RUN done in TIME WHEN HASH TIME a-b");
    assert_eq!(word("tender-duckling-1118/load"), "RUN/load");
    assert!(fits("a ✓ b c", "a…b…") && !fits("a b c", "a…b"));
    let said = "one\ntwo  x\nthree\n";
    assert_eq!(follows(said, "one\n…\nthr…\n"), Ok(()));
    assert_eq!(follows(said, "three\none\n"), Err("one".to_owned()));
}
