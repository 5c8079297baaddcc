//! Checks the rules of ARCHITECTURE.md that the boundaries of crates do not enforce, and the links in Markdown pages.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use regex::Regex;

/// The source directories of all packages.
pub(crate) const PACKAGE_SOURCES: &[&str] = &[
    "src",
    "client/src",
    "cluster/src",
    "crates/admin/src",
    "crates/allocator/src",
    "crates/api/src",
    "crates/backoff/src",
    "crates/config/src",
    "crates/consumers/src",
    "crates/control/src",
    "crates/http/src",
    "crates/import/src",
    "crates/models/src",
    "crates/proxy/src",
    "crates/site/src",
    "crates/state/src",
    "crates/telemetry/src",
    "crates/tls/src",
    "jepsen-lite/src",
];

/// A rule that forbids a string in part of the source tree.
struct ForbiddenTextRule {
    /// The forbidden string.
    text: &'static str,
    /// The directory to which the rule applies.
    under: &'static str,
    /// Files and directories that are exempt from the rule.
    except: &'static [&'static str],
    why: &'static str,
}

const METRIC_NAMES_REASON: &str = "a metric's name is spelled once, in crates/telemetry/src/metrics.rs";

const GENERIC_RAFT_REASON: &str = "the Raft layer knows the state only through the trait `StateMachine`";

const RULES: &[ForbiddenTextRule] = &[
    ForbiddenTextRule {
        text: "import::",
        under: "crates/control/src",
        except: &["crates/control/src/sources/docker/translation.rs"],
        why: "labels are untrusted: one file decides what the translation gets to see",
    },
    ForbiddenTextRule {
        text: "openraft",
        under: "cluster/src",
        except: &["cluster/src/raft"],
        why: "one folder absorbs a library's changes",
    },
    ForbiddenTextRule {
        text: " state::",
        under: "cluster/src/raft",
        except: &["cluster/src/raft/suite.rs"],
        why: GENERIC_RAFT_REASON,
    },
    ForbiddenTextRule {
        text: " state::",
        under: "cluster/src/consensus",
        except: &[],
        why: GENERIC_RAFT_REASON,
    },
    ForbiddenTextRule {
        text: "sled::",
        under: "cluster/src",
        except: &["cluster/src/storage"],
        why: "one folder absorbs a library's changes",
    },
    ForbiddenTextRule { text: "\"gogate_", under: "src", except: &[], why: METRIC_NAMES_REASON },
    ForbiddenTextRule {
        text: "\"gogate_",
        under: "crates",
        except: &[
            "crates/telemetry/src/metrics.rs",
            "crates/telemetry/src/compat/log_filter.rs",
            "crates/kubernetes",
        ],
        why: METRIC_NAMES_REASON,
    },
    ForbiddenTextRule {
        text: "env::var",
        under: "src",
        except: &["src/main.rs"],
        why: "a test can start ten nodes in one process",
    },
    ForbiddenTextRule {
        text: "env::var",
        under: "crates",
        except: &[],
        why: "a test can start ten nodes in one process",
    },
];

/// Sources of nondeterminism, forbidden in `crates/state/src` because all nodes must compute identical state
/// from the log.
const NONDETERMINISTIC_APIS: &[&str] = &[
    "std::time::Instant",
    "SystemTime",
    "std::fs",
    "std::net",
    "std::thread",
    "tokio",
    "rand::",
    "HashMap",
    "HashSet",
    "f32",
    "f64",
];

