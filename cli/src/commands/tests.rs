//! Commands from the typed line to the files they leave, over an engine with one fixed run.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser;
use crossbeam_channel::{Receiver, unbounded};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Fence, RunId};
use dagmar_common::lease::LogPlace;
use dagmar_common::record::follow::{Change, Detail, LogText};
use dagmar_common::record::{RunStatus, Submission};
use dagmar_coordinator::history::archive::Archive;
use dagmar_coordinator::history::index;
use dagmar_coordinator::services::{self, Logs, RunService};

use super::*;
use crate::arguments::BenchArguments;
use crate::failure::Failure;
use crate::house::House;
use crate::local::client::Client;
use crate::local::live::{self, Live, Standing};
use crate::local::owner::OwnerSocket;
use crate::testing::{self, FixedRuns, NOON, Scratch};
use crate::wiring::{Compiled, Engine, Findings, Opening, PipelineSource, Wiring};

const RUN: &str = "greedy-yonath-1608";

/// The real compiler over an engine that replays one fixed run.
struct Scripted;

struct ScriptedEngine(Arc<FixedRuns>);

/// A log reader without any output.
struct Silent;

impl Logs for Silent {
    fn read(
        &self,
        _place: &LogPlace,
        _take: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error> {
        Ok(())
    }

    fn live(&self, _fence: Fence, _from: u64) -> Result<Option<services::Live>, Error> {
        Ok(None)
    }
}

impl Wiring for Scripted {
    fn compile(&self, source: &PipelineSource) -> Result<Compiled, Findings> {
        House.compile(source)
    }

    fn open(&self, _live: &Live, _opening: Opening) -> Result<Box<dyn Engine>, Error> {
        Ok(Box::new(ScriptedEngine(Arc::default())))
    }

    fn look(&self, _live_dir: &Path) -> Result<Arc<dyn RunService>, Error> {
        Ok(Arc::<FixedRuns>::default())
    }

    fn logs(&self, _directory: PathBuf) -> Arc<dyn Logs> {
        Arc::new(Silent)
    }

    fn inner_program(&self) -> Option<ExitCode> {
        None
    }

    fn bench(&self, _arguments: &BenchArguments, _cluster: Option<&Client>) -> Result<(), Error> {
        Ok(())
    }
}

impl Engine for ScriptedEngine {
    fn runs(&self) -> Arc<dyn RunService> {
        self.0.clone()
    }

    fn import(
        &self,
        submission: &Submission,
        _generation: u32,
        _steps: &[u8],
    ) -> Result<RunId, Error> {
        Ok(submission.run.clone())
    }

    fn follow(&self, _detail: Detail) -> Result<Receiver<Change>, Error> {
        let (sender, receiver) = unbounded();
        let ended = Change::Ended { at: NOON, status: RunStatus::Failed, reason: "".into() };
        for change in [Change::Started { at: NOON }, ended] {
            sender.send(change).unwrap();
        }
        Ok(receiver)
    }

    fn notices(&self) -> Receiver<String> {
        unbounded().1
    }

    fn lost_output(&self) -> Option<String> {
        None
    }

    fn kill(&self) {}

