//! This node's own copy of the gateway document, `gateway.file`, and when it is proposed to the cluster.
//!
//! An empty cluster is given it at once; any other one only after its content changed: on SIGHUP, or by itself
//! (`gateway.watch`). Invariants: a file that nobody touched, or that comes late, never undoes what was applied elsewhere, for which
//! the data folder has what this node last proposed or applied (`Known`); a file with problems changes nothing, and the log,
//! `/readyz?verbose`, `/metrics` and `gogate config status` have them. Neighbours: `config::check` and `compile` judge.

mod default_part;

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use gogate_cluster::{
    Cluster,
    state::{Command, Documents, Fate, NewDocument, Outcome, Refusal},
};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tracing::{error, info, warn};

use self::default_part::History;
use super::compile;
use crate::config::{
    self, Problem,
    named_file::{self, Changing, LOOK, LOST_ITS_NAME, Stamp},
    sha256_hex,
};

/// How long one proposal may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How long the nodes may take to say whether they can run it: longer than the leader waits for them.
const DECISION_TIMEOUT: Duration = Duration::from_secs(30);

/// Between two tries, while there is no leader.
const RETRY: Duration = Duration::from_millis(500);

/// Between two tries of a file that the nodes refused: what they lacked may be there by then.
const REFUSED_RETRY: Duration = Duration::from_secs(60);

/// Why the file is looked at first.
const START: &str = "start";

/// Proposes a file.
pub struct Reload {
    /// To whom.
    pub cluster: Cluster,
    /// This node's name.
    pub node: String,
    /// `gateway.file`
    pub file: PathBuf,
    /// `gateway.watch`
    pub watch: bool,
    /// Keeps over restarts what became of the file.
    pub memory: PathBuf,
    /// Notified on SIGHUP.
    pub hangup: Arc<Notify>,
    /// Has why the file is refused; empty: it is not.
    pub refused: watch::Sender<String>,
}

/// What this node knows of its file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Known {
    /// Of the content that was last proposed or applied; before that, of what was there at first.
    sha256: String,
    /// The version that had it when the file got it, or was current then.
    version: u64,
    /// Why the nodes cannot run it; empty: they can.
    refused: String,
}

/// What is to be done with a valid file.
#[derive(Debug, PartialEq, Eq)]
enum FileAction {
    /// It is to follow this version; 0: it is to be the first.
    Propose(u64),
    /// It is the current document.
    Runs,
    /// Nobody touched it.
    Unchanged,
    /// It was applied elsewhere as this version, which another one has replaced.
    Replaced(u64),
}

/// Milliseconds since 1970 by this machine's clock: shown, never computed with.
#[must_use]
pub fn wall_clock_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

// === impl Reload ===

impl Reload {
    /// Proposes the file when it should be; ends by being dropped.
    pub async fn run(self) {
        // Before it is read for the first time, so that no change falls between.
        let first = named_file::stamp(&self.file);
        let mut changed = Box::pin(self.changed(first));
        let mut known = self.recall().await;
        let (mut why, mut is_settled) = (START, true);
        loop {
            let was_settled = is_settled;
            is_settled = if Stamp::lost_its_name(first, self.stamp().await) {
                error!(file = %self.file.display(), why, "{LOST_ITS_NAME}");
                self.say(format!("{}: {LOST_ITS_NAME}", self.file.display()));
                true
            } else {
                self.look(&mut known, why).await
            };
            if was_settled && !is_settled {
                info!(file = %self.file.display(), why, "the gateway file could not be proposed yet; it is tried again");
            }
            why = tokio::select! {
                () = self.hangup.notified() => "SIGHUP",
                seen = &mut changed, if self.watch => {
                    changed.set(self.changed(seen));
                    "the file changed"
                }
                () = tokio::time::sleep(RETRY), if !is_settled => why,
                () = self.applied(&known.sha256), if !known.refused.is_empty() => {
                    known.refused.clear();
                    "it was applied"
                }
                () = tokio::time::sleep(REFUSED_RETRY), if !known.refused.is_empty() => "it was refused before",
            };
        }
    }

