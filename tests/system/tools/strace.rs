//! Uses `strace` to find which data and directory entries a power failure would lose.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

const CALLS: &str = "trace=openat,mkdir,write,pwrite64,ftruncate,fsync,fdatasync,rename,\
                     renameat,renameat2,linkat,unlink,sendto,sendmsg";

/// A system call that matters here.
#[derive(Debug, PartialEq, Eq)]
pub enum Call {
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
    let tried = Command::new("strace").args(["-o", "/dev/null", "true"]).output();
    assert!(tried.is_ok_and(|tried| tried.status.success()), "this test needs a working `strace`");
    let mut traced = Command::new("strace");
    traced.args(["-f", "-y", "-s", "4096", "-e", CALLS, "-o"]).arg(file);
    traced.arg(command.get_program()).args(command.get_args());
    traced.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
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
pub fn calls(text: &str) -> Vec<Call> {
    let mut syncing = Vec::new();
    let mut calls = Vec::new();
    for line in text.lines() {
        let Some((process, call)) = line.split_once(' ') else { continue };
        let call = call.trim_start();
        if call.starts_with("<... fsync") || call.starts_with("<... fdatasync") {
            let of = syncing.iter().position(|(other, _)| *other == process);
            calls.extend(of.map(|at| Call::Sync { path: syncing.swap_remove(at).1 }));
            continue;
        }
        if call.contains(" = -1 E") {
            continue;
        }
        match parsed(call) {
            Some(Call::Sync { path }) if call.ends_with("<unfinished ...>") => {
                syncing.push((process, path));
            }
            parsed => calls.extend(parsed),
        }
    }
    calls
}

fn parsed(call: &str) -> Option<Call> {
    let (name, arguments) = call.split_once('(')?;
    // `fsync(7</path>)`
    let opened = || Some(arguments.split_once('<')?.1.split_once('>')?.0.to_owned());
    // `rename("/from", "/to")`, `renameat(AT_FDCWD</d>, "/from", AT_FDCWD</d>, "/to")`
    let quoted = |at: usize| Some(arguments.split('"').nth(2 * at + 1)?.to_owned());
    Some(match name {
        "write" | "pwrite64" | "ftruncate" => Call::Write { path: opened()? },
        "fsync" | "fdatasync" => Call::Sync { path: opened()? },
        "openat" if !arguments.contains("O_CREAT") => return None,
        "openat" | "mkdir" => Call::Create { path: quoted(0)? },
        "rename" | "renameat" | "renameat2" => Call::Rename { from: quoted(0)?, to: quoted(1)? },
        "linkat" => Call::Link { from: quoted(0)?, to: quoted(1)? },
        "unlink" => Call::Remove { path: quoted(0)? },
        "sendto" | "sendmsg" => Call::Send { text: arguments.to_owned() },
        _ => return None,
    })
}

/// A model of a disk that could lose power. A file's data and its directory entry are synced
/// separately.
#[derive(Debug, Default)]
pub struct Disk {
    data: BTreeSet<String>,
    names: BTreeSet<String>,
    /// Files and directories that have been seen.
    known: BTreeSet<String>,
}

impl Disk {
    pub fn happens(&mut self, call: &Call) {
        match call {
            Call::Write { path } => {
                self.data.insert(path.clone());
            }
            Call::Sync { path } => {
                self.data.remove(path);
                self.names.retain(|name| name.rsplit_once('/').is_none_or(|(in_, _)| in_ != path));
            }
            Call::Create { path } => {
                if self.known.insert(path.clone()) {
                    self.names.insert(path.clone());
                }
            }
            Call::Rename { from, to } => {
                self.forget(to);
                let moved = |path: &String| Some(format!("{to}{}", below(path, from)?));
                for paths in [&mut self.data, &mut self.names, &mut self.known] {
                    *paths = paths.iter().map(|path| moved(path).unwrap_or(path.clone())).collect();
                }
                self.names.insert(to.clone());
            }
            Call::Link { from, to } => {
                if self.data.contains(from) {
                    self.data.insert(to.clone());
                }
                self.names.insert(to.clone());
            }
            Call::Remove { path } => self.forget(path),
            Call::Send { .. } => {}
        }
    }

    /// Files and directories at or below `path` that a power failure would damage or lose.
    pub fn unsynced(&self, path: &str) -> Vec<&str> {
        let all = self.data.union(&self.names).filter(|one| below(one, path).is_some());
        all.map(String::as_str).collect()
    }

    /// Whether a power failure would leave the data of a file under its name.
    pub fn has_data(&self, path: &str) -> bool {
        !self.data.contains(path)
    }

    fn forget(&mut self, path: &str) {
        for paths in [&mut self.data, &mut self.names, &mut self.known] {
            paths.remove(path);
        }
    }
}

/// The rest of a path after a directory, or nothing for the directory itself.
fn below<'a>(path: &'a str, directory: &str) -> Option<&'a str> {
    path.strip_prefix(directory).filter(|rest| rest.is_empty() || rest.starts_with('/'))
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
    let calls = calls(text);
    assert_eq!(calls.len(), 5, "{calls:?}");
    let mut disk = Disk::default();
    disk.happens(&calls[0]);
    disk.happens(&calls[1]);
    assert_eq!(disk.unsynced("/d"), ["/d/a.new"]);
    assert!(!disk.has_data("/d/a.new"));
    disk.happens(&calls[2]);
    assert!(disk.has_data("/d/a.new"));
    disk.happens(&calls[3]);
    assert_eq!(disk.unsynced("/d"), ["/d/a"], "the new name is not synced yet");
    disk.happens(&Call::Sync { path: "/d".to_owned() });
    assert!(disk.unsynced("/d").is_empty());
}
