//! Traces real commands. This program is its own tracer, so it has its own `main`.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use std::env;
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, Output, Stdio};

use dagmar_storage::hash_memo::{FileStamp, HashMemo};
use dagmar_storage::trace::{
    EntryName, FileHashes, FileState, Input, Observation, Precondition, Prior,
};
use dagmar_tracer::report::Report;
use dagmar_tracer::{Layout, Observed, observe};
use dagmar_types::ids::Digest;
use dagmar_types::time::WallTime;
use libtest_mimic::{Arguments, Trial};
use tempfile::TempDir;

/// A name, a script that prepares the project, the step, and what is observed in the project.
const CASES: &[(&str, &str, &str, &str)] = &[
    (
        "read_and_write",
        "echo 1 >a",
        "cat a >b",
        "a: file, wrote b",
    ),
    ("absent", "", "cat x/y/z || true", "x/y/z: absent"),
    (
        "overwritten",
        "echo 1 >a; echo 2 >b",
        "cp a b",
        "a: file, wrote b",
    ),
    (
        "looked_up_then_written",
        "echo 1 >a",
        "cp a b",
        "a: file, b: absent or own, wrote b",
    ),
    (
        "exclusive",
        "",
        "dd of=a conv=excl </dev/null",
        "a: absent or own, wrote a",
    ),
    (
        "truncated_by_descriptor",
        "echo 1 >a; echo 2 >b",
        "sort -o b a",
        "a: file, wrote b",
    ),
    ("temporary", "", "echo 1 >t; cat t; rm t", ""),
    (
        "renamed_into_place",
        "echo 0 >b",
        "echo 1 >t; mv t b",
        "wrote b",
    ),
    (
        "renamed_directory",
        "",
        "mkdir t; echo 1 >t/a; mv t d",
        "d: [], wrote d, wrote d/a",
    ),
    (
        "moved_input",
        "echo 1 >a",
        "mv a b",
        "a: file, b: absent or own, deleted a, wrote b, updated a",
    ),
    (
        "deleted",
        "echo 1 >a",
        "rm -f a b",
        "a: file, b: absent, deleted a, deleted b",
    ),
    ("flag", "echo 1 >a", "test -f a; rm a", "a: file, deleted a"),
    (
        "absent_flag",
        "",
        "test ! -f a; rm -f a",
        "a: absent, deleted a",
    ),
    (
        "checked_then_rebuilt",
        "echo 1 >a",
        "test -f a; rm a; echo 2 >a",
        "wrote a",
    ),
    (
        "sqlite_index",
        "printf 'SQLite format 3\\0' >d; touch d-wal d-shm",
        "cat d-wal d-shm; echo 1 >>d-shm",
        "d-wal: file",
    ),
    (
        "named_like_an_sqlite_index",
        "seq 20 >d; touch d-wal d-shm",
        "cat d-wal d-shm",
        "d-shm: file, d-wal: file",
    ),
    (
        "named_like_a_java_file",
        "touch hsperfdata_a",
        "cat hsperfdata_a",
        "hsperfdata_a: file",
    ),
    (
        "appended",
        "echo 1 >a",
        "echo 2 >>a",
        "a: file, wrote a, updated a",
    ),
    (
        "appended_to_nothing",
        "",
        "echo 2 >>a",
        "a: absent or empty, wrote a, updated a",
    ),
    (
        "edited",
        "echo 1 >a",
        "x=$(cat a); echo 2 >a",
        "a: file, wrote a, updated a",
    ),
    (
        "rewritten_equally",
        "echo 1 >a",
        "x=$(cat a); echo 1 >a",
        "a: file",
    ),
    ("opened_for_writing", "echo 1 >a", "cat <>a", "a: file"),
    (
        "truncated_unread",
        "echo 1 >a",
        ": <>a; echo 2 >a",
        "wrote a",
    ),
    (
        "truncated_after_reading",
        "echo 1 >a",
        "cat <>a; echo 2 >a",
        "a: file, wrote a, updated a",
    ),
    (
        "made_executable",
        "echo : >a",
        "chmod +x a; ./a",
        "a: file, wrote a",
    ),
    (
        "links",
        "mkdir d; echo 1 >d/a; ln -s d l",
        "cat l/../l/a",
        "d/a: file, l: link",
    ),
    (
        "proc_aliases",
        "echo 1 >a",
        "cat /proc/self/cwd/a /dev/stdin",
        "a: file",
    ),
    (
        "listing",
        "mkdir d; touch d/a d/b",
        ": >d/out; echo d/*",
        "d: [a b], wrote d/out",
    ),
    (
        "emptied",
        "mkdir d; touch d/a",
        "echo d/*; rm d/a",
        "d: [a], d/a: file, deleted d/a",
    ),
    (
        "recreated",
        "mkdir d; touch d/a",
        "rm -r d; mkdir d; : >d/b",
        "d: [a], wrote d, deleted d/a, wrote d/b",
    ),
    (
        "maybe_recreated",
        "",
        "test -d d || mkdir d",
        "d: [], wrote d",
    ),
    (
        "shared_directory",
        "",
        "mkdir -p d; : >d/a",
        "wrote d, wrote d/a",
    ),
    (
        "interpreter",
        "cp /bin/sh i; echo '#!./i' >s; chmod +x s",
        "./s",
        "i: file, s: file",
    ),
    ("named_pipe", "mkfifo p", ": <>p", "p: special, special p"),
    ("own_pipe", "", "mkfifo p; echo 1 >p & cat p; rm p", ""),
    ("background", "", "(echo 1 >a) & wait", "wrote a"),
    (
        "bytecode",
        "mkdir __pycache__",
        ": >__pycache__/a.pyc; echo *",
        ".: []",
    ),
    (
        "private_files",
        "mkdir own; touch own/a",
        "cat own/a >own/b; echo *",
        ".: []",
    ),
    (
        "link_looked_through",
        "touch a; ln -s a l",
        "stat -L l",
        "a: file, l: link",
    ),
    ("link_looked_at", "touch a; ln -s a l", "stat l", "l: link"),
    (
        "link_followed_then_removed",
        "touch a; ln -s a l",
        "cat l; unlink l",
        "a: file, l: link, deleted l",
    ),
    ("link_removed", "ln -s a l", "unlink l", "deleted l"),
    (
        "link_to_a_private_file",
        "",
        "ln -s \"$PWD/own/a\" l",
        "wrote l, unrestorable l",
    ),
    (
        "moved_directory",
        "mkdir d; touch d/a",
        "mv d e",
        "d: [a], d/a: file, e: [], deleted d, deleted d/a, wrote e, wrote e/a, updated d/a",
    ),
    (
        "interpreter_after_a_space",
        "cp /bin/sh i; echo '#! ./i -e' >s; chmod +x s",
        "./s",
        "i: file, s: file",
    ),
    (
        "directory_named_self",
        "mkdir self; touch self/a",
        "cat self/a",
        "self/a: file",
    ),
    (
        "listed_then_overwritten",
        "touch a b",
        "echo *; echo 1 >a",
        ".: [b], wrote a",
    ),
    (
        "listed_then_appended",
        "touch a",
        "echo *; echo 1 >>a",
        ".: [a], a: file, wrote a, updated a",
    ),
    (
        "listed_then_appended_to_nothing",
        "",
        "echo *; : >>a",
        ".: [], a: absent or empty, wrote a",
    ),
    (
        "listed_then_overwritten_and_removed",
        "touch a",
        "echo *; : >a; unlink a",
        ".: [a], deleted a",
    ),
    (
        "maybe_recreated_tree",
        "",
        "test -d d || mkdir d d/e",
        "d: [], d/e: [], wrote d, wrote d/e",
    ),
    (
        "bytecode_without_its_source",
        "mkdir __pycache__; touch __pycache__/a.x.pyc",
        "cat __pycache__/a.x.pyc",
        "__pycache__/a.x.pyc: file",
    ),
    (
        "bytecode_only_looked_up",
        "mkdir __pycache__; touch __pycache__/a.x.pyc",
        "test -f __pycache__/a.x.pyc",
        "",
    ),
    (
        "bytecode_that_python_checks",
        "mkdir __pycache__; touch a.py; printf '1234\\3\\0\\0\\0abcdefgh' >__pycache__/a.x.pyc",
        "cat a.py __pycache__/a.x.pyc",
        "a.py: file",
    ),
    (
        "bytecode_that_python_trusts",
        "mkdir __pycache__; touch a.py; printf '1234\\1\\0\\0\\0abcdefgh' >__pycache__/a.x.pyc",
        "cat a.py __pycache__/a.x.pyc",
        "__pycache__/a.x.pyc: file, a.py: file",
    ),
];

