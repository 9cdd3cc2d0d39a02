//! One attempt of a hook: runs its command, or posts to its URL.

use std::error::Error;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use packmaster_core::admin::events::Event;
use packmaster_core::admin::render::shell::printable;
use reqwest::redirect::Policy;
use reqwest::{StatusCode, Url};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

use crate::config::{Hook, HookAction};
use crate::telemetry::retry_after::retry_after;

const STDERR_TAIL_BYTES_MAX: usize = 1024;

/// Why an attempt failed. The texts go into the history, so they contain neither the URL nor the command.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    #[error("not finished after {0}")]
    TimedOut(humantime::Duration),
    #[error("cannot run its command: {0}")]
    Start(#[from] io::Error),
    #[error("{0}")]
    Exit(ExitStatus),
    /// The HTTP status, and the pause before a retry that the server has asked for.
    #[error("HTTP status {0}")]
    Status(StatusCode, Duration),
    #[error("cannot post: {0}")]
    Post(String),
}

impl From<reqwest::Error> for AttemptError {
    fn from(error: reqwest::Error) -> AttemptError {
        let mut cause: &dyn Error = &error.without_url();
        while let Some(deeper) = cause.source() {
            cause = deeper;
        }
        AttemptError::Post(cause.to_string())
    }
}

pub(super) async fn run(
    hook: &Hook,
    event: &Event,
    output: &mut Vec<u8>,
) -> Result<(), AttemptError> {
    let json = serde_json::to_value(event).expect("an event is always representable");
    let attempt = async {
        match &hook.action {
            HookAction::Run { program, arguments } => {
                run_hook_command(Command::new(program).args(arguments), &json, output).await
            }
            HookAction::Post(url) => post_event_json(url, json.to_string()).await,
        }
    };
    let ended = tokio::time::timeout(hook.timeout, attempt).await;
    ended.unwrap_or(Err(AttemptError::TimedOut(hook.timeout.into())))
}

/// Kills the command's whole process group when dropped, unless the command has exited.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            // Fails if the process has just exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn run_hook_command(
    command: &mut Command,
    event: &serde_json::Value,
    output: &mut Vec<u8>,
) -> Result<(), AttemptError> {
    for (field, value) in event.as_object().into_iter().flatten() {
        let number = value.as_u64().map(|number| number.to_string());
        let text = value.as_str().map(printable).or(number);
        command.env(format!("PACKMASTER_HOOK_{}", field.to_uppercase()), text.unwrap_or_default());
    }
    // systemd would log each notification from a hook's `systemctl` as coming from an unknown process.
    command.env_remove("NOTIFY_SOCKET");
    command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut running = ChildGuard(command.spawn()?);
    let (mut stdin, mut stderr) =
        running.0.stdin.take().zip(running.0.stderr.take()).expect("both are pipes");
    // The command need not read its standard input.
    let _ = stdin.write_all(format!("{event}\n").as_bytes()).await;
    drop(stdin);
    let reading = async {
        while let Ok(1..) = stderr.read_buf(output).await {
            output.drain(..output.len().saturating_sub(STDERR_TAIL_BYTES_MAX));
        }
    };
    // A process in the background may keep the pipe open after the command has ended.
    let status = tokio::select! {
        biased;
        () = reading => running.0.wait().await?,
        status = running.0.wait() => status?,
    };
    // Without a reader, such a process would be killed when it writes its next line.
    tokio::spawn(async move { tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await });
    if status.success() { Ok(()) } else { Err(AttemptError::Exit(status)) }
}

async fn post_event_json(url: &Url, json: String) -> Result<(), AttemptError> {
    // Fails if a provider is installed already.
    #[allow(deprecated, reason = "the same library as for archives and the peer port")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    // A redirect would turn the request into a GET without the event.
    let mut client = reqwest::Client::builder().no_proxy().redirect(Policy::none());
    if url.scheme() == "http" {
        // Plain HTTP needs no root certificates, and the host may have none.
        client = client.tls_certs_only([]);
    }
    let request = client.build()?.post(url.clone()).header("content-type", "application/json");
    let answer = request.body(json).send().await?;
    match answer.status() {
        status if status.is_success() => Ok(()),
        status => Err(AttemptError::Status(status, retry_after(answer.headers()))),
    }
}
