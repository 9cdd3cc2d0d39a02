//! Runs command lines as an operator types them, in the directory of the drill, and remembers them for the report.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Seek};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::tools::playground::StopSignalCount;

/// Time limit for one command or one wait. It only ends a drill that hangs, and says nothing about speed.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const LOG_TAIL_LINES: usize = 8;

/// The error of every wait after a signal.
#[derive(Debug, thiserror::Error)]
#[error("a signal has ended the drill")]
pub struct Interrupted;

/// Runs command lines, and records them for the report.
pub struct CommandRunner {
    working_directory: PathBuf,
    stop_signals: StopSignalCount,
    environment: Vec<(&'static str, OsString)>,
    commands_for_report: Vec<String>,
}

pub struct CommandOutput {
    pub succeeded: bool,
    pub stdout: String,
    pub stderr: String,
}

/// Kills a process and its process group when dropped.
struct ProcessGroupGuard(Child);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
            let _ = self.0.wait();
        }
    }
}

/// A server that a command line has started. It is killed when this is dropped.
pub struct BackgroundProcess {
    process_group: ProcessGroupGuard,
    command_line: String,
    log_path: PathBuf,
}

impl BackgroundProcess {
    pub fn ensure_still_running(&mut self) -> Result<()> {
        let Some(status) = self.process_group.0.try_wait()? else { return Ok(()) };
        let log = read_output_file(File::open(&self.log_path)?)?;
        let lines = Vec::from_iter(log.lines());
        let last = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
        bail!(
            "`{}` has exited unexpectedly ({status}). The end of its log:\n{last}",
            self.command_line
        )
    }
}

impl CommandRunner {
    /// Programs in `home`/bin come first in `PATH`.
    pub fn new(home: &Path, stop_signals: StopSignalCount) -> Result<CommandRunner> {
        let inherited = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
        let path = [home.join("bin")].into_iter().chain(std::env::split_paths(&inherited));
        let path = std::env::join_paths(path).context("the directory cannot be part of PATH")?;
        let environment = vec![("PATH", path)];
        Ok(CommandRunner {
            working_directory: home.to_owned(),
            stop_signals,
            environment,
            commands_for_report: Vec::new(),
        })
    }

    pub fn set_environment_variable(&mut self, name: &'static str, value: &str) {
        if !self.environment.iter().any(|variable| variable.0 == name && variable.1 == value) {
            self.record_without_running(format!("export {name}={value}"));
            self.environment.retain(|variable| variable.0 != name);
            self.environment.push((name, value.into()));
        }
    }

    /// Lists a line in the report without running it.
    pub fn record_without_running(&mut self, line: String) {
        self.commands_for_report.push(line);
    }

    /// Takes the command lines that were listed for the report since the last call.
    pub fn take_commands_for_report(&mut self) -> Vec<String> {
        std::mem::take(&mut self.commands_for_report)
    }

    /// Runs a line that must succeed, lists it in the report, and returns its standard output.
    pub fn run_and_record_line(&mut self, line: &str) -> Result<String> {
        self.record_without_running(line.to_owned());
        let CommandOutput { succeeded, stdout, stderr } = self.run_unrecorded_line(line)?;
        ensure!(succeeded, "`{line}` has failed: {}", move_error_to_front(&(stdout + &stderr)));
        Ok(stdout)
    }

    /// Starts a server, and lists its line in the report. Its output goes to the file `log` in the drill's directory.
    pub fn start_in_background(&mut self, line: &str, log: &str) -> Result<BackgroundProcess> {
        self.record_without_running(format!("{line} &"));
        let log_path = self.working_directory.join(log);
        let output = File::options().create(true).append(true).open(&log_path)?;
        // Standard input ends even if the drill is killed. Then the subshell kills its process group, which has only
        // the server.
        let script = format!("exec 3<&0; (read -r _ <&3; kill -KILL 0) & exec {line}");
        let mut command = Command::new("sh");
        self.configure_command(command.args(["-c", &script]));
        command.stdin(Stdio::piped()).stdout(output.try_clone()?).stderr(output);
        let child = command.spawn().with_context(|| format!("cannot start `{line}`"))?;
        let process_group = ProcessGroupGuard(child);
        Ok(BackgroundProcess { process_group, command_line: line.to_owned(), log_path })
    }

    /// Runs a read-only command line, which may fail. The report does not list it.
    pub fn run_unrecorded_line(&self, line: &str) -> Result<CommandOutput> {
        self.run_and_capture(Command::new("sh").args(["-c", line]), &format!("the end of `{line}`"))
    }

    /// Gives a command its own process group, so that Ctrl-C on the terminal only reaches the drill.
    fn configure_command(&self, command: &mut Command) {
        let environment = self.environment.iter().cloned();
        command.current_dir(&self.working_directory).envs(environment).process_group(0);
    }

    /// Runs a command to its end. `what` names the wait in the message of a timeout.
    pub fn run_and_capture(&self, command: &mut Command, what: &str) -> Result<CommandOutput> {
        let stdout = tempfile::tempfile()?;
        let stderr = tempfile::tempfile()?;
        self.configure_command(command);
        command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
        let child = command.spawn();
        let name = command.get_program().display();
        let mut group = ProcessGroupGuard(child.with_context(|| format!("cannot start {name}"))?);
        let mut wait = self.new_poll_timer(what, Duration::from_millis(5));
        loop {
            if let Some(status) = group.0.try_wait()? {
                let stdout = read_output_file(stdout)?;
                let stderr = read_output_file(stderr)?;
                return Ok(CommandOutput { succeeded: status.success(), stdout, stderr });
            }
            wait.sleep_or_time_out("")?;
        }
    }

    pub fn new_poll_timer(&self, what: &str, interval: Duration) -> PollTimer {
        let stop_signals = self.stop_signals.clone();
        let waiting_for = what.to_owned();
        PollTimer { waiting_for, interval, start_time: Instant::now(), stop_signals }
    }
}

/// Paces a polling loop, and ends the loop after a timeout or a signal.
pub struct PollTimer {
    waiting_for: String,
    interval: Duration,
    start_time: Instant,
    stop_signals: StopSignalCount,
}

impl PollTimer {
    /// Sleeps for one interval. Fails after a signal or a timeout, whose message includes the state `progress`.
    pub fn sleep_or_time_out(&mut self, progress: &str) -> Result<()> {
        ensure!(!self.stop_signals.is_stop_requested(), Interrupted);
        if self.start_time.elapsed() > WAIT_TIMEOUT {
            let seconds = WAIT_TIMEOUT.as_secs();
            let text = format!("waited {seconds} s in vain for {}. {progress}", self.waiting_for);
            bail!("{}", text.trim());
        }
        std::thread::sleep(self.interval);
        Ok(())
    }
}

/// Moves the error message of `ctl` to the front of its output, since the verdict shows only the first line.
fn move_error_to_front(output: &str) -> String {
    let (before, error) = output.split_at(output.rfind("\npackmaster ctl: ").unwrap_or(0));
    format!("{}\n{before}", error.trim()).trim().to_owned()
}

fn read_output_file(mut file: File) -> Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy_owned(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_comes_before_earlier_output() {
        let output = "the plan\npackmaster ctl: refused\nnext: advice\n";
        assert_eq!(move_error_to_front(output), "packmaster ctl: refused\nnext: advice\nthe plan");
        assert_eq!(move_error_to_front("cp: no such file\nmore\n"), "cp: no such file\nmore");
    }
}
