//! The node's handle on a producer process. It starts the process, calls it, charges its memory to the current call,
//! and kills it.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use engine::io::{Instant, now};
use hamster_client::net::replies;
use hamster_node::changes::destination::SinkError;
use hamster_node::fatal;
use serde::Serialize;
use signal_hook::consts::{SIGABRT, SIGSEGV};

use super::producer::{ARGUMENT, Answer, PANIC_CODE, Settings};
use super::{CALL_TIMEOUT, CONNECTION_TTL, no_response};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The minimum memory that is charged for a process, in bytes. A healthy process needs about this much, so no more
/// processes start than have enough memory to finish.
const BYTES_MIN: usize = 4 << 20;
/// The prefixes of the environment variables that a process inherits: those for TLS, the dynamic loader and the
/// resolver. Other variables may contain secrets.
const VARIABLES: [&str; 4] = ["SSL_CERT_", "LD_", "RES_OPTIONS", "LOCALDOMAIN"];

/// A running producer. Dropping it kills the process and waits for it to exit.
pub struct Process {
    child: Child,
    /// The socket that is connected to the process's standard input, output and error.
    socket: UnixStream,
    started_at: Instant,
    /// Whether the process has answered once. Until then, it may not have finished `exec`, and the kernel may report
    /// the node's memory as the child's.
    has_answered: bool,
    bytes: usize,
}

impl Process {
    /// Starts a producer, and waits until it has connected.
    pub fn start(
        settings: &Settings,
        is_abandoned: &dyn Fn() -> bool,
    ) -> Result<Process, SinkError> {
        let mut process = Process::spawn().map_err(|error| {
            format!("cannot start a Kafka producer from /proc/self/exe ({error}): check `ulimit -u` and the sandbox")
        })?;

        // Send nothing, and wait for the answer with which the process announces that it has started.
        process.exchange(&[], is_abandoned)?;
        process.call(settings, is_abandoned)?;
        Ok(process)
    }

    fn spawn() -> io::Result<Process> {
        let (socket, other_end) = UnixStream::pair()?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        socket.set_write_timeout(Some(POLL_INTERVAL))?;
        let other_end = OwnedFd::from(other_end);

        let variables = std::env::vars_os().filter(|(name, _)| {
            let name = name.to_string_lossy();
            VARIABLES.iter().any(|start| name.starts_with(start))
        });
        let child = Command::new("/proc/self/exe")
            .arg0("hamster-kafka")
            .arg(ARGUMENT)
            .env_clear()
            .envs(variables)
            // Huge pages, and freed pages that the allocator keeps, would make such a small process several times
            // larger.
            .env("MIMALLOC_ALLOW_THP", "0")
            .env("MIMALLOC_PURGE_DELAY", "0")
            // Use a separate process group, so that Ctrl-C reaches only the node.
            .process_group(0)
            .stdin(other_end.try_clone()?)
            .stdout(other_end.try_clone()?)
            .stderr(other_end)
            .spawn()?;

        Ok(Process {
            child,
            socket,
            started_at: now(),
            has_answered: false,
            bytes: 0,
        })
    }

    /// Returns the peak anonymous memory that was measured for the process, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the process still runs, and its connections are not too old.
    pub fn is_usable(&mut self) -> bool {
        self.started_at.elapsed() < CONNECTION_TTL && matches!(self.child.try_wait(), Ok(None))
    }

    /// Charges the memory of a process that was idle to the call on this thread. [`wait_for_memory`] has already
    /// charged the first [`BYTES_MIN`].
    pub fn resume(self) -> Result<Process, String> {
        charge(self.bytes.saturating_sub(BYTES_MIN))?;
        Ok(self)
    }

    /// Sends a request, and waits for its answer. After an error, the process must be dropped.
    pub fn call(&mut self, request: &impl Serialize, is_abandoned: &dyn Fn() -> bool) -> Answer {
        let mut line = serde_json::to_vec(request).map_err(unreachable_producer)?;
        line.push(b'\n');
        self.exchange(&line, is_abandoned)
    }

