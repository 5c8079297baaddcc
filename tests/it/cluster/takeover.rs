//! Tests binary upgrades without downtime, in which a new process takes over on SIGHUP.

use std::{
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

use crate::{
    harness::{Connection, TestCluster, TestService, eventually, free_address, get},
    traffic::udp,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const BASE_DOCUMENT: &str = "listeners: { web: { address: '127.0.0.1:0' } }\nservices: { hello: {} }";

/// The process that took over from a node. It receives SIGTERM when this value is dropped.
struct SuccessorProcess(Pid);

impl SuccessorProcess {
    /// Waits for a `--take-over` process that uses the node file `file`.
    fn wait_for_start(file: &Path) -> Self {
        Self::wait_for_start_excluding(file, None)
    }

    /// Waits for a `--take-over` process that uses the node file `file`, ignoring the earlier process `old`,
    /// which may still be running.
    fn wait_for_start_excluding(file: &Path, old: Option<&Self>) -> Self {
        let pid = eventually(TIMEOUT, "a new process runs", || {
            let processes = std::fs::read_dir("/proc").unwrap().flatten();
            let found = processes.filter_map(|process| {
                let line = std::fs::read(process.path().join("cmdline")).ok()?;
                let words: Vec<_> = line.split(|byte| *byte == 0).collect();
                let is_it = words.contains(&file.as_os_str().as_encoded_bytes())
                    && words.contains(&&b"--take-over"[..]);
                is_it.then(|| Pid::from_raw(process.file_name().to_str()?.parse().ok()?)).flatten()
            });
            let mut found = found.filter(|pid| old.is_none_or(|old| old.0 != *pid));
            found.next().ok_or_else(|| "none".to_owned())
        });
        Self(pid)
    }
}

impl Drop for SuccessorProcess {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::TERM);
    }
}

fn replace_binary(binary: &Path) {
    replace_binary_with(binary, env!("CARGO_BIN_EXE_gogate"));
}

/// Replaces `binary` with a copy of `other`. Uses `cp`, because concurrently forked children would inherit a
/// write descriptor of this process, and executing the file would then fail with `ETXTBSY`.
fn replace_binary_with(binary: &Path, other: &str) {
    let new = binary.with_extension("new");
    assert!(Command::new("cp").arg(other).arg(&new).status().unwrap().success());
    std::fs::rename(new, binary).unwrap();
}

/// Starts one node from a private copy of the binary, applies `document` and registers `service`.
fn start_single_node(service: &TestService, document: &str) -> (TestCluster, PathBuf) {
    // The notify socket does not need to exist, because these tests do not check systemd notifications.
    start_with_notify_socket(Some("/nonexistent"), service, document)
}

