//! A traced thread: ptrace requests, its memory, and its files in /proc.

use std::collections::HashSet;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::{fs, io};

use libc::{c_int, c_long, pid_t};

const GET_SYSCALL_INFO: c_long = 0x420e;
const INTERRUPT: c_long = 0x4207;
const LISTEN: c_long = 0x4208;
const SEIZE: c_long = 0x4206;
/// The `operation` of a [`SystemCall`] that has returned.
const SYSCALL_INFO_EXIT: u8 = 2;
/// Follows all that a process starts, and tells the stops at system calls from signals.
const OPTIONS: c_int = libc::PTRACE_O_TRACEFORK
    | libc::PTRACE_O_TRACEVFORK
    | libc::PTRACE_O_TRACECLONE
    | libc::PTRACE_O_TRACEEXEC
    | libc::PTRACE_O_TRACESYSGOOD;
/// Reads of memory must not cross into a page that may not be mapped.
const PAGE_BYTES: u64 = 4096;
/// Most paths are shorter.
const FIRST_READ_BYTES: u64 = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Tracee(pub pid_t);

/// `struct ptrace_syscall_info` at a seccomp stop.
#[repr(C)]
#[derive(Debug, Default)]
pub struct SystemCall {
    operation: [u8; 4],
    pub(crate) architecture: u32,
    instruction_pointer: u64,
    stack_pointer: u64,
    pub(crate) number: u64,
    pub(crate) arguments: [u64; 6],
    filter_data: u64,
}

impl SystemCall {
    pub fn has_returned(&self) -> bool {
        self.operation[0] == SYSCALL_INFO_EXIT
    }
}

impl Tracee {
    /// Attaches to a process and all that it will start. They die with the tracer, because their
    /// traced calls would fail without one.
    pub fn seize(self) -> io::Result<()> {
        let options = OPTIONS | libc::PTRACE_O_TRACESECCOMP | libc::PTRACE_O_EXITKILL;
        // SAFETY: the request takes no pointer.
        unsafe { self.request(SEIZE, 0, options as usize) }
    }

    /// Attaches to a process and stops it. It continues untraced when the tracer exits.
    pub fn seize_without_filter(self) -> io::Result<()> {
        // SAFETY: the requests take no pointer.
        unsafe {
            self.request(SEIZE, 0, OPTIONS as usize)?;
            self.request(INTERRUPT, 0, 0)
        }
    }

    /// Continues after a stop, and delivers `signal` to the thread if there is one.
    pub fn resume(self, signal: Option<c_int>) {
        let signal = signal.unwrap_or(0);
        // SAFETY: the request takes no pointer. It fails only if the thread has been killed.
        let _ = unsafe { self.request(libc::PTRACE_CONT as c_long, 0, signal as usize) };
    }

    /// Like [`Self::resume`], but stops the thread again when its current call returns, or else when
    /// its next one begins.
    pub fn resume_until_system_call(self, signal: Option<c_int>) {
        let signal = signal.unwrap_or(0);
        // SAFETY: as in `resume`.
        let _ = unsafe { self.request(libc::PTRACE_SYSCALL as c_long, 0, signal as usize) };
    }

    /// At the stop after [`Self::resume_until_system_call`]: the result of the call, which is the
    /// negated error number if it has failed.
    pub fn return_value(self) -> io::Result<i64> {
        // The kernel's struct is a union, in which the result takes the place of the number.
        Ok(self.system_call()?.number as i64)
    }

    /// Leaves a thread stopped by job control, so that SIGCONT continues it.
    pub fn keep_stopped(self) {
        // SAFETY: as in `resume`.
        let _ = unsafe { self.request(LISTEN, 0, 0) };
    }

    /// The call at which the filter has stopped the thread.
    pub fn system_call(self) -> io::Result<SystemCall> {
        let mut call = SystemCall::default();
        // SAFETY: the kernel writes at most the given size, and all bit patterns are valid.
        unsafe {
            self.request(
                GET_SYSCALL_INFO,
                size_of::<SystemCall>(),
                &raw mut call as usize,
            )
        }?;
        Ok(call)
    }

    /// A signal wakes a traced thread even if it is ignored, and calls such as `epoll_wait` then
    /// fail with EINTR. This makes them fail only if a handler runs, as they do without a tracer.
    #[cfg(target_arch = "x86_64")]
    pub fn hide_interruption(self) {
        // With this result the kernel restarts the call, unless a signal handler runs.
        const ERESTARTNOHAND: i64 = 514;
        // SAFETY: the registers are integers, and both requests take a pointer to this type.
        unsafe {
            let mut registers: libc::user_regs_struct = std::mem::zeroed();
            let read = self.request(
                libc::PTRACE_GETREGS as c_long,
                0,
                &raw mut registers as usize,
            );
            let call = registers.orig_rax as i64;
            let result = registers.rax as i64;
            // The number is negative if the thread was not in a system call.
            let is_interrupted_call = call >= 0 && result == -i64::from(libc::EINTR);

            // Never restart `close`: it has released its descriptor already, and a second call
            // could close a file that another thread has opened since.
            if read.is_ok() && is_interrupted_call && call != libc::SYS_close {
                registers.rax = -ERESTARTNOHAND as u64;
                let _ = self.request(
                    libc::PTRACE_SETREGS as c_long,
                    0,
                    &raw const registers as usize,
                );
            }
        }
    }

    /// Elsewhere the kernel has decided about the restart before the stop.
    #[cfg(not(target_arch = "x86_64"))]
    pub fn hide_interruption(self) {}