    /// Writes `unsent`, and reads until an answer arrives. Meanwhile it charges the process's growth to the call.
    fn exchange(&mut self, mut unsent: &[u8], is_abandoned: &dyn Fn() -> bool) -> Answer {
        let began_at = now();
        let mut output = Vec::new();
        let mut piece = [0; 4096];
        while began_at.elapsed() < CALL_TIMEOUT && !is_abandoned() {
            let moved = if unsent.is_empty() {
                let read = self.socket.read(&mut piece);
                read.inspect(|count| output.extend_from_slice(&piece[..*count]))
            } else {
                let written = self.socket.write(unsent);
                written.inspect(|count| unsent = &unsent[*count..])
            };
            match moved.map_err(|error| error.kind()) {
                Ok(1..) | Err(ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Ok(0) | Err(_) => return Err(self.failure(&output).into()),
            }

            if self.has_answered {
                self.charge_growth()?;
            }

            // Look for the answer. Lines that are not valid answers come from the process's standard error.
            let lines = output.split_inclusive(|byte| *byte == b'\n');
            let mut lines = lines.filter(|line| line.ends_with(b"\n"));
            if let Some(answer) = lines.find_map(|line| serde_json::from_slice(line).ok()) {
                self.has_answered = true;
                return answer;
            }
        }

        Err(no_response(CALL_TIMEOUT).into())
    }

    fn charge_growth(&mut self) -> Result<(), String> {
        let path = format!("/proc/{}/status", self.child.id());
        let status = std::fs::read_to_string(&path)
            .map_err(|error| format!("cannot measure a Kafka producer in {path}: {error}"))?;
        // The line is absent once the process has exited.
        let kib = status.lines().find_map(|line| {
            let number = line.strip_prefix("RssAnon:")?.strip_suffix("kB")?;
            number.trim().parse::<usize>().ok()
        });
        let bytes = kib.unwrap_or(0) << 10;

        let charged = self.bytes.max(BYTES_MIN);
        if bytes > charged {
            charge(bytes - charged)?;
        }
        self.bytes = self.bytes.max(bytes);
        Ok(())
    }

    /// Logs why the process closed its socket, and returns the error for the call.
    fn failure(&mut self, output: &[u8]) -> String {
        let status = match self.end() {
            Ok(status) => status,
            Err(error) => return unreachable_producer(error),
        };

        let output = hamster_node::text::storable(&String::from_utf8_lossy(output));
        if status.code() == Some(PANIC_CODE) || matches!(status.signal(), Some(SIGABRT | SIGSEGV)) {
            fatal::report_contained(&format!("{output} ({status})"));
            return fatal::PANICKED.to_owned();
        }

        tracing::warn!(%status, output, "a Kafka producer has exited during a call");
        format!("the Kafka producer has exited ({status}): see the node's log")
    }

    fn end(&mut self) -> io::Result<ExitStatus> {
        self.child.kill()?;
        self.child.wait()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            tracing::warn!(%error, "cannot kill a Kafka producer");
        }
    }
}

/// Charges [`BYTES_MIN`] to the call on this thread, before the call starts or resumes a process. Waits if memory is
/// short, so that targets take turns.
pub fn wait_for_memory(is_abandoned: &dyn Fn() -> bool) -> Result<(), String> {
    let began_at = now();
    loop {
        let charged = charge(BYTES_MIN);
        if charged.is_ok() || began_at.elapsed() >= CALL_TIMEOUT || is_abandoned() {
            return charged;
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

fn charge(bytes: usize) -> Result<(), String> {
    replies::reserve(bytes).map_err(|error| error.to_string())
}

fn unreachable_producer(error: impl std::fmt::Display) -> String {
    format!("cannot call the Kafka producer: {error}")
}
