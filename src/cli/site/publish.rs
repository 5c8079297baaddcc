//! `gogate site publish`: uploads the files that a node lacks, and waits until the nodes have switched.
//!
//! Nodes keep the complete files of an interrupted attempt, so the command repeats its calls for as long as they make progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use gogate_api::{
    self as api,
    internal::{self as operations, Operation},
};
use gogate_site::{manifest::encode_submitted, pack::PackEncoder};
use http::header;
use serde_json::Value;

use super::{
    directory::{self, LocalFile},
    progress::{Progress, format_size},
    rule_files,
};
use crate::cli::{
    CliError,
    client::{Client, Error},
    fetch::{Request, fetch, get},
    output::printable,
};

const SERVER_TIMEOUT: &str = "60s";

/// The number of consecutive attempts without progress after which the command gives up.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(in crate::cli) struct Publish {
    /// The built site. Dot files are skipped, except for .well-known
    dir: PathBuf,
    /// The name by which routes refer to the site
    #[arg(long)]
    name: String,
    /// The part whose tokens may publish and serve the site [default: its present part, or the token's]
    #[arg(long)]
    part: Option<String>,
}

pub(super) fn site_call<R>(operation: Operation<R, 1>, name: &str) -> Request<R> {
    Request::new(operation, [name]).query("timeout", SERVER_TIMEOUT)
}

/// A publication in progress.
struct Publication<'a> {
    options: &'a Publish,
    client: &'a Client,
    files: Vec<LocalFile>,
    manifest: Bytes,
    /// The smallest size of an upload so far, or `None` before the first attempt.
    upload_bytes_min: Option<u64>,
    /// The largest number of bytes that a node has reported as copied.
    copied_bytes_max: BTreeMap<String, u64>,
    /// The number of failed attempts since the last progress.
    failures: u32,
}

impl Publish {
    pub(super) async fn run(self, client: &Client) -> Result<(api::Site, Value), CliError> {
        let files = directory::scan(&self.dir).map_err(CliError::Failed)?;
        rule_files::warn_of_ignored_lines(&files);
        let manifest =
            encode_submitted(&api::SiteManifest { files: files.iter().map(LocalFile::to_api).collect() })
                .into();
        let mut publication = Publication {
            options: &self,
            client,
            files,
            manifest,
            upload_bytes_min: None,
            copied_bytes_max: BTreeMap::new(),
            failures: 0,
        };
        let mut unknown_outcome = None;
        loop {
            let error = match publication.attempt().await {
                Ok(published) => return Ok(published),
                Err(error) => error,
            };
            publication.failures += 1;
            let is_temporary =
                matches!(error, Error::Unknown(_) | Error::Refused { status: 412 | 429 | 503, .. });
            if !is_temporary || publication.failures == ATTEMPTS_MAX {
                return Err(CliError::from(unknown_outcome.unwrap_or(error)));
            }
            eprintln!("retrying after an error: {error}");
            if matches!(error, Error::Unknown(_)) {
                unknown_outcome = Some(error);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

impl Publication<'_> {
    fn call_with_manifest<R>(&self, operation: Operation<R, 1>) -> Request<R> {
        site_call(operation, &self.options.name)
            .optional("part", self.options.part.as_ref())
            .header(header::CONTENT_TYPE, "application/json")
            .with_body(self.manifest.clone())
            .repeatable()
    }

    async fn attempt(&mut self) -> Result<(api::Site, Value), Error> {
        let (api::MissingContents { missing, hints }, _) =
            fetch(self.client, &self.call_with_manifest(operations::sites::FIND_MISSING)).await?;
        for hint in hints.iter().filter(|_| self.upload_bytes_min.is_none()) {
            eprintln!("hint: {}", printable(hint));
        }
        let mut missing: BTreeSet<gogate_site::manifest::ContentHash> =
            missing.into_iter().filter_map(|hash| hash.try_into().ok()).collect();
        let new: Vec<_> = self.files.iter().filter(|file| missing.remove(&file.content.hash)).collect();
        let size = new.iter().map(|file| file.content.size).sum();
        if self.upload_bytes_min.is_none_or(|earlier| size < earlier) {
            (self.upload_bytes_min, self.failures) = (Some(size), 0);
        }
        eprintln!("uploading {} of {} files, {}", new.len(), self.files.len(), format_size(size));
        if !new.is_empty() {
            self.upload(&new).await?;
        }
        let (client, switch) = (self.client, self.call_with_manifest(operations::sites::PUBLISH));
        tokio::select! {
            result = fetch(client, &switch) => result,
            never = self.follow_copies() => never,
        }
    }

    async fn upload(&self, files: &[&LocalFile]) -> Result<(), Error> {
        let pack = PackEncoder::new(files.iter().map(|file| (file.content, file.source.clone())), 0);
        let (total, mut sent, mut progress) = (pack.bytes_left(), 0, Progress::new());
        let call = site_call(operations::sites::UPLOAD, &self.options.name)
            .header(header::CONTENT_TYPE, "application/octet-stream");
        let chunks = pack.inspect(|chunk| {
            sent += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
            progress.show_share(sent, total);
        });
        match self.client.upload(&call, chunks).await {
            // An upload alone never changes the site, so its failure is a temporary refusal.
            Err(Error::Unknown(detail)) => Err(Error::Refused { status: 503, kind: String::new(), detail }),
            result => result.map(drop),
        }
    }

    /// Shows how far the other nodes have copied the files. Never returns.
    async fn follow_copies<T>(&mut self) -> T {
        let mut progress = Progress::new();
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            // A node of release 0.4.0 refuses this call, and the command then shows no progress.
            let call = Request::new(operations::sites::LIST, []).flag("stale", true).flag("progress", true);
            let sites = get(self.client, &call).await.unwrap_or_default();
            let mut nodes = Vec::new();
            for copy in
                sites.into_iter().filter(|site| site.name == self.options.name).flat_map(|site| site.copying)
            {
                nodes.push(format!(
                    "{} has copied {}",
                    printable(&copy.node),
                    format_size(copy.fetched_bytes)
                ));
                let before = self.copied_bytes_max.entry(copy.node).or_default();
                if copy.fetched_bytes > *before {
                    (*before, self.failures) = (copy.fetched_bytes, 0);
                }
            }
            if !nodes.is_empty() {
                progress.show(&nodes.join(", "));
            }
        }
    }
}