/// Like [`start_single_node`], with `NOTIFY_SOCKET` set to `notify_socket` or unset.
fn start_with_notify_socket(
    notify_socket: Option<&str>,
    service: &TestService,
    document: &str,
) -> (TestCluster, PathBuf) {
    let mut cluster = TestCluster::prepare(1);
    let binary = cluster.dir.path().join("gogate");
    replace_binary(&binary);
    // Start the binary by its bare name through `PATH`, as a shell does.
    let mut command = Command::new("gogate");
    command.env("PATH", cluster.dir.path()).env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
    command.envs(notify_socket.map(|socket| ("NOTIFY_SOCKET", socket)));
    cluster.start_node_with_command(0, command);
    cluster.wait_until_ready();
    cluster.apply(0, document);
    cluster.register(0, "hello-1", "hello", service.address);
    eventually(TIMEOUT, "the service is there", || match get(cluster.web(0), "/") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    (cluster, binary)
}

#[test]
fn a_binary_that_does_not_start_changes_nothing() {
    let service = TestService::start("hello");
    let (cluster, binary) =
        start_single_node(&service, &format!("{BASE_DOCUMENT}\nroutes: [{{ name: all, service: hello }}]"));
    replace_binary_with(&binary, "/bin/false");
    cluster.signal(0, Signal::HUP);
    eventually(TIMEOUT, "the refused takeover is logged", || match cluster.log(0) {
        log if log.contains("the new binary does not start") => Ok(()),
        log => Err(log),
    });
    assert_eq!(get(cluster.admin(0), "/readyz").unwrap().status, 200);
    cluster.register(0, "hello-2", "hello", service.address);
}

#[test]
fn takeover_is_refused_without_a_notify_socket() {
    let service = TestService::start("hello");
    let document = format!("{BASE_DOCUMENT}\nroutes: [{{ name: all, service: hello }}]");
    let (cluster, binary) = start_with_notify_socket(None, &service, &document);
    replace_binary(&binary);
    cluster.signal(0, Signal::HUP);
    eventually(TIMEOUT, "the refused takeover is logged", || match cluster.log(0) {
        log if log.contains("restart the node to run it") => Ok(()),
        log => Err(log),
    });
    cluster.register(0, "hello-2", "hello", service.address);
}

#[test]
fn takeover_is_refused_if_the_data_directory_is_missing() {
    let service = TestService::start("hello");
    let (cluster, binary) =
        start_single_node(&service, &format!("{BASE_DOCUMENT}\nroutes: [{{ name: all, service: hello }}]"));
    let file = std::fs::read_to_string(cluster.file(0)).unwrap();
    std::fs::write(cluster.file(0), file.replace("data_dir: \"", "data_dir: \"/nonexistent")).unwrap();
    replace_binary(&binary);
    cluster.signal(0, Signal::HUP);
    eventually(TIMEOUT, "the refused takeover is logged", || match cluster.log(0) {
        log if log.contains("this node's data is not there") => Ok(()),
        log => Err(log),
    });
    cluster.register(0, "hello-2", "hello", service.address);
}

#[test]
fn takeover_works_again_after_a_late_failure() {
    let service = TestService::start("hello");
    let (mut cluster, binary) =
        start_single_node(&service, &format!("{BASE_DOCUMENT}\nroutes: [{{ name: all, service: hello }}]"));
    let broken = cluster.dir.path().join("broken");
    std::fs::write(&broken, "#!/bin/sh\nprintf '\\0' >&0\n").unwrap();
    std::fs::set_permissions(&broken, std::fs::Permissions::from_mode(0o755)).unwrap();
    replace_binary_with(&binary, broken.to_str().unwrap());
    cluster.signal(0, Signal::HUP);
    cluster.await_successful_exit(0);
    let old = SuccessorProcess::wait_for_start(cluster.file(0));

    replace_binary(&binary);
    kill_process(old.0, Signal::HUP).unwrap();
    eventually(TIMEOUT, "the next one serves", || match cluster.log(0) {
        log if log.matches("a new process serves").count() == 2 => Ok(()),
        log => Err(log),
    });
    assert_eq!(get(cluster.web(0), "/").unwrap().text(), "hello");
    drop(SuccessorProcess::wait_for_start_excluding(cluster.file(0), Some(&old)));
}

#[test]
fn old_process_serves_until_the_new_one_can_activate_the_document() {
    let (service, folder) = (TestService::start("hello"), tempfile::tempdir().unwrap());
    let page = folder.path().join("sorry.html");
    std::fs::write(&page, "sorry").unwrap();
    let policy =
        format!("policies: {{ pages: {{ error_pages: {{ '502': {{ file: '{}' }} }} }} }}", page.display());
    let route = "routes: [{ name: all, service: hello, policies: [pages] }]";
    let (mut cluster, binary) = start_single_node(&service, &format!("{BASE_DOCUMENT}\n{policy}\n{route}"));
    std::fs::remove_file(&page).unwrap();
    replace_binary(&binary);
    cluster.signal(0, Signal::HUP);
    let successor = SuccessorProcess::wait_for_start(cluster.file(0));
    eventually(TIMEOUT, "it says what it lacks", || match cluster.log(0) {
        log if log.contains("sorry.html") => Ok(()),
        log => Err(log),
    });
    for _ in 0..20 {
        assert_eq!(get(cluster.web(0), "/").unwrap().text(), "hello");
    }
    assert!(!cluster.log(0).contains("a new process serves"));
    std::fs::write(&page, "sorry").unwrap();
    cluster.await_successful_exit(0);
    assert_eq!(get(cluster.web(0), "/").unwrap().text(), "hello");
    drop(successor);
}

#[test]
fn a_new_binary_takes_over_without_a_failed_request_or_admin_call() {
    let service = TestService::start("hello");
    let (mut cluster, binary) =
        start_single_node(&service, &format!("{BASE_DOCUMENT}\nroutes: [{{ name: all, service: hello }}]"));

    let (stop, requests) = (AtomicBool::new(false), AtomicUsize::new(0));
    let web = cluster.web(0);
    let successor = std::thread::scope(|scope| {
        for keeps_connection in [true, false] {
            let (stop, requests) = (&stop, &requests);
            scope.spawn(move || {
                let mut client = None;
                while !stop.load(Ordering::SeqCst) {
                    let mut connected = client.take().unwrap_or_else(|| Connection::open(web).unwrap());
                    let response = connected.call("GET", "/", &[], "").unwrap();
                    assert_eq!((response.status, &*response.text()), (200, "hello"));
                    requests.fetch_add(1, Ordering::SeqCst);
                    client = (keeps_connection && response.header("connection") != Some("close"))
                        .then_some(connected);
                }
            });
        }
        let (admin, stop) = (cluster.admin(0), &stop);
        scope.spawn(move || {
            while !stop.load(Ordering::SeqCst) {
                for path in ["/readyz", "/v1/services", "/v1/services?stale"] {
                    let response = get(admin, path).unwrap();
                    assert_eq!(response.status, 200, "{path}: {}", response.text());
                }
            }
        });
        replace_binary(&binary);
        cluster.signal(0, Signal::HUP);
        let successor = SuccessorProcess::wait_for_start(cluster.file(0));
        cluster.await_successful_exit(0);
        let before = requests.load(Ordering::SeqCst);
        eventually(TIMEOUT, "requests go on", || {
            let now = requests.load(Ordering::SeqCst);
            if now > before + 100 { Ok(()) } else { Err(format!("{before}, {now}")) }
        });
        stop.store(true, Ordering::SeqCst);
        successor
    });
    // Stop the successor only after the clients have finished, because a stopping process fails `/readyz`.
    drop(successor);
    cluster.await_log(0, &["a new process serves"], 1);
}

#[test]
fn the_new_process_keeps_avoiding_the_endpoints_that_are_down() {
    let (service, dead) = (TestService::start("hello"), free_address());
    let failing =
        TestService::with_raw_response("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n");
    let document = format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  hello: {{}}
  ejected: {{ endpoints: ['{0}'], outlier: {{ consecutive_errors: 1, eject_for: 1h, max_ejected_percent: 100 }} }}
  open: {{ endpoints: ['{0}'], circuit_breaker: {{ failures: 1, open_for: 1h }} }}
  unhealthy: {{ endpoints: ['{dead}'], health_check: {{ interval: 24h, unhealthy_after: 2 }} }}
routes:
  - {{ name: all, service: hello }}
  - {{ name: ejected, match: {{ path: /ejected }}, service: ejected }}
  - {{ name: open, match: {{ path: /open }}, service: open }}
  - {{ name: unhealthy, match: {{ path: /unhealthy }}, service: unhealthy }}",
        failing.address
    );
    let (mut cluster, binary) = start_single_node(&service, &document);
    let web = cluster.web(0);
    let refusals = || {
        ["/ejected", "/open", "/unhealthy"]
            .map(|path| get(web, path).unwrap().header("proxy-status").map(str::to_owned))
    };
    let expected = [(); 3].map(|()| Some("gogate; error=destination_unavailable".to_owned()));
    eventually(TIMEOUT, "all three are avoided", || match refusals() {
        refusals if refusals == expected => Ok(()),
        refusals => Err(format!("{refusals:?}")),
    });
    replace_binary(&binary);
    cluster.signal(0, Signal::HUP);
    let _successor = SuccessorProcess::wait_for_start(cluster.file(0));
    cluster.await_successful_exit(0);
    assert_eq!(refusals(), expected);
}

