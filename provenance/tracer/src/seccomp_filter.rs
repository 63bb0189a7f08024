//! The seccomp filter that stops a process at the traced calls, and lets all others pass.
//!
//! With ptrace alone, a step would stop at every system call. The filter is a classic BPF program,
//! built from the table in `syscalls`, so the kernel decides without waking the tracer.

use std::io;
use std::mem::offset_of;

use libc::{
    BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_filter,
};

use crate::syscalls::{self, Call};
use crate::tracee::SystemCall;

/// `AUDIT_ARCH_*` of this program. Calls of another ABI have other numbers.
#[cfg(target_arch = "x86_64")]
pub const ARCHITECTURE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
pub const ARCHITECTURE: u32 = 0xc000_00b7;
/// No system call has this architecture, so steps run but are never cached.
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
pub const ARCHITECTURE: u32 = 0;

/// The calls of the x32 ABI have this bit.
const X32_CALLS: u32 = 0x4000_0000;

/// A call that opens or looks up a path relative to this descriptor is not traced. No process can
/// have such a descriptor, and the kernel ignores it if the path is absolute. Python's import hooks
/// in `_dagmar_imports.py` have the same constant.
const UNOBSERVED: u32 = 0x7fff_ffda;

/// The flags of memory without a file, and of the libraries that the loader has opened read-only.
const UNTRACED_MAPPINGS: u32 = (libc::MAP_ANONYMOUS | libc::MAP_DENYWRITE) as u32;

/// Installs the filter for this process and all that it starts. Without an attached tracer the
/// traced calls then fail.
pub fn install() -> io::Result<()> {
    install_program(program())
}

/// For a process that installs the filter itself: the number of `seccomp`, and the instructions.
pub fn to_bytes() -> Vec<u8> {
    let mut bytes = (libc::SYS_seccomp as u32).to_ne_bytes().to_vec();
    for instruction in program() {
        bytes.extend(instruction.code.to_ne_bytes());
        bytes.extend([instruction.jt, instruction.jf]);
        bytes.extend(instruction.k.to_ne_bytes());
    }
    bytes
}

/// Whether the filter would stop a process at this call.
pub fn stops_at(call: &SystemCall) -> bool {
    if call.architecture != ARCHITECTURE || call.number >= u64::from(X32_CALLS) {
        return true;
    }
    let Some(known) = syscalls::by_number(call.number) else {
        return false;
    };
    let argument = |index: usize| call.arguments[index] as u32;
    match exemption_of(known) {
        Some(Exemption::Equals(index, value)) => argument(index) != value,
        Some(Exemption::HasAnyBit(index, bits)) => argument(index) & bits == 0,
        None => true,
    }
}

/// A condition on the argument with an index, under which a call is not traced.
enum Exemption {
    Equals(usize, u32),
    HasAnyBit(usize, u32),
}

fn exemption_of(call: Call) -> Option<Exemption> {
    match call {
        // `send` is `sendto` with an address of length 0, and must cost nothing.
        Call::Connect { length, .. } => Some(Exemption::Equals(length, 0)),
        Call::Map { flags, .. } => Some(Exemption::HasAnyBit(flags, UNTRACED_MAPPINGS)),
        Call::Open(path, _) | Call::LookUp(path) => {
            Some(Exemption::Equals(path.directory?, UNOBSERVED))
        }
        _ => None,
    }
}

/// Installs a second filter, which stops a process when it reads from descriptor 0.
pub fn install_for_stdin() -> io::Result<()> {
    install_program(vec![
        load(offset_of!(libc::seccomp_data, nr)),
        skip_unless(BPF_JEQ, libc::SYS_read as u32, 3),
        load(offset_of!(libc::seccomp_data, args)),
        skip_unless(BPF_JEQ, 0, 1),
        verdict(libc::SECCOMP_RET_TRACE),
        verdict(libc::SECCOMP_RET_ALLOW),
    ])
}

fn install_program(mut instructions: Vec<sock_filter>) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };

    // Kernels before 5.16 would otherwise slow the process with speculation mitigations.
    let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    let set_filter = || {
        // SAFETY: `program` points to `instructions`, which outlives the call.
        unsafe {
            libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                flags,
                &program,
            )
        }
    };

    // Try without `no_new_privs` first, since it breaks setuid programs. The kernel allows that
    // only for a privileged process.
    if set_filter() != 0 {
        rustix::thread::set_no_new_privs(true)?;
        if set_filter() != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

fn program() -> Vec<sock_filter> {
    let trace = verdict(libc::SECCOMP_RET_TRACE);
    let allow = verdict(libc::SECCOMP_RET_ALLOW);
    let mut program = vec![
        // Stop at every call of another ABI, so that the recorder marks the report as incomplete.
        load(offset_of!(libc::seccomp_data, arch)),
        skip_if(BPF_JEQ, ARCHITECTURE, 1),
        trace,
        load(offset_of!(libc::seccomp_data, nr)),
        skip_unless(BPF_JGE, X32_CALLS, 1),
        trace,
        // io_uring would open files unobserved. Refusing it makes programs use system calls.
        skip_unless(BPF_JEQ, libc::SYS_io_uring_setup as u32, 1),
        verdict(libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
    ];
    for (number, call) in syscalls::all() {
        let action = match exemption_of(call) {
            Some(Exemption::Equals(index, value)) => trace_unless(index, BPF_JEQ, value),
            Some(Exemption::HasAnyBit(index, bits)) => trace_unless(index, BPF_JSET, bits),
            None => vec![trace],
        };
        program.push(skip_unless(BPF_JEQ, number as u32, action.len() as u8));
        program.extend(action);
    }
    program.push(allow);
    program
}

/// Traces the call unless the argument with this index compares to `value` in this way.
fn trace_unless(argument: usize, comparison: u32, value: u32) -> Vec<sock_filter> {
    // An argument has 64 bits and BPF loads 32, which are enough for a length or a descriptor.
    let low_half = offset_of!(libc::seccomp_data, args) + 8 * argument;
    vec![
        load(low_half),
        skip_unless(comparison, value, 1),
        verdict(libc::SECCOMP_RET_ALLOW),
        verdict(libc::SECCOMP_RET_TRACE),
    ]
}

fn load(offset: usize) -> sock_filter {
    instruction(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0, 0)
}

/// Skips the next `count` instructions if the loaded word compares to `value` in this way.
fn skip_if(comparison: u32, value: u32, count: u8) -> sock_filter {
    instruction(BPF_JMP | comparison | BPF_K, value, count, 0)
}

/// The opposite of [`skip_if`].
fn skip_unless(comparison: u32, value: u32, count: u8) -> sock_filter {
    instruction(BPF_JMP | comparison | BPF_K, value, 0, count)
}

fn verdict(action: u32) -> sock_filter {
    instruction(BPF_RET | BPF_K, action, 0, 0)
}

/// A jump skips `jt` instructions if its comparison with `k` is true, and `jf` if it is false.
fn instruction(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    let code = code as u16;
    sock_filter { code, jt, jf, k }
}
