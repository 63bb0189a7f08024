//! Real servers that tests talk to. They listen on loopback, and end with their test.

use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::support::project::wait_until;
use crate::tools::require;

/// A running server, with all of its processes.
pub struct Server {
    process: Child,
    pub address: String,
}

impl Server {
    /// Starts the command that `build` makes for a port, and waits until somebody listens there.
    pub fn start(build: impl FnOnce(&str) -> Command) -> Server {
        let free = TcpListener::bind("127.0.0.1:0").expect("loopback has ports");
        let address = free.local_addr().expect("it is bound");
        drop(free);
        let mut command = build(&address.port().to_string());
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let process = command.spawn();
        require(
            process.is_ok(),
            &format!("`{}`", command.get_program().display()),
        );
        let process = process.expect("checked above");
        let server = Server {
            process,
            address: address.to_string(),
        };
        wait_until("the server listens", || TcpStream::connect(address).ok());
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The server may have ended by itself.
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _ = self.process.wait();
    }
}