#[test]
fn the_new_process_inherits_the_sockets_of_a_udp_listener() {
    let (service, (server, endpoint), address) =
        (TestService::start("hello"), udp::endpoint(), free_address());
    let document = format!(
        "listeners:
  web: {{ address: '127.0.0.1:0' }}
  udp: {{ address: '{address}', protocol: udp, service: dns }}
  tcp: {{ address: '{address}' }}
services: {{ hello: {{}}, dns: {{ endpoints: ['{endpoint}'] }} }}
routes: [{{ name: all, service: hello }}]"
    );
    let (mut cluster, binary) = start_single_node(&service, &document);
    // The kernel can omit a socket from its list while other tests open and close sockets.
    let find_inode = |wanted: Option<&str>| {
        eventually(TIMEOUT, "the listener's socket is open", || {
            let (table, port) =
                (std::fs::read_to_string("/proc/net/udp").unwrap(), format!(":{:04X}", address.port()));
            let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
            let row = rows.find(|row| row[1].ends_with(&port) && wanted.is_none_or(|inode| inode == row[9]));
            row.map(|row| row[9].to_owned()).ok_or_else(|| table.clone())
        })
    };
    let inode = find_inode(None);
    replace_binary(&binary);
    cluster.signal(0, Signal::HUP);
    let _successor = SuccessorProcess::wait_for_start(cluster.file(0));
    cluster.await_successful_exit(0);
    find_inode(Some(inode.as_str()));
    udp::round_trip(&udp::client_of(address), &server, b"query");
    assert_eq!(get(address, "/").unwrap().status, 200);
}
