//! Runs another program beside a cluster, again and again, to compete with it for processors or the disk.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use cluster_tests::child::{Limited, Running};
use rustix::process::{Pid, Signal, kill_process_group};

/// Time between two looks whether the program has ended.
const LOOK: Duration = Duration::from_millis(50);

/// Dropping this ends the program and its children.
pub struct Beside(Option<(Sender<()>, JoinHandle<()>)>);

impl Beside {
    /// `next` makes the command for each run.
    pub fn start(mut next: impl FnMut() -> Command + Send + 'static) -> Beside {
        let (stop, stopped) = mpsc::channel::<()>();
        let thread = thread::spawn(move || {
            loop {
                let mut command = next();
                command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
                let mut child = Running::start(&mut command);
                while child.try_wait().expect("query the other program").is_none() {
                    if stopped.recv_timeout(LOOK) != Err(RecvTimeoutError::Timeout) {
                        // Fails only if it has just ended.
                        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
                        child.status_in_time().expect("wait for the other program");
                        return;
                    }
                }
                let status = child.status_in_time().expect("wait for the other program");
                assert!(status.success(), "{command:?} ended with {status}");
            }
        });
        Beside(Some((stop, thread)))
    }
}

impl Drop for Beside {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.0.take() else { return };
        drop(stop);
        let has_run = thread.join().is_ok();
        assert!(has_run || thread::panicking(), "the other program did not run all the time");
    }
}
