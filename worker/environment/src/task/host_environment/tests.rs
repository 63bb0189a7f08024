use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use super::*;

/// A project, and beside it an interpreter that counts how often it runs.
struct Host {
    root: TempDir,
}

impl Host {
    fn new() -> Host {
        let host = Host {
            root: TempDir::new().unwrap(),
        };
        for dir in ["project", "site/Tiny_Tool-1.0.dist-info"] {
            fs::create_dir_all(host.path(dir)).unwrap();
        }
        host.install("bin/python3", "3.12.4");
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn install(&self, name: &str, version: &str) {
        let root = self.root.path().display();
        let program = self.path(name);
        let script =
            format!("#!/bin/sh\necho >>{root}/ran\necho {version}; echo $0; echo {root}/site");
        fs::create_dir_all(program.parent().unwrap()).unwrap();
        let new = program.with_extension("new");
        fs::write(&new, script).unwrap();
        fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).unwrap();

        // A process that another test forks could keep a file of this one busy.
        let copied = run_as::command("cp")
            .arg("-p")
            .args([&new, &program])
            .status();
        assert!(copied.unwrap().success());
    }

    fn runs(&self) -> usize {
        fs::read(self.path("ran")).map_or(0, |lines| lines.len())
    }

    fn describe(&self, source: &EnvironmentSource) -> (Option<HostEnvironment>, Watched) {
        let location = StepLocation {
            project: &self.path("project"),
            is_copy: true,
            report: &self.path("report"),
            inherited: &[("PATH".into(), self.path("bin").into())],
            probe_cache: &self.path("cache"),
        };
        let mut watched = Watched::default();
        (source.describe(location, &mut watched), watched)
    }

    fn python(&self, program: Option<&str>) -> (Option<PythonInstallation>, Watched) {
        let source = EnvironmentSource::Host(Interpreter::of(&Task::default(), program));
        let (environment, watched) = self.describe(&source);
        (environment.unwrap().python, watched)
    }
}

#[test]
fn an_interpreter_is_asked_once_and_its_packages_are_read_again() {
    let host = Host::new();
    fs::write(host.path("site/not-a-package.py"), "").unwrap();
    let (python, watched) = host.python(None);
    let python = python.unwrap();
    assert_eq!(python.version, "3.12.4");
    assert_eq!(
        Vec::from_iter(python.packages),
        [("tiny-tool".into(), "1.0".into())]
    );
    assert!(watched.is_unchanged());

    fs::rename(host.path("site"), host.path("old")).unwrap();
    fs::create_dir_all(host.path("site/tiny_tool.egg-info")).unwrap();
    fs::write(
        host.path("site/tiny_tool.egg-info/PKG-INFO"),
        "Name: x\nVersion: 2.0\n",
    )
    .unwrap();
    assert!(!watched.is_unchanged());
    assert_eq!(host.python(None).0.unwrap().packages["tiny-tool"], "2.0");
    assert_eq!(host.runs(), 1);

    fs::rename(host.path("bin/python3"), host.path("replaced")).unwrap();
    host.install("bin/python3", "3.13.0");
    assert_eq!(host.python(None).0.unwrap().version, "3.13.0");
}

#[test]
fn only_interpreters_outside_of_a_submitted_project_are_run() {
    let host = Host::new();
    for name in ["project/bin/python3", "bin/launcher"] {
        host.install(name, "3.12.4");
    }
    for program in ["bin/python3", "launcher", "python9"] {
        assert_eq!(host.python(Some(program)).0, None, "{program}");
    }
    assert_eq!(host.runs(), 0);
}

#[test]
fn a_container_is_described_by_the_report_of_the_sdk() {
    let host = Host::new();
    let describe = |is_container| {
        host.describe(&EnvironmentSource::Reported { is_container })
            .0
    };
    assert_eq!(
        (describe(true).unwrap().python, describe(false)),
        (None, None)
    );

    let report = serde_json::json!({
        "os_release": "ID=alpine\nPRETTY_NAME=\"Alpine Linux v3.20\"\n",
        "architecture": "aarch64",
        "version": "3.12.4",
        "entries": ["six-1.17.0.dist-info", "six-1.16.0-py3.12.egg-info", "~ip-24.0.dist-info"],
    });
    fs::write(host.path("report"), report.to_string()).unwrap();
    let HostEnvironment {
        os,
        architecture,
        python,
        ..
    } = describe(true).unwrap();
    assert_eq!([os, architecture], ["Alpine Linux v3.20", "aarch64"]);
    assert_eq!(
        Vec::from_iter(python.unwrap().packages),
        [("six".into(), "1.17.0".into())]
    );
}
