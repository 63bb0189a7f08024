//! Uses `strace` to find which data and directory entries a power failure would lose.

use std::path::Path;
use std::process::{Command, Stdio};

use dagmar_types::collections::SortedSet;

const TRACE_FILTER: &str = "trace=openat,mkdir,write,pwrite64,ftruncate,fsync,fdatasync,rename,\
                     renameat,renameat2,linkat,unlink,sendto,sendmsg";

/// A system call that matters here.
#[derive(Debug, PartialEq, Eq)]
pub enum Syscall {
    Write {
        path: String,
    },
    Sync {
        path: String,
    },
    Create {
        path: String,
    },
    Rename {
        from: String,
        to: String,
    },
    Link {
        from: String,
        to: String,
    },
    Remove {
        path: String,
    },
    /// Text that went to another process over a socket.
    Send {
        text: String,
    },
}

/// The same command under `strace`, with its calls in `file`.
pub fn traced(command: &Command, file: &Path) -> Command {
    let probe = Command::new("strace")
        .args(["-o", "/dev/null", "true"])
        .output();
    assert!(
        probe.is_ok_and(|probe| probe.status.success()),
        "this test needs a working `strace`"
    );

    let mut traced = Command::new("strace");
    traced
        .args(["-f", "-y", "-s", "4096", "-e", TRACE_FILTER, "-o"])
        .arg(file);
    traced.arg(command.get_program()).args(command.get_args());
    traced
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    if let Some(directory) = command.get_current_dir() {
        traced.current_dir(directory);
    }

    for (name, value) in command.get_envs() {
        match value {
            Some(value) => traced.env(name, value),
            None => traced.env_remove(name),
        };
    }
    traced
}

/// Parses `strace` output. A call that another thread interrupts spans two lines: a sync takes
/// effect at the second, and everything else at the first.
pub fn parse_trace(text: &str) -> Vec<Syscall> {
    let mut syncing = Vec::new();
    let mut calls = Vec::new();
    for line in text.lines() {
        let Some((process, call)) = line.split_once(' ') else {
            continue;
        };
        let call = call.trim_start();
        if call.starts_with("<... fsync") || call.starts_with("<... fdatasync") {
            let position = syncing.iter().position(|(other, _)| *other == process);
            calls.extend(position.map(|at| Syscall::Sync {
                path: syncing.swap_remove(at).1,
            }));
            continue;
        }

        if call.contains(" = -1 E") {
            continue;
        }
        match parse_call(call) {
            Some(Syscall::Sync { path }) if call.ends_with("<unfinished ...>") => {
                syncing.push((process, path));
            }
            parsed => calls.extend(parsed),
        }
    }
    calls
}

fn parse_call(call: &str) -> Option<Syscall> {
    let (name, arguments) = call.split_once('(')?;
    // `fsync(7</path>)`
    let opened = || Some(arguments.split_once('<')?.1.split_once('>')?.0.to_owned());

    // `rename("/from", "/to")`, `renameat(AT_FDCWD</d>, "/from", AT_FDCWD</d>, "/to")`
    let quoted = |at: usize| Some(arguments.split('"').nth(2 * at + 1)?.to_owned());
    Some(match name {
        "write" | "pwrite64" | "ftruncate" => Syscall::Write { path: opened()? },
        "fsync" | "fdatasync" => Syscall::Sync { path: opened()? },
        "openat" if !arguments.contains("O_CREAT") => return None,
        "openat" | "mkdir" => Syscall::Create { path: quoted(0)? },
        "rename" | "renameat" | "renameat2" => Syscall::Rename {
            from: quoted(0)?,
            to: quoted(1)?,
        },
        "linkat" => Syscall::Link {
            from: quoted(0)?,
            to: quoted(1)?,
        },
        "unlink" => Syscall::Remove { path: quoted(0)? },
        "sendto" | "sendmsg" => Syscall::Send {
            text: arguments.to_owned(),
        },
        _ => return None,
    })
}