    fn close(self: Box<Self>) {}
}

fn session(scratch: &Scratch) -> Session {
    Session {
        cluster: None,
        opened: None,
        wires: &Scripted,
        project: Project::at(scratch.path()),
        color: ColorChoice::Never,
        out: Screen::plain(),
        err: Screen::plain(),
    }
}

fn typed(session: &Session, line: &str) -> Result<Exit, Code> {
    let words = std::iter::once("dagmar").chain(line.split_whitespace());
    let done = perform(session, Arguments::try_parse_from(words).unwrap());
    done.map_err(|failure| match failure {
        Failure::Error(error) => error.code,
        Failure::Rejected(_) => Code::BadPipeline,
        other => panic!("{other:?}"),
    })
}

fn pipeline(scratch: &Scratch, text: &str) -> String {
    let path = scratch.path().join("hello.yaml");
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

const HELLO: &str = "steps:\n  a:\n    command: echo hello\n";

#[test]
fn a_run_leaves_an_archive_a_line_in_the_index_and_nothing_live() {
    let scratch = Scratch::new();
    let session = session(&scratch);
    let file = pipeline(&scratch, HELLO);
    assert_eq!(typed(&session, &format!("run {file} --run-id {RUN} -q")), Ok(Exit::Failed));
    let run = RunId::new(RUN);
    assert_eq!(live::look(&session.project, &run), Ok(Some(Standing::Ended)));
    assert_eq!(live::list(&session.project), Ok(Vec::new()));
    let archive = Archive::newest(&session.project.history(), &run).unwrap().unwrap();
    assert_eq!(archive.manifest.record, testing::record());
    assert_eq!(archive.manifest.code.len(), 1);
    let index = index::read(&session.project.history()).unwrap();
    assert_eq!(index.runs.len(), 1);

    for line in ["ls", "ls -o json", "show @latest", "show greedy -o json", "why @failed"] {
        assert_eq!(typed(&session, line), Ok(Exit::Success), "{line}");
    }
    assert_eq!(typed(&session, "show @latest/square[1]"), Ok(Exit::Success));
    assert_eq!(typed(&session, "show @latest/nothing"), Err(Code::NotFound));
    assert_eq!(typed(&session, "why @latest/nothing"), Err(Code::NotFound));
    assert_eq!(typed(&session, "logs @latest"), Ok(Exit::Success));
    assert_eq!(typed(&session, "cancel @latest"), Err(Code::RunEnded));
    assert_eq!(typed(&session, "resume @latest"), Err(Code::RunEnded));
    let again = format!("run {file} --run-id {RUN}");
    assert_eq!(typed(&session, &again), Err(Code::RunIdTaken));
}

#[test]
fn invalid_pipelines_are_refused_before_a_claim() {
    let scratch = Scratch::new();
    let session = session(&scratch);
    let file = pipeline(&scratch, "steps:\n  a:\n    comand: echo\n");
    assert_eq!(typed(&session, &format!("run {file}")), Err(Code::BadPipeline));
    assert_eq!(typed(&session, &format!("lint {file}")), Err(Code::BadPipeline));
    assert_eq!(typed(&session, &format!("lint {file} -o json")), Ok(Exit::Usage));
    assert_eq!(typed(&session, "run"), Err(Code::NoPipelineFile));
    assert_eq!(typed(&session, "run helo.yaml"), Err(Code::NoPipelineFile));
    let file = pipeline(&scratch, HELLO);
    assert_eq!(typed(&session, &format!("run {file} -p x")), Err(Code::BadPipeline));
    assert_eq!(typed(&session, &format!("run {file} --run-id a/b")), Err(Code::BadRunId));
    assert_eq!(typed(&session, &format!("lint {file}")), Ok(Exit::Success));
    assert!(!session.project.dagmar().exists());
    assert_eq!(typed(&session, "ls"), Ok(Exit::Success));
    assert_eq!(typed(&session, "show @latest"), Err(Code::NotFound));
}

#[test]
fn a_live_run_is_asked_through_its_owner() {
    let scratch = Scratch::new();
    let session = session(&scratch);
    let live = Live::claim(&session.project, &RunId::new(RUN)).unwrap().unwrap();
    let runs = Arc::new(FixedRuns::default());
    let _socket = OwnerSocket::open(&live, runs.clone()).unwrap();
    for line in ["ls", "show greedy", "show greedy -o json", "why greedy/total", "logs greedy"] {
        assert_eq!(typed(&session, line), Ok(Exit::Success), "{line}");
    }
    assert_eq!(typed(&session, "cancel greedy --reason enough"), Ok(Exit::Success));
    assert_eq!(runs.cancelled(), ["enough"]);
    assert_eq!(typed(&session, "resume greedy"), Err(Code::StillRunning));
}

/// Leaves a log behind, as the owner of a started run does.
fn leave_a_log(session: &Session) {
    session.project.prepare().unwrap();
    let log = session.project.live().join(RUN).join(live::LOG);
    std::fs::create_dir_all(&log).unwrap();
    std::fs::write(log.join("log.redb"), "something").unwrap();
}

#[test]
fn an_interrupted_run_is_shown_and_goes_on() {
    let scratch = Scratch::new();
    let session = session(&scratch);
    leave_a_log(&session);
    drop(Live::adopt(&session.project, &RunId::new(RUN)).unwrap());
    for line in ["ls", "show greedy", "show greedy -o json", "why greedy"] {
        assert_eq!(typed(&session, line), Ok(Exit::Success), "{line}");
    }
    assert_eq!(typed(&session, "resume greedy -q"), Ok(Exit::Failed));
    let standing = live::look(&session.project, &RunId::new(RUN));
    assert_eq!(standing, Ok(Some(Standing::Ended)));
}

#[test]
fn an_owner_that_died_after_the_archive_left_an_ended_run() {
    let scratch = Scratch::new();
    let session = session(&scratch);
    let file = pipeline(&scratch, HELLO);
    assert_eq!(typed(&session, &format!("run {file} --run-id {RUN} -q")), Ok(Exit::Failed));
    // Simulates an owner that died before it wrote the index and removed the live directory.
    std::fs::remove_file(session.project.history().index()).unwrap();
    leave_a_log(&session);
    drop(Live::adopt(&session.project, &RunId::new(RUN)).unwrap());
    assert_eq!(typed(&session, "show @latest"), Ok(Exit::Success));
    finish::clean_up(&session.project).unwrap();
    assert_eq!(live::list(&session.project), Ok(Vec::new()));
    assert_eq!(index::read(&session.project.history()).unwrap().runs.len(), 1);
}