/// Comes before each program of `CALLS`. What `outside` calls stands for another process.
const CALL_HELPERS: &str = "
import ctypes, os
libc = ctypes.CDLL(None)
CWD, NOREPLACE, EXCHANGE, FOLLOW = -100, 1, 2, 0x400
def announce(text): os.access('/dev/null/dagmar/' + text, os.F_OK)
def load(digit): announce(f'module/{64 * digit}{os.getcwd()}/m.py')
def append(path): open(path, 'a').write('more')
def outside(call, *arguments):
    announce('ignore')
    call(*arguments)
";

/// Like `CASES`, in Python, for calls that shell commands do not make on their own.
const CALLS: &[(&str, &str, &str, &str)] = &[
    (
        "exchanged",
        "echo 1 >a; echo 2 >b",
        "libc.renameat2(CWD, b'a', CWD, b'b', EXCHANGE)",
        "a: file, b: file, wrote a, wrote b, updated a, updated b",
    ),
    (
        "rename_refused",
        "touch a b",
        "libc.renameat2(CWD, b'a', CWD, b'b', NOREPLACE)",
        "a: file, b: file",
    ),
    (
        "renamed_nothing",
        "touch b",
        "libc.rename(b'a', b'b')",
        "a: absent",
    ),
    (
        "renamed_unconditionally",
        "",
        "open('t', 'w'); os.rename('t', 'a')",
        "wrote a",
    ),
    (
        "hard_link_to_a_link",
        "touch a; ln -s a l",
        "libc.linkat(CWD, b'l', CWD, b'b', 0)",
        "l: link, wrote b",
    ),
    (
        "hard_link_through_a_link",
        "touch a; ln -s a l",
        "libc.linkat(CWD, b'l', CWD, b'b', FOLLOW)",
        "a: file, b: absent or own, l: link, wrote b",
    ),
    (
        "creat",
        "echo 1 >a",
        "libc.creat(b'a', 0o600); libc.creat(b'b', 0o600)",
        "wrote a, wrote b",
    ),
    (
        "opened_without_following",
        "touch a; ln -s a l",
        "libc.open(b'l', os.O_NOFOLLOW)",
        "l: link",
    ),
    (
        "exclusive_on_a_link",
        "ln -s a l",
        "libc.open(b'l', os.O_CREAT | os.O_EXCL, 0o600)",
        "l: link",
    ),
    (
        "opened_without_creating",
        "",
        "libc.open(b'a', os.O_WRONLY | os.O_TRUNC)",
        "a: absent",
    ),
    (
        "created_for_reading",
        "",
        "os.open('a', os.O_CREAT)",
        "a: absent or empty, wrote a",
    ),
    (
        "shortened",
        "echo 12 >a",
        "open('a', 'ab').truncate(1)",
        "a: file, wrote a, updated a",
    ),
    ("long_path", "touch a", "open(1900 * './' + 'a')", "a: file"),
    (
        "invalid_arguments",
        "",
        "libc.access(1, 0); libc.access(20000 * b'a', 0); libc.listen(1, 1)",
        "",
    ),
    ("escape", "", "libc.chroot(b'missing')", "not traced"),
    (
        "imported_twice",
        "touch m.py",
        "load('0'); load('0')",
        "m.py: module",
    ),
    (
        "imported_in_two_versions",
        "touch m.py",
        "load('0'); outside(append, 'm.py'); load('1')",
        "m.py: module, m.py changed while the step ran",
    ),
    (
        "imported_and_read",
        "touch m.py",
        "load('0'); open('m.py')",
        "m.py: file, m.py: module",
    ),
    (
        "listed_with_and_without_a_filter",
        "touch a",
        "announce('all-packages'); announce('packages'); os.listdir(); os.listdir()",
        ".: [a]",
    ),
    (
        "entry_added_by_another",
        "mkdir d",
        "os.listdir('d'); outside(append, 'd/a')",
        "d: [], d changed while the step ran",
    ),
    (
        "appended_by_another_too",
        "touch a",
        "append('a'); outside(append, 'a')",
        "a: file, wrote a, modified a",
    ),
    (
        "created_and_appended_by_another",
        "",
        "append('a'); outside(append, 'a')",
        "a: absent or empty, wrote a, modified a",
    ),
    (
        "removed_by_another",
        "touch a",
        "append('a'); outside(os.unlink, 'a')",
        "a: file, deleted a, modified a",
    ),
    (
        "replaced_by_another",
        "touch a; echo 1 >b",
        "append('a'); outside(os.rename, 'b', 'a')",
        "a: file, wrote a, modified a",
    ),
    (
        "rewritten_after_another",
        "echo 1 >a",
        "f = open('a', 'r+'); outside(append, 'a'); f.read(); f.truncate(0)",
        "a: file, wrote a, modified a",
    ),
];