#[test]
fn sources_follow_the_import_rules() {
    let mut broken = Vec::new();
    for rule in RULES {
        for file in sources(rule.under) {
            let excepted = rule.except.iter().any(|folder| file.starts_with(root().join(folder)));
            if !excepted {
                broken.extend(lines_with(&file, rule.text).map(|line| format!("{line}: {}", rule.why)));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
fn replicated_state_uses_no_nondeterministic_api() {
    let mut broken = Vec::new();
    for file in ["crates/state/src", "crates/consumers/src/state"].iter().flat_map(sources) {
        for text in NONDETERMINISTIC_APIS {
            broken.extend(lines_with(&file, text).map(|line| format!("{line}: {text}")));
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

#[test]
fn every_module_has_a_doc_comment() {
    let undocumented = |file: &PathBuf| !std::fs::read_to_string(file).unwrap().starts_with("//!");
    let undocumented: Vec<PathBuf> =
        PACKAGE_SOURCES.iter().chain(&["tests/it"]).flat_map(sources).filter(undocumented).collect();
    assert!(undocumented.is_empty(), "without a module doc: {undocumented:?}");
}

#[test]
fn markdown_links_resolve_to_files_and_headings() {
    // A colon marks an external link only if it comes before the first slash.
    let link = Regex::new(r"\]\(([^)\s:/]*(?:/[^)\s]*)?)\)").unwrap();
    let mut broken = Vec::new();
    let folders = [
        "",
        ".ci",
        "client",
        "benches",
        "k6",
        "jepsen-lite",
        "cluster",
        "cluster/tests/sim",
        "crates/control",
        "crates/kubernetes",
        "crates/proxy",
        "tests/e2e",
    ]
    .map(|folder| root().join(folder));
    for page in folders
        .iter()
        .flat_map(|folder| std::fs::read_dir(folder).unwrap())
        .map(|entry| entry.unwrap().path())
        .chain(files_below(&root().join("docs")))
    {
        if page.extension().is_none_or(|extension| extension != "md") {
            continue;
        }
        for target in
            link.captures_iter(&std::fs::read_to_string(&page).unwrap()).map(|link| link.extract::<1>().1[0])
        {
            if !link_resolves(&page, target) {
                broken.push(format!("{}: {target}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

/// The links to the manual that the binaries, dashboards and charts of 0.5.0 and earlier contain.
const RELEASED_LINKS: &[&str] = &[
    "benchmarks.md#build-profiles",
    "configuration.md#https",
    "https.md",
    "kubernetes.md#the-machines-network",
    "kubernetes.md#tokens",
    "logs.md",
    "metrics.md",
];

/// The alerts of 0.5.0 and earlier. Each links to the heading with its name in `docs/runbook.md`.
const RELEASED_ALERTS: &[&str] = &[
    "GogateAccessLogDropped",
    "GogateBudgetOnFloor",
    "GogateCanaryFailed",
    "GogateCanaryStuck",
    "GogateCertificateEnds",
    "GogateCertificateNotRenewed",
    "GogateChangeReverted",
    "GogateCircuitBreakerOpen",
    "GogateControllerOutOfSync",
    "GogateEndpointDown",
    "GogateErrors",
    "GogateFileRefused",
    "GogateInstancesExpire",
    "GogateNoLeader",
    "GogateNodeAbsent",
    "GogateNodeDown",
    "GogateNodeLags",
    "GogateOldDocument",
    "GogateReloadFailed",
    "GogateReplicaDiverged",
    "GogateServiceDown",
    "GogateSlow",
    "GogateSlowDisk",
    "GogateStoreGrows",
    "GogateWritesImpossible",
];

#[test]
fn links_that_releases_print_still_resolve() {
    let runbook_links = RELEASED_ALERTS.iter().map(|alert| format!("runbook.md#{}", alert.to_lowercase()));
    let mut broken: Vec<String> =
        RELEASED_LINKS.iter().copied().map(str::to_owned).chain(runbook_links).collect();
    broken.retain(|link| !link_resolves(&root().join("docs/index.md"), link));
    assert!(broken.is_empty(), "keep a forwarding page in docs/ for these links: {broken:?}");
}

/// Returns the names of the steps in one of the lists of `.ci/run`.
fn ci_steps(list: &str) -> BTreeSet<String> {
    let script = std::fs::read_to_string(root().join(".ci/run")).unwrap();
    let listed = script.lines().find_map(|line| line.strip_prefix(&format!("{list}=("))).unwrap();
    listed.split(' ').map(|step| step.split_once(':').unwrap().0.to_owned()).collect()
}

#[test]
fn the_github_workflow_runs_every_step_of_ci() {
    let workflow = std::fs::read_to_string(root().join(".github/workflows/ci.yml")).unwrap();
    let jobs = workflow.lines().filter_map(|line| line.split_once("steps: ")).map(|(_, steps)| steps);
    let run = jobs.filter(|steps| !steps.starts_with('$')).flat_map(|steps| steps.split(' '));
    assert_eq!(run.map(str::to_owned).collect::<BTreeSet<_>>(), &ci_steps("STEPS") | &ci_steps("SYSTEM"));
}

#[test]
fn a_release_runs_every_system_test() {
    let missing = &ci_steps("SYSTEM") - &ci_steps("RELEASE");
    assert!(missing.is_empty(), "add these steps to RELEASE in .ci/run: {missing:?}");
}

/// Returns the lines of a table in the workspace's manifest that set an optimisation level.
fn optimisation_levels(table: &str) -> Vec<String> {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let tables = manifest.split("\n[").filter(|text| text.starts_with(table));
    let levels = tables.flat_map(str::lines).filter(|line| line.contains("opt-level"));
    levels.map(str::to_owned).collect()
}

#[test]
fn the_shipped_build_optimises_every_crate_fully() {
    // A profile inherits the settings of single packages too.
    let mut levels =
        [optimisation_levels("profile.release.package"), optimisation_levels("profile.dist")].concat();
    assert!(levels.iter().any(|line| line.starts_with("gogate-proxy")), "the manifest was not understood");
    levels.retain(|line| !line.ends_with("opt-level = 3"));
    assert!(levels.is_empty(), "the dist profile would use these levels: {levels:?}");
}

#[test]
fn the_release_build_optimises_every_crate() {
    let levels = optimisation_levels("profile.release");
    assert!(!levels.is_empty() && !levels.iter().any(|line| line.contains("opt-level = 0")), "{levels:?}");
}

/// Returns whether the file and the heading that a link on `page` names exist.
fn link_resolves(page: &Path, target: &str) -> bool {
    let (file, heading) = target.split_once('#').unwrap_or((target, ""));
    let file = if file.is_empty() { page.to_owned() } else { page.parent().unwrap().join(file) };
    file.exists() && (heading.is_empty() || heading_anchors(&file).iter().any(|anchor| anchor == heading))
}

/// Returns the link anchors of a page's headings.
fn heading_anchors(page: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(page).unwrap();
    // Skip code blocks, where `#` does not start a heading.
    let headings =
        text.split("\n```").step_by(2).flat_map(|prose| prose.lines().filter(|line| line.starts_with('#')));
    let anchor = |heading: &str| {
        let slug = heading.trim_start_matches('#').trim().to_lowercase();
        let slug = slug.chars().filter(|char| char.is_alphanumeric() || [' ', '-', '_'].contains(char));
        slug.collect::<String>().replace(' ', "-")
    };
    headings.map(anchor).collect()
}

pub(crate) fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns all Rust files below `folder`, and the sibling module file of the same name if it exists.
pub(crate) fn sources(folder: impl AsRef<Path>) -> Vec<PathBuf> {
    let folder = root().join(folder);
    let named = folder.with_extension("rs");
    let mut files = files_below(&folder);
    files.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    if named.exists() {
        files.insert(0, named);
    }
    assert!(!files.is_empty(), "nothing below {}: the rule checks nothing", folder.display());
    files
}

/// Returns the files in `folder` and all of its subdirectories.
pub(crate) fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut folders = vec![folder.to_owned()];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).unwrap().map(Result::unwrap) {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path);
            } else {
                files.push(path);
            }
        }
    }
    files
}

/// Returns the locations of code lines that contain `text`, ignoring comments and test modules.
fn lines_with(file: &Path, text: &'static str) -> impl Iterator<Item = String> {
    let content = std::fs::read_to_string(file).unwrap();
    let code = content.split("#[cfg(test)]").next().unwrap_or_default().to_owned();
    let file = file.display().to_string();
    let lines: Vec<String> = code.lines().map(str::to_owned).collect();
    lines.into_iter().enumerate().filter_map(move |(index, line)| {
        let found = !line.trim_start().starts_with("//") && line.contains(text);
        found.then(|| format!("{file}:{}", index + 1))
    })
}
