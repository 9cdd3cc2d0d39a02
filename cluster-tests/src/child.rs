//! Child processes that cannot hang a test, and do not outlive it.
//!
//! The standard library waits for a process without a limit, so `.clippy.toml` forbids those methods. `Limited` has
//! their replacements, `Running` owns a process that runs beside the test, and `Pipe` reads what it prints.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::ops::{Deref, DerefMut};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::wait::LIMIT;

/// How much of each output the error of a limit shows.
const SHOWN_BYTES_MAX: usize = 8000;
/// If a child inherited these from the user, a test could act on the user's cluster.
const VARIABLES_OF_A_REAL_CLUSTER: [&str; 3] =
    ["PACKMASTER_NODES", "PACKMASTER_TLS", "PACKMASTER_TOKEN"];

/// Runs a command, or waits for a process, until it ends. At the limit, the process and its descendants are killed, and
/// the error names the command.
pub trait Limited {
    /// Collects the output, which the error shows too. A `Command` gets an empty input and two pipes, whatever it was
    /// given before: start it with `Running` if it needs others.
    fn output_within(&mut self, limit: Duration) -> io::Result<Output>;

    fn status_within(&mut self, limit: Duration) -> io::Result<ExitStatus>;

    fn output_in_time(&mut self) -> io::Result<Output> {
        self.output_within(LIMIT)
    }

    fn status_in_time(&mut self) -> io::Result<ExitStatus> {
        self.status_within(LIMIT)
    }
}

impl Limited for Command {
    fn output_within(&mut self, limit: Duration) -> io::Result<Output> {
        self.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = Running::try_start(self)?;
        collect_output(&mut child, &format!("{self:?}"), limit)
    }

    fn status_within(&mut self, limit: Duration) -> io::Result<ExitStatus> {
        let mut child = Running::try_start(self)?;
        wait_or_kill(&mut child, limit)?.ok_or_else(|| overdue(&format!("{self:?}"), limit, &[]))
    }
}

/// Both methods first close the input of the process, as those of the standard library do.
impl Limited for Child {
    fn output_within(&mut self, limit: Duration) -> io::Result<Output> {
        let name = command_line(self);
        collect_output(self, &name, limit)
    }

    fn status_within(&mut self, limit: Duration) -> io::Result<ExitStatus> {
        let name = command_line(self);
        wait_or_kill(self, limit)?.ok_or_else(|| overdue(&name, limit, &[]))
    }
}

/// A process that is killed with SIGKILL when this is dropped.
pub struct Running(Child);