/// A script that prepares the project, the step, and what it knew of the paths that it changed.
const PRECONDITIONS: &[(&str, &str, &str)] = &[
    ("", "echo 1 >a", ""),
    ("touch a", "echo 1 >a", ""),
    ("", ": >>a", ""),
    ("", "test -e a || echo 1 >a", "a: absent"),
    ("touch a", "test -e a; echo 1 >a", "a: file"),
    ("touch b", "sort -o a b", "a: absent"),
    ("", "ln -s b a", "a: absent"),
    ("ln -s b a", "readlink a; rm a; ln -s c a", "a: link"),
    ("", ": >t; mv -n t a", "a: absent, t: absent"),
    ("", "echo *; : >a", "a: absent"),
    ("", ": >a; echo *", ""),
    ("touch a", "echo *; echo 1 >a", "a: present"),
    ("touch a", "rm -f a b", "a: file, b: absent"),
    ("", "mkdir d; : >d/a", "d: absent"),
    ("", "mkdir d; : >d/a; rm -r d", "d: absent"),
    ("mkdir d", "mkdir d || : >d/a", "d: present"),
    ("mkdir d", "mkdir d || test -d d; : >d/a", "d: present"),
    ("mkdir d", "mkdir -p d; : >e", ""),
    ("", "mkdir -p d/e f; : >d/e/a", ""),
    ("", "mkdir -p -v d", "d: absent"),
    ("", "test -d d || mkdir -p d", "d: absent"),
    ("", "echo *; mkdir -p d", "d: absent"),
    ("mkdir d", "mkdir -p d; rmdir d; mkdir -p d", "d: present"),
    (
        "mkdir d; touch d/a",
        "rm -r d; mkdir d",
        "d: directory, d/a: present",
    ),
    ("mkdir d", "echo d/*; : >d/t; rm d/t", "d/t: absent"),
    ("", "mkdir d; : >d/t; rm d/t", "d: absent, d/t: absent"),
    ("touch a", "unlink a", "a: present"),
    ("ln -s b a", "echo *; unlink a; : >a", "a: present"),
    ("mkfifo a", "echo *; unlink a; : >a", "a: present"),
];

/// Python programs, and the connections that leave them.
const CONNECTIONS: &[(&str, &str, &[&str])] = &[
    (
        "refused",
        "socket().connect_ex(('127.0.0.1', 1))",
        &["127.0.0.1:1"],
    ),
    (
        "datagram",
        "socket(type=SOCK_DGRAM).sendto(b'', ('127.0.0.1', 9))",
        &["127.0.0.1:9"],
    ),
    (
        "message",
        "socket(type=SOCK_DGRAM).sendmsg([b''], [], 0, ('127.0.0.1', 9))",
        &["127.0.0.1:9"],
    ),
    (
        "own_port",
        "s = create_server(('127.0.0.1', 0)); create_connection(s.getsockname()); s.accept()",
        &[],
    ),
    (
        "own_path",
        "s = socket(AF_UNIX); s.bind('s'); s.listen(); socket(AF_UNIX).connect('s')",
        &[],
    ),
    ("absent_path", "socket(AF_UNIX).connect_ex('s')", &[]),
    (
        "address_sorting",
        "socket(type=SOCK_DGRAM).connect_ex(('127.0.0.1', 0))",
        &[],
    ),
    (
        "several_messages",
        "import ctypes, struct
names = [struct.pack('H', AF_INET) + struct.pack('!H4B8x', port, 127, 0, 0, 1) for port in (7, 9)]
buffers = [ctypes.create_string_buffer(name) for name in names]
headers = b''.join(struct.pack('PI52x', ctypes.addressof(name), 16) for name in buffers)
s = socket(type=SOCK_DGRAM); ctypes.CDLL(None).sendmmsg(s.fileno(), headers, 2, 0)",
        &["127.0.0.1:7", "127.0.0.1:9"],
    ),
];