    /// Returns the file's stamp once it is another one than `seen` and nobody is writing it.
    async fn changed(&self, seen: Option<Stamp>) -> Option<Stamp> {
        let mut changing = Changing::default();
        loop {
            tokio::time::sleep(LOOK).await;
            let now = self.stamp().await;
            if changing.is_done(&[seen], &[now]) {
                return now;
            }
        }
    }

    async fn stamp(&self) -> Option<Stamp> {
        let file = self.file.clone();
        tokio::task::spawn_blocking(move || named_file::stamp(&file)).await.unwrap_or_default()
    }

    /// What was known before a restart; at first, that the file is there as it is.
    async fn recall(&self) -> Known {
        let kept = tokio::fs::read(&self.memory).await.ok();
        if let Some(known) = kept.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
            return known;
        }
        let content = tokio::fs::read(&self.file).await.unwrap_or_default();
        let known =
            Known { sha256: sha256_hex(content), version: self.current_version(), ..Known::default() };
        self.keep(&known).await;
        known
    }

    async fn keep(&self, known: &Known) {
        let text = serde_json::to_vec(known).expect("texts and numbers are always JSON");
        let path = self.memory.clone();
        let written = tokio::task::spawn_blocking(move || replace(&path, &text)).await;
        if let Err(error) = written.unwrap_or_else(|panic| Err(panic.into())) {
            warn!(file = %self.memory.display(), %error, "after a restart this node will not know what it made of its gateway file");
        }
    }

    fn current_version(&self) -> u64 {
        self.cluster.read(|state| state.documents().current_version())
    }

    /// The last version with this content.
    fn version_of(&self, sha256: &str) -> Option<u64> {
        self.cluster.read(|state| state.documents().last_version_of(sha256))
    }

    /// Returns once the current document has this content.
    async fn applied(&self, sha256: &str) {
        let is_current = || {
            let current = self.cluster.read(|state| state.documents().current().cloned());
            current.is_some_and(|current| current.sha256 == sha256)
        };
        while !is_current() {
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Reads the file, and proposes it if it is to be; false: that is to be tried again.
    async fn look(&self, known: &mut Known, why: &str) -> bool {
        let file = self.file.display();
        let content = match self.read(why).await {
            Ok(content) => content,
            Err(refused) => {
                self.say(refused);
                return true;
            }
        };
        let sha256 = sha256_hex(content.as_bytes());
        let mut step = self.next_action(known, &content, &sha256).await;
        if matches!(step, FileAction::Propose(_)) {
            // What was wrong with the content before is not with this one.
            self.say(String::new());
            // What this node last knew may be old.
            if self.cluster.linearizable(TIMEOUT).await.is_err() {
                return false;
            }
            step = self.next_action(known, &content, &sha256).await;
        }
        let refused = match step {
            FileAction::Propose(current)
                if current > 0 && why == START && !self.watch && known.sha256 != sha256 =>
            {
                info!(%file, "the gateway file changed while this node was away; SIGHUP proposes it");
                return true;
            }
            FileAction::Propose(current) => match self.propose(content, current, why).await {
                Some(refused) => refused,
                None => return false,
            },
            FileAction::Runs => {
                info!(%file, why, "the gateway file equals what runs: nothing to do");
                String::new()
            }
            FileAction::Unchanged => {
                info!(%file, why, "the gateway file has not changed, so what runs stays; `gogate config apply` applies it all the same");
                String::new()
            }
            FileAction::Replaced(version) => {
                info!(%file, why, version, "the gateway file was applied elsewhere and replaced since; `gogate config apply` applies it again");
                String::new()
            }
        };
        self.say(refused.clone());
        let version = match known.sha256 == sha256 {
            // Whatever came since is newer than the file.
            true if refused.is_empty() => known.version,
            _ => self
                .version_of(&sha256)
                .filter(|_| refused.is_empty())
                .unwrap_or_else(|| self.current_version()),
        };
        let now = Known { sha256, version, refused };
        if now != *known {
            self.keep(&now).await;
            *known = now;
        }
        true
    }

    async fn next_action(&self, known: &Known, content: &Arc<str>, sha256: &str) -> FileAction {
        let (action, kept) = self.cluster.read(|state| {
            let kept: Vec<_> = state.documents().iter().rev().cloned().collect();
            (FileAction::of(state.documents(), known, sha256), kept)
        });
        let (current, file) = (kept.first().map_or(0, |current| current.version), content.clone());
        match tokio::task::spawn_blocking(move || default_part::history(&kept, &file)).await {
            Ok(History::Current) => FileAction::Runs,
            Ok(History::First) => FileAction::Propose(current),
            Ok(History::Was(version)) if version > known.version && known.sha256 != sha256 => {
                FileAction::Replaced(version)
            }
            _ => action,
        }
    }

    /// Tells why the file is refused, which is empty if it is not.
    fn say(&self, refused: String) {
        self.cluster.report_file(refused.clone());
        self.refused.send_replace(refused);
    }

    /// The text of the file, or why it cannot be a document: in short, and without any value of it, for whoever asks
    /// whether this node is ready.
    async fn read(&self, why: &str) -> Result<Arc<str>, String> {
        let file = self.file.display().to_string();
        let read = tokio::fs::read(&self.file).await;
        let bytes = read.map_err(|error| {
            error!(%file, why, %error, "the gateway file cannot be read; what runs stays");
            format!("{file} cannot be read: {error}")
        })?;
        let checked = tokio::task::spawn_blocking(move || {
            let text: Arc<str> = config::text(&bytes).map_err(|problem| vec![problem])?.into();
            let document = config::check::document(&text)?;
            Ok((text, compile::compiles(document).err().unwrap_or_default()))
        });
        let checked = checked.await.unwrap_or_else(|error| {
            Err(vec![Problem::general(format!("it could not be checked: {error}"), None)])
        });
        let (text, unfit) = checked.map_err(|problems| {
            for problem in &problems {
                error!("{}", problem.in_file(&file));
            }
            error!(%file, why, problems = problems.len(), "the gateway file is not valid; what runs stays");
            format!("{file} is not valid: `gogate check {file}` says why")
        })?;
        let Some(reason) = unfit.first() else { return Ok(text) };
        error!(%file, why, %reason, "the gateway file cannot run on this node; what runs stays");
        Err(format!("{file} cannot run on this node: {reason}; correct that, and send SIGHUP"))
    }

    /// Proposes `content` to follow version `current`: why it was refused, which is empty if it was not. None: it may
    /// be tried again.
    async fn propose(&self, content: Arc<str>, current: u64, why: &str) -> Option<String> {
        let file = self.file.display();
        let whole = self.cluster.read(|state| {
            state.documents().get(current).map_or_else(|| "".into(), |current| current.content.clone())
        });
        let whole = tokio::task::spawn_blocking(move || default_part::document(&whole, content));
        let content = match whole.await.ok()? {
            Ok(content) => content,
            Err(problems) => {
                problems.iter().for_each(|problem| error!("{}", problem.in_file(&file.to_string())));
                error!(%file, why, "the gateway file does not fit the named parts of the document; what runs stays");
                return Some(format!(
                    "{file} does not fit the named parts of the document: `gogate config apply --dry-run {file}` says why"
                ));
            }
        };
        let by = format!("{file} on {}", self.node);
        let document = NewDocument { expected: Some(current), content, by, at_ms: wall_clock_ms() };
        let version = match self.cluster.propose(Command::PutDocument(document), TIMEOUT).await {
            Ok(Outcome::Staged { version }) => version,
            Ok(Outcome::Documented { .. }) => return Some(String::new()),
            // Another document came first: what is to be done with this one is seen then.
            Ok(Outcome::Refused(Refusal::Staging { version })) => {
                self.cluster.fate(version, DECISION_TIMEOUT).await;
                return None;
            }
            Ok(Outcome::Refused(Refusal::StaleDocument { .. })) => return None,
            Ok(outcome) => {
                error!(%file, why, ?outcome, "the cluster refused the gateway file; what runs stays");
                return Some(format!("{file} was refused by the cluster: the log says why"));
            }
            Err(error) => {
                warn!(%file, why, %error, "the gateway file could not be proposed");
                return None;
            }
        };
        match self.cluster.fate(version, DECISION_TIMEOUT).await {
            Fate::Activated => {
                info!(%file, why, version, "the gateway file is the current document");
                Some(String::new())
            }
            Fate::Refused { reason } => {
                error!(%file, why, version, refused_by = %reason, "the gateway file was refused; what runs stays");
                Some(format!(
                    "{file} was refused by {reason}; it is tried again each minute, and at once by `gogate config apply {file}`"
                ))
            }
            Fate::Staged | Fate::Unknown => {
                warn!(%file, why, version, "the gateway file is written, but not in force yet");
                None
            }
        }
    }
}

// === impl FileAction ===

impl FileAction {
    fn of(documents: &Documents, known: &Known, sha256: &str) -> Self {
        let Some(current) = documents.current() else { return Self::Propose(0) };
        if current.sha256 == sha256 {
            return Self::Runs;
        }
        if known.sha256 == sha256 {
            // What the nodes refused is still to come, unless somebody applied another document since.
            let is_to_come = !known.refused.is_empty() && known.version == current.version;
            return if is_to_come { Self::Propose(current.version) } else { Self::Unchanged };
        }
        // The same file reaches the nodes at different times, and some of them after it was replaced: then it was applied
        // after what this node's file had before. What somebody puts back was applied before that.
        match documents.last_version_of(sha256).filter(|version| *version > known.version) {
            Some(version) => Self::Replaced(version),
            None => Self::Propose(current.version),
        }
    }
}

/// Replaces a file whole: after a crash it has its old content or its new one.
fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(new, path)
}