    /// # Safety
    ///
    /// `data` must be valid as a pointer if the request treats it as one.
    unsafe fn request(self, request: c_long, address: usize, data: usize) -> io::Result<()> {
        // SAFETY: by the caller's guarantee.
        let result =
            unsafe { libc::syscall(libc::SYS_ptrace, request, self.0 as c_long, address, data) };
        if result < 0 {
            Err(io::Error::last_os_error())
        } else {
            Ok(())
        }
    }

    pub fn read_memory(self, address: u64, buffer: &mut [u8]) -> io::Result<()> {
        let local = libc::iovec {
            iov_base: buffer.as_mut_ptr().cast(),
            iov_len: buffer.len(),
        };
        let remote = libc::iovec {
            iov_base: address as *mut _,
            iov_len: buffer.len(),
        };

        // SAFETY: only `local` is written, which is `buffer`.
        match unsafe { libc::process_vm_readv(self.0, &local, 1, &remote, 1, 0) } {
            ..0 => match io::Error::last_os_error() {
                // The default seccomp profile of containerd 1.6 allows ptrace, but not this call.
                error if matches!(error.raw_os_error(), Some(libc::EPERM | libc::ENOSYS)) => {
                    self.read_memory_file(address, buffer)
                }
                error => Err(error),
            },
            read if read as usize == buffer.len() => Ok(()),
            _ => Err(io::Error::from_raw_os_error(libc::EFAULT)),
        }
    }

    fn read_memory_file(self, address: u64, buffer: &mut [u8]) -> io::Result<()> {
        let memory = fs::File::open(self.proc_path("mem"))?;
        // Once the file is open, only a bad address or the end of the thread fails a read.
        memory
            .read_exact_at(buffer, address)
            .map_err(|_| io::Error::from_raw_os_error(libc::EFAULT))
    }

    pub fn read_word(self, address: u64) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.read_memory(address, &mut bytes)?;
        Ok(u64::from_ne_bytes(bytes))
    }

    /// Reads a path that ends with NUL.
    pub fn read_path(self, address: u64) -> io::Result<PathBuf> {
        let mut bytes = Vec::new();
        while bytes.len() < libc::PATH_MAX as usize {
            let start = bytes.len();
            let position = address.wrapping_add(bytes.len() as u64);
            // Each read doubles what has been read, but stops at the end of the page.
            let wanted = FIRST_READ_BYTES.max(start as u64);
            let length = wanted.min(PAGE_BYTES - position % PAGE_BYTES);
            bytes.resize(start + length as usize, 0);
            self.read_memory(position, &mut bytes[start..])?;
            if let Some(end) = bytes[start..].iter().position(|byte| *byte == 0) {
                bytes.truncate(start + end);
                return Ok(OsString::from_vec(bytes).into());
            }
        }
        Err(io::Error::from_raw_os_error(libc::ENAMETOOLONG))
    }

    pub fn proc_path(self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.0).into()
    }

    /// What a descriptor refers to, such as `/tmp/a` or `socket:[7]`. `AT_FDCWD` stands for the
    /// working directory.
    pub fn descriptor(self, descriptor: c_int) -> io::Result<PathBuf> {
        let name = if descriptor == libc::AT_FDCWD {
            "cwd"
        } else {
            &format!("fd/{descriptor}")
        };
        fs::read_link(self.proc_path(name))
    }

    pub fn files_open_for_writing(self) -> HashSet<PathBuf> {
        let links = fs::read_dir(self.proc_path("fd"))
            .into_iter()
            .flatten()
            .flatten();
        // A link in /proc/PID/fd has write permission if its descriptor is open for writing.
        let writable = links.filter(|link| {
            link.metadata()
                .is_ok_and(|metadata| metadata.mode() & libc::S_IWUSR != 0)
        });
        writable
            .filter_map(|link| fs::read_link(link.path()).ok())
            .collect()
    }

    /// Whether nothing has been read from a descriptor yet.
    pub fn is_at_start(self, descriptor: c_int) -> io::Result<bool> {
        let info = fs::read_to_string(self.proc_path(&format!("fdinfo/{descriptor}")))?;
        Ok(info
            .lines()
            .any(|line| line.split_whitespace().eq(["pos:", "0"])))
    }

    /// The number of bytes that the process and its ended children have read so far.
    pub fn bytes_read(self) -> Option<u64> {
        let counters = fs::read_to_string(self.proc_path("io")).ok()?;
        counters
            .lines()
            .find_map(|line| line.strip_prefix("rchar: ")?.parse().ok())
    }

    /// The files that the kernel has mapped for a new program: no call names the dynamic loader.
    pub fn mapped_files(self) -> io::Result<Vec<PathBuf>> {
        let maps = fs::read(self.proc_path("maps"))?;
        let path = |line: &[u8]| {
            let start = line.iter().position(|byte| *byte == b'/')?;
            Some(PathBuf::from(std::ffi::OsStr::from_bytes(&line[start..])))
        };
        let mut paths: Vec<PathBuf> = maps.split(|byte| *byte == b'\n').filter_map(path).collect();
        paths.dedup();
        Ok(paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_file_gives_the_same_results_as_the_system_call() {
        let own = Tracee(std::process::id() as pid_t);
        let bytes = *b"some bytes";
        for read in [Tracee::read_memory, Tracee::read_memory_file] {
            let mut buffer = [0; 10];
            read(own, bytes.as_ptr() as u64, &mut buffer).unwrap();
            assert_eq!(buffer, bytes);
            assert_eq!(
                read(own, 0, &mut buffer).unwrap_err().raw_os_error(),
                Some(libc::EFAULT)
            );
        }
    }
}
