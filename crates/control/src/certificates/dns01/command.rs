//! Runs the operator's dns-01 program, without a shell and with a timeout.
//!
//! The program's stderr goes only to this node's log, because it may contain credentials. On timeout or
//! cancellation, its whole process group is killed.

use std::{path::Path, process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::{AsyncReadExt, copy, sink},
    process::{Child, Command},
    time::timeout,
};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of bytes of the program's stderr that are logged.
const LOGGED_STDERR_BYTES_MAX: u64 = 2048;

/// How long to keep reading stderr after the program exits. A background process may hold the pipe open.
const STDERR_READ_TIMEOUT: Duration = Duration::from_millis(200);

/// A child process whose process group is killed on drop, unless the child has been reaped.
struct ProcessGroup(Child);

pub(super) async fn run(program: &Path, arguments: [&str; 3]) -> Result<(), String> {
    run_with_timeout(COMMAND_TIMEOUT, program, arguments).await
}

async fn run_with_timeout(time: Duration, program: &Path, arguments: [&str; 3]) -> Result<(), String> {
    let failed = |how: String| format!("`{} {} {}` {how}", program.display(), arguments[0], arguments[1]);
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .process_group(0);
    let mut running =
        ProcessGroup(command.spawn().map_err(|error| failed(format!("cannot be started: {error}")))?);
    let (mut stderr, mut output) = (running.0.stderr.take().expect("stderr is piped"), Vec::new());
    let ended = {
        let mut read = std::pin::pin!(async {
            let _ = (&mut stderr).take(LOGGED_STDERR_BYTES_MAX).read_to_end(&mut output).await;
            let _ = copy(&mut stderr, &mut sink()).await;
        });
        let wait = async {
            tokio::select! {
                () = &mut read => running.0.wait().await,
                status = running.0.wait() => {
                    let _ = timeout(STDERR_READ_TIMEOUT, &mut read).await;
                    status
                }
            }
        };
        timeout(time, wait).await
    };
    let how = match ended {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => format!("failed ({status})"),
        Ok(Err(error)) => format!("failed ({error})"),
        Err(_) => format!("did not end within {} s", time.as_secs()),
    };
    let output = String::from_utf8_lossy(&output);
    tracing::warn!(command = %program.display(), output = ?output.trim(), "cannot update the DNS record of an ACME challenge: the command for dns-01 failed");
    Err(failed(format!("{how}: the leader's log has what it printed")))
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // `id` returns `None` once the child has been reaped, so a reused pid is never signalled.
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run_shell_script(time: Duration, script: &str, argument: &str) -> Result<(), String> {
        run_with_timeout(time, Path::new("/bin/sh"), ["-c", script, argument]).await
    }

    #[tokio::test]
    async fn exit_status_decides_the_result_regardless_of_output_size() {
        assert_eq!(run_shell_script(COMMAND_TIMEOUT, "head -c 1000000 /dev/zero >&2", "").await, Ok(()));
        let failed =
            run_shell_script(COMMAND_TIMEOUT, "echo $0 >&2; exit 3", "credential").await.unwrap_err();
        assert!(failed.contains("exit status: 3") && !failed.contains("credential"), "{failed}");
        let missing = run(Path::new("/no/such/program"), ["present", "a.", "b"]).await.unwrap_err();
        assert!(missing.contains("cannot be started"), "{missing}");
    }

    #[tokio::test]
    async fn a_hanging_command_times_out() {
        let failed = run_shell_script(Duration::from_millis(50), "sleep 600", "").await.unwrap_err();
        assert!(failed.contains("did not end"), "{failed}");
    }
}