/// Comes before each program of `SERVERS`. The tracer does not see the call that `outside` makes, so
/// that socket stands for one of another process. `held` keeps the port from other tests.
const SERVER_HELPERS: &str = "
import os
from socket import *
def outside(call, *arguments):
    os.access('/dev/null/dagmar/ignore', os.F_OK)
    call(*arguments)
def shared():
    s = socket()
    s.setsockopt(SOL_SOCKET, SO_REUSEPORT, 1)
    return s
def own(ip='127.0.0.1'):
    s = shared(); s.bind((ip, port)); s.listen()
    return s
def foreign():
    s = shared(); outside(s.bind, address); outside(s.listen)
    return s
def connect(flags=0):
    s = socket(type=SOCK_STREAM | flags); s.connect_ex(address)
    return s
held = shared(); outside(held.bind, ('127.0.0.1', 0))
_, port = address = held.getsockname()
name = f'\\0dagmar-{port}'
print(port, end='')
";

/// Python programs with servers, and their network use.
const SERVERS: &[(&str, &str, &str)] = &[
    (
        "port_opened_later",
        "connect(); s = own(); c = connect(); s.accept()",
        "",
    ),
    (
        "port_opened_later_without_blocking",
        "connect(SOCK_NONBLOCK); own()",
        "",
    ),
    ("port_closed_earlier", "own().close(); connect()", ""),
    (
        "port_never_opened",
        "connect(SOCK_NONBLOCK); create_server(('127.0.0.1', 0))",
        "127.0.0.1:PORT",
    ),
    (
        "port_only_bound",
        "connect(); shared().bind(address)",
        "127.0.0.1:PORT",
    ),
    (
        "port_taken_over",
        "s = foreign(); connect(); s.close(); s = own(); connect()",
        "127.0.0.1:PORT",
    ),
    (
        "port_taken_over_without_blocking",
        "s = foreign(); connect(SOCK_NONBLOCK); s.close(); own()",
        "127.0.0.1:PORT",
    ),
    (
        "port_given_away",
        "own().close(); s = foreign(); connect()",
        "127.0.0.1:PORT",
    ),
    (
        "port_shared",
        "s = own(), foreign(); connect()",
        "127.0.0.1:PORT",
    ),
    (
        "port_of_another_address",
        "s = own('127.0.0.2'), foreign(); connect()",
        "127.0.0.1:PORT",
    ),
    (
        "port_of_another_protocol",
        "s = own(); socket(type=SOCK_DGRAM).sendto(b'', address)",
        "127.0.0.1:PORT",
    ),
    (
        "own_datagram",
        "s = socket(type=SOCK_DGRAM); s.bind(('127.0.0.1', 0)); s.sendto(b'', s.getsockname())",
        "",
    ),
    (
        "outside_client_beside_an_own_one",
        "s = own(); c = connect(); outside(socket().connect, address); s.accept(); s.accept()",
        "an incoming connection",
    ),
    (
        "no_client",
        "s = own(); s.setblocking(False)\ntry: s.accept()\nexcept BlockingIOError: pass",
        "",
    ),
    (
        "own_abstract_name",
        "s = socket(AF_UNIX); s.bind(name); s.listen(); socket(AF_UNIX).connect(name); s.accept()",
        "",
    ),
    (
        "outside_client_of_a_path",
        "s = socket(AF_UNIX); s.bind('s'); s.listen(); outside(socket(AF_UNIX).connect, 's'); s.accept()",
        "an incoming connection",
    ),
    (
        "abstract_name_in_use",
        "s = socket(AF_UNIX); outside(s.bind, name)
try: socket(AF_UNIX).bind(name)
except OSError: socket(AF_UNIX).connect_ex(name)",
        "@dagmar-PORT",
    ),
];