impl Running {
    /// Panics if the command cannot be started.
    #[track_caller]
    pub fn start(command: &mut Command) -> Running {
        match Running::try_start(command) {
            Ok(running) => running,
            Err(error) => panic!("cannot start {command:?}: {error}"),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the process gets its guard here")]
    pub fn try_start(command: &mut Command) -> io::Result<Running> {
        for name in VARIABLES_OF_A_REAL_CLUSTER {
            if command.get_envs().all(|(set_by_test, _)| set_by_test != name) {
                command.env_remove(name);
            }
        }
        command.spawn().map(Running)
    }

    /// The standard output, which must be piped.
    pub fn take_stdout(&mut self) -> BufReader<Pipe> {
        BufReader::new(Pipe::new(self.stdout.take().expect("standard output is a pipe")))
    }

    /// The standard error, which must be piped.
    pub fn take_stderr(&mut self) -> BufReader<Pipe> {
        BufReader::new(Pipe::new(self.stderr.take().expect("standard error is a pipe")))
    }

    /// Kills the process, even a frozen one, and waits until it is gone.
    pub fn kill_and_wait(&mut self) {
        // An error means that it has ended already.
        let _ = self.kill();
        let _ = wait_or_kill(self, LIMIT);
    }
}

impl Deref for Running {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Running {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.kill_and_wait();
    }
}

/// An output of a process. A read fails if nothing comes within the limit.
pub struct Pipe {
    file: File,
    pub limit: Duration,
}

impl Pipe {
    pub fn new(pipe: impl Into<OwnedFd>) -> Pipe {
        Pipe { file: File::from(pipe.into()), limit: LIMIT }
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let limit = Timespec::try_from(self.limit).map_err(io::Error::other)?;
        let mut watched = [PollFd::new(&self.file, PollFlags::IN)];
        if retry_on_intr(|| poll(&mut watched, Some(&limit)))? == 0 {
            let why = format!("the process has printed nothing for {:?}", self.limit);
            return Err(io::Error::new(ErrorKind::TimedOut, why));
        }
        self.file.read(buffer)
    }
}

fn collect_output(child: &mut Child, name: &str, limit: Duration) -> io::Result<Output> {
    let deadline = Instant::now() + limit;
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let pipes = [
        (child.stdout.take().map(Pipe::new), &mut stdout),
        (child.stderr.take().map(Pipe::new), &mut stderr),
    ];
    let (status, reads) = thread::scope(|scope| {
        let readers = pipes.map(|(pipe, bytes)| scope.spawn(move || drain(pipe, bytes, deadline)));
        let status = wait_or_kill(child, limit);
        (status, readers.map(|reader| reader.join().expect("a read does not panic")))
    });
    match (status?, reads.into_iter().collect::<io::Result<()>>()) {
        (Some(status), Ok(())) => Ok(Output { status, stdout, stderr }),
        (_, Err(error)) if error.kind() != ErrorKind::TimedOut => Err(error),
        _ => Err(overdue(name, limit, &[stdout, stderr])),
    }
}

/// Reads a pipe to its end. That needs a deadline too, since a background job can keep it open.
fn drain(pipe: Option<Pipe>, bytes: &mut Vec<u8>, deadline: Instant) -> io::Result<()> {
    let Some(mut pipe) = pipe else { return Ok(()) };
    let mut buffer = [0; 1 << 16];
    while !pipe.limit.is_zero() {
        pipe.limit = deadline.saturating_duration_since(Instant::now());
        match pipe.read(&mut buffer)? {
            0 => return Ok(()),
            len => bytes.extend_from_slice(&buffer[..len]),
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// `None` if the process had to be killed. This does not poll, because benches measure how long a process runs.
fn wait_or_kill(child: &mut Child, limit: Duration) -> io::Result<Option<ExitStatus>> {
    drop(child.stdin.take());
    if let Some(status) = child.try_wait()? {
        return Ok(Some(status));
    }
    let pid = Pid::from_child(child);
    let (report_end, ended) = mpsc::channel();
    thread::spawn(move || {
        // With NOWAIT, the pid stays that of the child until `try_wait` has its status.
        let until = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let _ = report_end.send(retry_on_intr(|| waitid(WaitId::Pid(pid), until)).map(drop));
    });
    if let Ok(waited) = ended.recv_timeout(limit) {
        waited?;
        return child.try_wait();
    }
    kill_with_descendants(pid);
    Ok(None)
}

/// If the process is a shell, then what hangs is one of its children.
fn kill_with_descendants(pid: Pid) {
    let list = format!("/proc/{0}/task/{0}/children", pid.as_raw_nonzero());
    let children = fs::read_to_string(list).unwrap_or_default();
    // An error means that it has ended already.
    let _ = kill_process(pid, Signal::KILL);
    let children = children.split_whitespace().filter_map(|word| Pid::from_raw(word.parse().ok()?));
    children.for_each(kill_with_descendants);
}

fn command_line(child: &Child) -> String {
    let words = fs::read_to_string(format!("/proc/{}/cmdline", child.id())).unwrap_or_default();
    format!("process {} ({})", child.id(), words.replace('\0', " ").trim_end())
}

fn overdue(name: &str, limit: Duration, outputs: &[Vec<u8>]) -> io::Error {
    let mut text = format!("{name} did not end within {limit:?}");
    for output in outputs.iter().filter(|output| !output.is_empty()) {
        text.push('\n');
        text += &String::from_utf8_lossy(&output[output.len().saturating_sub(SHOWN_BYTES_MAX)..]);
    }
    io::Error::new(ErrorKind::TimedOut, text)
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;

    use super::*;

    const SHORT: Duration = Duration::from_millis(50);

    fn shell(script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).stdout(Stdio::piped()).stderr(Stdio::piped());
        shell
    }

    #[test]
    fn outputs_that_exceed_a_pipe_are_collected() {
        let script = "head -c 300000 /dev/zero >&2; head -c 200000 /dev/zero; exit 3";
        let Output { status, stdout, stderr } = shell(script).output_in_time().unwrap();
        assert_eq!((status.code(), stdout.len(), stderr.len()), (Some(3), 200_000, 300_000));
    }

    #[test]
    fn a_process_is_killed_at_the_limit_and_the_error_has_its_command_and_output() {
        let mut running =
            Running::start(&mut shell("echo sum $((40 + 2)) >&2; echo; exec sleep 600"));
        running.take_stdout().read_line(&mut String::new()).unwrap();
        let error = running.output_within(SHORT).unwrap_err().to_string();
        assert!(error.ends_with("did not end within 50ms\nsum 42\n"), "{error}");
        assert_eq!(running.status_in_time().unwrap().code(), None);

        let error = shell("exec sleep 600").output_within(SHORT).unwrap_err().to_string();
        assert!(error.contains("exec sleep 600"), "{error}");
    }

    #[test]
    fn a_silent_pipe_fails_and_a_dropped_process_closes_it() {
        let mut running = Running::start(&mut shell("exec sleep 600"));
        let mut pipe = running.take_stdout().into_inner();
        pipe.limit = SHORT;
        assert_eq!(pipe.read(&mut [0]).unwrap_err().kind(), ErrorKind::TimedOut);
        drop(running);
        pipe.limit = LIMIT;
        assert_eq!(pipe.read(&mut [0]).unwrap(), 0);
    }
}