#[cfg(test)]
mod tests {
    use gogate_cluster::state::{FORMAT, State};

    use super::*;

    /// A state to which these contents were applied, the first as version 1.
    fn state(contents: &[&str]) -> State {
        let mut state = State::default();
        state.apply(Command::RaiseFormat { to: FORMAT }, 0, &mut Vec::new());
        for (version, content) in (1..).zip(contents) {
            let document =
                NewDocument { expected: None, content: (*content).into(), by: String::new(), at_ms: 0 };
            for command in [Command::PutDocument(document), Command::ActivateDocument { version }] {
                state.apply(command, 0, &mut Vec::new());
            }
        }
        state
    }

    #[test]
    fn a_file_is_proposed_if_it_changed_and_was_not_applied_since() {
        let check = |versions: &[&str], known: (&str, u64), file: &str, expected: FileAction| {
            let (content, refused) = known.0.split_once(' ').unwrap_or((known.0, ""));
            let known = Known {
                sha256: sha256_hex(content.as_bytes()),
                version: known.1,
                refused: refused.to_owned(),
            };
            let step = FileAction::of(state(versions).documents(), &known, &sha256_hex(file.as_bytes()));
            assert_eq!(step, expected, "{versions:?} {known:?} {file}");
        };
        check(&[], ("a", 0), "a", FileAction::Propose(0));
        check(&["a"], ("a", 1), "a", FileAction::Runs);
        // Applied elsewhere, or rolled back.
        check(&["a", "b"], ("a", 1), "a", FileAction::Unchanged);
        check(&["a", "b"], ("a", 1), "c", FileAction::Propose(2));
        // Refused, and nothing came after it; then something did.
        check(&["a"], ("b refused", 1), "b", FileAction::Propose(1));
        check(&["a", "c"], ("b refused", 1), "b", FileAction::Unchanged);
        // Back to what it was before.
        check(&["a", "b"], ("b", 2), "a", FileAction::Propose(2));
        // The same file was applied by another node, and taken back or replaced, before it came to this one.
        check(&["a", "b", "a"], ("a", 1), "b", FileAction::Replaced(2));
        check(&["a", "b", "c"], ("a", 1), "b", FileAction::Replaced(2));
        check(&["a", "b", "c"], ("b", 2), "c", FileAction::Runs);
        // Longer ago than texts are kept.
        let many: Vec<String> = (3..=100).map(|number| number.to_string()).collect();
        let many: Vec<&str> = ["a", "b"].into_iter().chain(many.iter().map(|text| &**text)).collect();
        check(&many, ("a", 1), "b", FileAction::Replaced(2));
        check(&many, ("b", 2), "a", FileAction::Propose(100));
    }
}