/// A name, a script that prepares the project, the Python code of a resident process before its
/// first item and in each item, and what is observed for each item.
const RESIDENTS: &[(&str, &str, &[&str], &[&str])] = &[
    (
        "items_inherit_reads",
        "touch a b c; mkdir d",
        &[
            "read('a')",
            "read('b'); os.listdir('d'); os.access('x', 0)",
            "read('c')",
        ],
        &[
            "a: file, b: file, d: [], x: absent",
            "a: file, b: file, c: file, d: [], x: absent",
        ],
    ),
    (
        "items_inherit_no_writes",
        "",
        &[
            "",
            "os.makedirs('d'); write('d/a'); read('d/a')",
            "write('d/b')",
        ],
        &["wrote d, wrote d/a", "wrote d/b"],
    ),
    (
        "item_reads_an_earlier_write",
        "",
        &["", "write('a')", "read('a')"],
        &["wrote a", "a: file"],
    ),
    (
        "items_inherit_a_download",
        "",
        &["os.access('a', 0) or write('a'); read('a')", "", ""],
        &["a: absent or own, wrote a", "a: file"],
    ),
    (
        "item_replaces_an_earlier_input",
        "touch a",
        &["read('a')", "write('a')", ""],
        &[
            "a: file, wrote a, updated a",
            "a changed while the step ran",
        ],
    ),
    (
        "input_changes_between_items",
        "touch a",
        &["read('a')", "", "announce('ignore'); write('a')", ""],
        &[
            "a: file",
            "a changed while the step ran",
            "a changed while the step ran",
        ],
    ),
    (
        "item_writes_to_an_open_file",
        "",
        &[
            "log = open('a', 'wb', 0)",
            "log.write(b'1')",
            "log.write(b'2')",
        ],
        &["wrote a, modified a", "wrote a, modified a"],
    ),
    (
        "items_inherit_no_own_files",
        "mkdir -p in/1; touch in/1/a; ln -s in l",
        &[
            "",
            "announce(f'own{os.getcwd()}/l/1'); os.stat('in'); read('in/1/a')",
            "",
        ],
        &["in: directory, in/1/a: file", "l: link"],
    ),
    (
        "items_inherit_modules",
        "touch m.py",
        &["announce(f'module/{64 * \"0\"}{os.getcwd()}/m.py')", "", ""],
        &["m.py: module", "m.py: module"],
    ),
    (
        "process_dies_in_an_item",
        "touch a",
        &["", "read('a')", "write('b'); os.kill(os.getpid(), 9)"],
        &["a: file", "a: file, wrote b"],
    ),
    (
        "items_inherit_no_unread_download",
        "",
        &["", "os.access('a', 0) or write('a'); os.stat('a')", ""],
        &["a: absent or own, wrote a", ""],
    ),
    (
        "items_inherit_no_failed_read",
        "",
        &["", "try: read('a')\nexcept OSError: write('a')", ""],
        &["a: absent or own, wrote a", ""],
    ),
    (
        "items_inherit_the_listing_of_a_made_directory",
        "mkdir d; touch d/a",
        &["os.makedirs('d', exist_ok=True); os.listdir('d')", "", ""],
        &["d: [a], wrote d", "d: [a]"],
    ),
    (
        "items_inherit_a_listing_above_own_files",
        "mkdir -p in/1",
        &[
            "",
            "announce(f'own{os.getcwd()}/in/1'); os.listdir('in')",
            "",
        ],
        &["in: [1]", "in: [1]"],
    ),
    (
        "items_inherit_a_touched_module",
        "touch m.py",
        &[
            "announce(f'module/{64 * \"0\"}{os.getcwd()}/m.py')",
            "os.utime('m.py')",
            "",
        ],
        &["m.py: file", "m.py: module"],
    ),
    (
        "item_keeps_an_emptied_file_open",
        "echo 1 >a",
        &["log = open('a', 'w')", "", ""],
        &["wrote a, modified a", "wrote a, modified a"],
    ),
    (
        "item_keeps_a_new_log_open",
        "",
        &["log = open('a', 'a')", ""],
        &["wrote a, modified a"],
    ),
    (
        "item_keeps_its_output_open_for_reading",
        "",
        &["", "write('a'); kept = open('a')", ""],
        &["wrote a", ""],
    ),
];

/// Runs its arguments as code. Like a worker, the test looks at each item before the next begins.
const RESIDENT: &str = "
import os, sys
def announce(text): os.access('/dev/null/dagmar/' + text, os.F_OK)
def read(path): open(path).close()
def write(path): open(path, 'w').write('written')
exec(sys.argv[1])
for index, item in enumerate(sys.argv[2:]):
    announce(f'begin{os.getcwd()}/../{index}')
    exec(item)
    announce('end')
    print(flush=True)
    input()";

fn main() -> ExitCode {
    let mut arguments = env::args_os().skip(1);
    if arguments
        .next()
        .is_some_and(|first| first == dagmar_tracer::ARGUMENT)
    {
        return dagmar_tracer::main(arguments);
    }

    let files = CASES.iter().map(|(name, setup, step, expected)| {
        test(name, move || {
            let (observed, output) = trace(setup, &["sh", "-ec", step]);
            assert!(output.status.success(), "{output:?}");
            assert_eq!(summary(&observed), *expected);
        })
    });
    let calls = CALLS.iter().map(|(name, setup, program, expected)| {
        test(name, move || {
            let program = format!("{CALL_HELPERS}{program}");
            let (observed, output) = trace(setup, &["python3", "-Ic", &program]);
            assert!(output.status.success(), "{output:?}");
            assert_eq!(summary(&observed), *expected);
        })
    });
    let network = CONNECTIONS.iter().map(|(name, program, expected)| {
        test(name, move || {
            let (observed, _) = python(&format!("from socket import *; {program}"));
            assert_eq!(observed.connections, *expected);
        })
    });
    let servers = SERVERS.iter().map(|(name, program, expected)| {
        test(name, move || {
            let (observed, output) = python(&format!("{SERVER_HELPERS}{program}"));
            let port = String::from_utf8(output.stdout).unwrap();
            assert_eq!(
                observed.connections.join(", "),
                expected.replace("PORT", &port)
            );
        })
    });
    let residents = RESIDENTS.iter().map(|(name, setup, code, expected)| {
        test(name, move || {
            assert_eq!(
                Vec::from_iter(serve(setup, code).iter().map(summary)),
                *expected
            )
        })
    });
    let tests = files
        .chain(calls)
        .chain(network)
        .chain(servers)
        .chain(residents)
        .chain(single_tests())
        .collect();
    libtest_mimic::run(&Arguments::from_args(), tests).exit_code()
}