/// A model of a disk that could lose power. A file's data and its directory entry are synced
/// separately.
#[derive(Debug, Default)]
pub struct DiskModel {
    dirty_data: SortedSet<String>,
    dirty_entries: SortedSet<String>,
    /// Files and directories that have been seen.
    known: SortedSet<String>,
}

impl DiskModel {
    pub fn apply(&mut self, call: &Syscall) {
        match call {
            Syscall::Write { path } => {
                self.dirty_data.insert(path.clone());
            }
            Syscall::Sync { path } => {
                self.dirty_data.remove(path);
                self.dirty_entries.retain(|name| {
                    name.rsplit_once('/')
                        .is_none_or(|(parent, _)| parent != path)
                });
            }
            Syscall::Create { path } => {
                if self.known.insert(path.clone()) {
                    self.dirty_entries.insert(path.clone());
                }
            }
            Syscall::Rename { from, to } => {
                self.forget(to);
                let moved = |path: &String| Some(format!("{to}{}", strip_dir(path, from)?));
                for paths in [
                    &mut self.dirty_data,
                    &mut self.dirty_entries,
                    &mut self.known,
                ] {
                    *paths = paths
                        .iter()
                        .map(|path| moved(path).unwrap_or(path.clone()))
                        .collect();
                }
                self.dirty_entries.insert(to.clone());
            }
            Syscall::Link { from, to } => {
                if self.dirty_data.contains(from) {
                    self.dirty_data.insert(to.clone());
                }
                self.dirty_entries.insert(to.clone());
            }
            Syscall::Remove { path } => self.forget(path),
            Syscall::Send { .. } => {}
        }
    }

    /// Files and directories at or below `path` that a power failure would damage or lose.
    pub fn unsynced(&self, path: &str) -> Vec<&str> {
        let all = self
            .dirty_data
            .union(&self.dirty_entries)
            .filter(|entry| strip_dir(entry, path).is_some());
        all.map(String::as_str).collect()
    }

    /// Whether a power failure would leave the data of a file under its name.
    pub fn is_data_synced(&self, path: &str) -> bool {
        !self.dirty_data.contains(path)
    }

    fn forget(&mut self, path: &str) {
        for paths in [
            &mut self.dirty_data,
            &mut self.dirty_entries,
            &mut self.known,
        ] {
            paths.remove(path);
        }
    }
}

/// The rest of a path after a directory, or nothing for the directory itself.
fn strip_dir<'a>(path: &'a str, directory: &str) -> Option<&'a str> {
    path.strip_prefix(directory)
        .filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[test]
fn system_calls_are_parsed_and_checked() {
    let text = "7 openat(AT_FDCWD</d>, \"/d/a.new\", O_WRONLY|O_CREAT, 0666) = 3</d/a.new>\n\
                7 write(3</d/a.new>, \"x\", 1) = 1\n\
                7 fsync(3</d/a.new> <unfinished ...>\n\
                8 rename(\"/d/b\", \"/d/c\") = -1 ENOENT (No such file or directory)\n\
                7 <... fsync resumed>) = 0\n\
                7 rename(\"/d/a.new\", \"/d/a\") = 0\n\
                8 sendto(4<socket:[9]>, \"hello\", 5, 0, NULL, 0) = 5\n";
    let calls = parse_trace(text);
    assert_eq!(calls.len(), 5, "{calls:?}");

    let mut disk = DiskModel::default();
    disk.apply(&calls[0]);
    disk.apply(&calls[1]);
    assert_eq!(disk.unsynced("/d"), ["/d/a.new"]);
    assert!(!disk.is_data_synced("/d/a.new"));

    disk.apply(&calls[2]);
    assert!(disk.is_data_synced("/d/a.new"));
    disk.apply(&calls[3]);
    assert_eq!(
        disk.unsynced("/d"),
        ["/d/a"],
        "the new name is not synced yet"
    );

    disk.apply(&Syscall::Sync {
        path: "/d".to_owned(),
    });
    assert!(disk.unsynced("/d").is_empty());
}
