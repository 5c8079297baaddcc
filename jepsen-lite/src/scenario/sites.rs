//! Publishes a site right before a power cut, and checks afterwards that every node has the acknowledged version intact.

use std::{fs, io, process::Command, time::Duration};

use rand::{RngExt, rngs::StdRng};

use crate::nemesis::FaultContext;

/// More files than a node syncs concurrently.
const FILES: usize = 40;

/// The number of versions at which the site is deleted. A backup reads every retained version, so the rounds of a
/// long run would otherwise become slower and slower.
const VERSIONS_MAX: u64 = 10;

/// The timeout of a backup, which reads hundreds of files from a simulated disk.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Publishes new files through a random node. Returns the number of the version, or `None` if it was not acknowledged.
pub(super) fn publish(context: &FaultContext<'_>, rng: &mut StdRng) -> io::Result<Option<u64>> {
    let node = context.nodes[rng.random_range(0..context.nodes.len())];
    let directory = context.processes.dir(node).join("site");
    fs::create_dir_all(&directory)?;
    for number in 0..FILES {
        fs::write(directory.join(format!("{number}.html")), rng.random::<u64>().to_string().repeat(100))?;
    }
    let admin = format!("http://{}", context.processes.admin_addresses()[node].1);
    let output = Command::new(context.processes.program(node))
        .env_clear()
        .args(["site", "publish", "--name", "shop", "--output", "json", "--admin", &admin])
        .arg(&directory)
        .output()?;
    let site = serde_json::from_slice::<serde_json::Value>(&output.stdout).ok();
    Ok(site.and_then(|site| site["version"].as_u64()))
}

/// Records a violation unless every node serves `version` and can write a backup, which verifies all files. A repaired file
/// is a violation too, because a file must be durable before it gets its name.
pub(super) fn check(context: &FaultContext<'_>, version: u64) {
    let mut probe = context.client_with_timeout(BACKUP_TIMEOUT);
    for &node in &context.nodes {
        let mut get =
            |path: &str| probe.send_unrecorded(node, "GET", path, None).filter(|(status, _)| *status == 200);
        let served = format!("gogate_site_version{{site=\"shop\"}} {version}");
        let is_intact =
            context.wait_for(node, &format!("the node does not have version {version} of the site"), || {
                get("/metrics").is_some_and(|(_, metrics)| metrics.lines().any(|line| line == served))
                    && get("/v1/cluster/backup").is_some()
            });
        let has_repaired = |line: &str| {
            line.strip_prefix("gogate_site_files_repaired_total ").is_some_and(|count| count != "0")
        };
        if is_intact && get("/metrics").is_some_and(|(_, metrics)| metrics.lines().any(has_repaired)) {
            context.record_violation(node, "a power cut has damaged a stored file of the site");
        }
    }
    if version >= VERSIONS_MAX {
        // Ignore a failure, because the deletion is repeated after the next version.
        probe.send_unrecorded(context.nodes[0], "DELETE", "/v1/sites/shop", None);
    }
}