fn single_tests() -> Vec<Trial> {
    vec![
        test(
            "a_step_depends_on_the_paths_that_it_tests",
            a_step_depends_on_the_paths_that_it_tests,
        ),
        test(
            "items_inherit_announcements_and_connections",
            items_inherit_announcements_and_connections,
        ),
        test(
            "the_command_gets_descriptors_and_signals",
            the_command_gets_descriptors_and_signals,
        ),
        test(
            "the_exit_status_is_that_of_the_command",
            the_exit_status_is_that_of_the_command,
        ),
        test(
            "a_hard_link_is_no_change_if_an_earlier_hash_matches",
            a_hard_link_is_no_change_if_an_earlier_hash_matches,
        ),
        test(
            "a_search_is_recorded_up_to_its_first_find",
            a_search_is_recorded_up_to_its_first_find,
        ),
        test("a_missing_report_is_a_doubt", a_missing_report_is_a_doubt),
        test(
            "a_write_keeps_its_mode_unless_it_is_changed_later",
            a_write_keeps_its_mode_unless_it_is_changed_later,
        ),
        test(
            "only_read_files_count_in_homes_and_the_state",
            only_read_files_count_in_homes_and_the_state,
        ),
        test(
            "an_update_in_place_needs_a_file_without_other_writers",
            an_update_in_place_needs_a_file_without_other_writers,
        ),
        test(
            "a_listing_separates_what_the_step_has_made",
            a_listing_separates_what_the_step_has_made,
        ),
        test(
            "a_foreign_socket_is_a_connection_unless_it_is_private",
            a_foreign_socket_is_a_connection_unless_it_is_private,
        ),
        test(
            "only_installed_bytecode_is_trusted_by_the_mtime_of_its_source",
            only_installed_bytecode_is_trusted_by_the_mtime_of_its_source,
        ),
        test("signals_disturb_no_call", signals_disturb_no_call),
        test("announcements_are_recorded", announcements_are_recorded),
        test(
            "a_process_that_lingers_is_ended",
            a_process_that_lingers_is_ended,
        ),
    ]
}

fn the_exit_status_is_that_of_the_command() {
    assert_eq!(trace("", &["sh", "-c", "exit 3"]).1.status.code(), Some(3));
    assert_eq!(
        trace("", &["sh", "-c", "kill -TERM $$"]).1.status.signal(),
        Some(15)
    );
    assert_eq!(trace("touch a", &["./a"]).1.status.code(), Some(126));
    assert_eq!(trace("", &["no-such-program"]).1.status.code(), Some(127));
}

fn a_hard_link_is_no_change_if_an_earlier_hash_matches() {
    let changed = "a changed while the step ran";
    for (step, meanwhile, is_remembered, expected) in [
        ("cat a", "ln a b", true, "a: file"),
        ("cat a", "rm twin", true, "a: file"),
        ("cat a", "ln a b", false, changed),
        ("cat a; ln twin own/b", "", false, "a: file, twin: file"),
        ("cat a", "echo 2 >a; touch -d @1 a; ln a b", true, changed),
        ("cat a", "echo 2 >a; echo 1 >a", true, changed),
        ("cat a", "chmod +x a", true, changed),
    ] {
        // File times are coarse, so the loop waits for their next tick.
        let project = Project::new(
            "mkdir own; echo 1 >a; touch -d @1 a; ln a twin; touch t
             until touch u; test u -nt t; do :; done",
        );
        let directory = &project.layout.project;
        let memos = directory.with_file_name("hashes");
        if is_remembered {
            // `FileHashes` itself would not remember a file that is this young.
            let stamp = FileStamp::of(&directory.join("a").metadata().unwrap());
            HashMemo::new(&memos, "small files".as_ref()).append(stamp, Digest::of(b"1\n"));
        }

        let output = project.tracer(&["sh", "-ec", step]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let status = Command::new("sh")
            .args(["-ec", meanwhile])
            .current_dir(directory)
            .status();
        assert!(status.unwrap().success());

        let report = directory.with_file_name("report");
        let hashes = FileHashes::loaded_from(&memos);
        let observed = observe(&report, &project.layout, &hashes, &dagmar_storage::NoBlobs);
        assert_eq!(summary(&observed), expected, "{step}; {meanwhile}");
    }
}

fn a_search_is_recorded_up_to_its_first_find() {
    let program = "
import os
os.access(f'/dev/null/dagmar/search/a/b/c/d/{os.getcwd()}', os.F_OK)
os.stat(os.path.abspath('d'), dir_fd=0x7FFFFFDA)";
    let (observed, output) = trace("ln -s nowhere b; touch c d", &["python3", "-Ic", program]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        summary(&observed),
        "a: absent, b: link, c: file, nowhere: absent"
    );
}

fn a_step_depends_on_the_paths_that_it_tests() {
    for (setup, step, expected) in PRECONDITIONS {
        let (observed, _) = trace(setup, &["sh", "-ec", step]);
        let mut described = Vec::new();
        for Precondition { path, found } in &observed.preconditions {
            let kind = match found {
                Prior::State(FileState::File { .. }) => "file".to_owned(),
                Prior::State(FileState::Link(_)) => "link".to_owned(),
                Prior::State(state) => format!("{state:?}"),
                other => format!("{other:?}"),
            };
            described.push(format!("{path}: {}", kind.to_lowercase()));
        }
        assert_eq!(described.join(", "), *expected, "{setup}: {step}");
    }
}

fn a_missing_report_is_a_doubt() {
    assert_eq!(summary(&Project::new("").observe("report")), "not traced");
}

fn a_write_keeps_its_mode_unless_it_is_changed_later() {
    let project = Project::new("");
    let observed = project.run(": >a; chmod 640 a");
    assert_eq!(observed.writes[0].mode, 0o640);

    std::fs::write(project.layout.project.join("a"), "later").unwrap();
    assert_eq!(
        summary(&project.observe("report")),
        "a changed while the step ran"
    );
}

fn only_read_files_count_in_homes_and_the_state() {
    for (step, expected) in [
        ("cat state/a", "state/a: file"),
        ("test -f state/a; cat state/b || echo * state/*", ".: []"),
        ("cat own/a", "not traced"),
        ("test -f own/a; cat own/b || : >own/b; cat own/b", ""),
    ] {
        let mut project = Project::new("mkdir own state; touch own/a state/a");
        project.layout.homes = Some(project.layout.project.join("own"));
        project.layout.state = Some(project.layout.project.join("state"));
        assert_eq!(summary(&project.run(step)), expected, "{step}");
    }
}

fn an_update_in_place_needs_a_file_without_other_writers() {
    let old = "touch -d @1 a";
    let run_start = WallTime(1_000_000_000);
    for (setup, step, expected) in [
        (old, "echo 1 >>a", "a: file, wrote a, updated a"),
        ("touch a", "echo 1 >>a", "a: file, wrote a, modified a"),
        // The file is too large to be hashed beforehand.
        (
            "truncate -s 1G a; touch -d @1 a",
            "truncate -s 1 a",
            "wrote a, updated a",
        ),
        (
            old,
            "cat a; test -e /dev/null/dagmar/ignore || echo 1 >a; echo 2 >a",
            "wrote a, modified a",
        ),
    ] {
        let mut project = Project::new(setup);
        project.layout.in_place_since = Some(run_start);
        assert_eq!(summary(&project.run(step)), expected, "{setup}: {step}");
    }
}

fn a_listing_separates_what_the_step_has_made() {
    for (step, may_be_absent) in [
        (": >d/a; : >d/t; echo d/*; rm d/t", false),
        ("mkdir -p d; : >d/a; echo d/*", true),
    ] {
        let inputs = Project::new("mkdir d").run(step).inputs;
        let input = inputs.iter().find(|input| input.path.is_in_project());
        let Observation::Listing(listing) = &input.unwrap().observed else {
            panic!("{input:?}");
        };
        let ignored: Vec<_> = listing.ignored.iter().map(EntryName::as_os_str).collect();
        assert_eq!(ignored, ["a"], "{step}");
        assert_eq!(listing.may_be_absent, may_be_absent, "{step}");
    }
}

fn a_foreign_socket_is_a_connection_unless_it_is_private() {
    let project = Project::new("mkdir own");
    let paths = ["s", "own/s"].map(|name| project.layout.project.join(name));
    let _servers = paths
        .each_ref()
        .map(|path| UnixListener::bind(path).unwrap());
    let observed = project.run(
        "python3 -Ic \"from socket import *
for path in 's', 'own/s': socket(AF_UNIX).connect(path)\"",
    );
    assert_eq!(observed.connections, [paths[0].to_str().unwrap()]);
}

fn only_installed_bytecode_is_trusted_by_the_mtime_of_its_source() {
    for (directory, expected) in [
        ("src", "src/__pycache__/a.x.pyc: file, src/a.py: file"),
        ("site-packages", "site-packages/a.py: file"),
    ] {
        let source = format!("{directory}/a.py");
        let bytecode = format!("{directory}/__pycache__/a.x.pyc");
        // A header of zeros describes an empty source with an mtime of 0.
        let project = Project::new(&format!(
            "mkdir -p {directory}/__pycache__; touch -d @0 {source}
             truncate -s 16 {bytecode}; touch -d @1 {bytecode}"
        ));
        let observed = project.run(&format!("cat {source} {bytecode}"));
        assert_eq!(summary(&observed), expected);
    }
}

fn signals_disturb_no_call() {
    let program = "
import os, signal
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
assert all(os.access('/bin/sh', os.F_OK) for _ in range(5000))
signal.setitimer(signal.ITIMER_REAL, 0)";
    python(program);
}

fn announcements_are_recorded() {
    let program = "
import os
def announce(text): os.access('/dev/null/dagmar/' + text, os.F_OK)
announce('value/n')
announce('values')
announce('ignore'); os.access('ignored', os.F_OK); os.access('counted', os.F_OK)
announce('path-files'); os.listdir('d')
announce('packages'); os.listdir('d')
os.stat('d/m.py'); announce('module/' + 64 * '0' + os.path.abspath('d/m.py'))";
    let (observed, _) = trace(
        "mkdir d d/a.dist-info; touch d/m.py",
        &["python3", "-Ic", program],
    );
    assert_eq!(
        summary(&observed),
        "counted: absent, d: [a.dist-info], d/m.py: module"
    );
    assert!(observed.report.saw_all_values);
    assert_eq!(Vec::from_iter(observed.report.values), ["n"]);
}

fn items_inherit_announcements_and_connections() {
    let first = "import socket; socket.socket().connect_ex(('127.0.0.1', 1))
for it in ['value/n', 'called/fit', 'artifacts/a/*']: announce(it)
read('own/parameters')";
    let first = format!("{first}; announce(f'own{{os.getcwd()}}/own')");
    let items = serve("mkdir own; touch own/parameters", &["", &first, ""]);
    assert_eq!(items[0].private_reads.len(), 1);

    let Observed {
        connections,
        private_reads,
        report,
        ..
    } = &items[1];
    let Report {
        values,
        called,
        artifacts,
        started_at,
        ..
    } = report;
    assert_eq!(*connections, ["127.0.0.1:1"]);
    assert_eq!(
        Vec::from_iter(values.iter().chain(called).chain(artifacts)),
        ["n", "fit", "a/*"]
    );
    assert!(private_reads.is_empty());
    assert_eq!(*started_at, Some(items[0].report.started_at.unwrap()));
}

fn the_command_gets_descriptors_and_signals() {
    let step = "trap 'echo got >&3; exit 7' TERM; kill -TERM 0";
    let mut shell = Command::new("sh");
    shell
        .args(["-c", "exec \"$@\" 3>&1 >/dev/null", "sh"])
        .arg(env::current_exe().unwrap());
    shell
        .args([dagmar_tracer::ARGUMENT, "/dev/null", "sh", "-c", step])
        .process_group(0);
    let output = shell.output().unwrap();
    assert_eq!(
        (output.status.code(), &output.stdout[..]),
        (Some(7), &b"got\n"[..])
    );
}

/// `output` returns only when no process holds the pipes any more.
fn a_process_that_lingers_is_ended() {
    assert!(
        trace("", &["sh", "-c", "sleep 100000 &"])
            .1
            .status
            .success()
    );
}

fn test(name: &str, run: impl FnOnce() + Send + 'static) -> Trial {
    Trial::test(name, move || {
        run();
        Ok(())
    })
}

fn python(program: &str) -> (Observed, Output) {
    let (observed, output) = trace("", &["python3", "-Ic", program]);
    assert!(output.status.success(), "{output:?}");
    (observed, output)
}

fn trace(setup: &str, command: &[&str]) -> (Observed, Output) {
    let project = Project::new(setup);
    let output = project.tracer(command).output().unwrap();
    (project.observe("report"), output)
}

fn serve(setup: &str, code: &[&str]) -> Vec<Observed> {
    let project = Project::new(setup);
    let mut tracer = project.tracer(&[&["python3", "-Ic", RESIDENT], code].concat());
    let mut process = tracer
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = process.stdin.take().unwrap();
    let mut stdout = process.stdout.take().unwrap();
    let observe = |index: usize| {
        let is_alive = stdout.read(&mut [0]).unwrap() > 0;
        let observed = project.observe(&index.to_string());
        if is_alive {
            stdin.write_all(b"\n").unwrap();
        }
        observed
    };

    let items = (0..code.len() - 1).map(observe).collect();
    process.wait().unwrap();
    assert!(!project.layout.project.with_file_name("report").exists());
    items
}

/// Reports are written next to it.
struct Project {
    layout: Layout,
    _temp: TempDir,
}

impl Project {
    fn new(setup: &str) -> Project {
        let temp = tempfile::tempdir().unwrap();
        let project = temp.path().canonicalize().unwrap().join("project");
        std::fs::create_dir(&project).unwrap();
        let status = Command::new("sh")
            .args(["-ec", setup])
            .current_dir(&project)
            .status();
        assert!(status.unwrap().success());

        let layout = Layout {
            private: vec![project.join("own")],
            project,
            ..Layout::default()
        };
        Project {
            layout,
            _temp: temp,
        }
    }

    fn tracer(&self, command: &[&str]) -> Command {
        let project = &self.layout.project;
        let mut tracer = Command::new(env::current_exe().unwrap());
        tracer
            .arg(dagmar_tracer::ARGUMENT)
            .arg(project.with_file_name("report"))
            .args(command);

        // A shim in PATH would search the project for its settings.
        tracer.env(
            "PATH",
            format!("/usr/bin:/bin:{}", env::var("PATH").unwrap()),
        );
        tracer.current_dir(project);
        tracer
    }

    fn run(&self, step: &str) -> Observed {
        let output = self.tracer(&["sh", "-ec", step]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        self.observe("report")
    }

    fn observe(&self, report: &str) -> Observed {
        observe(
            &self.layout.project.with_file_name(report),
            &self.layout,
            &FileHashes::default(),
            &dagmar_storage::NoBlobs,
        )
    }
}

fn summary(observed: &Observed) -> String {
    use dagmar_storage::trace::Doubt;
    let input = |Input { path, observed }: &Input| {
        let kind = match observed {
            Observation::State(FileState::File { .. }) => "file".to_owned(),
            Observation::State(FileState::Link(_)) => "link".to_owned(),
            Observation::State(state) => format!("{state:?}").to_lowercase(),
            Observation::AbsentOrEmpty => "absent or empty".to_owned(),
            Observation::AbsentOrOwn(_) => "absent or own".to_owned(),
            Observation::Module(_) => "module".to_owned(),
            Observation::Listing(listing) => {
                let names = listing
                    .names
                    .iter()
                    .map(|name| name.as_os_str().to_str().unwrap());
                format!("[{}]", names.collect::<Vec<_>>().join(" "))
            }
        };
        format!("{path}: {kind}")
    };

    let inputs = observed
        .inputs
        .iter()
        .filter(|input| input.path.is_in_project())
        .map(input);
    let writes = observed.writes.iter().map(|write| match write.state {
        FileState::Absent => format!("deleted {}", write.path),
        _ => format!("wrote {}", write.path),
    });
    let doubts = observed.doubts.iter().map(|doubt| match doubt {
        Doubt::ModifiedInput(path) => format!("modified {path}"),
        Doubt::ReadSpecialFile(path) => format!("special {path}"),
        Doubt::ConcurrentWrite(path) => format!("concurrent {path}"),
        Doubt::UnrestorableWrite(path) => format!("unrestorable {path}"),
        Doubt::NotTraced(_) => "not traced".to_owned(),
        other => other.to_string(),
    });
    let updates = observed
        .preconditions
        .iter()
        .filter(|precondition| precondition.found.is_update())
        .map(|precondition| format!("updated {}", precondition.path));
    inputs
        .chain(writes)
        .chain(updates)
        .chain(doubts)
        .collect::<Vec<_>>()
        .join(", ")
}
