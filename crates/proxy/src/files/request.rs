//! Responds to a request on a `files` route with a file, a redirect or the fallback.

use std::{
    io::{self, ErrorKind},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_config::document::FileSource;
use gogate_http::{
    framing::local_body::{LocalBody, LocalResponse},
    head::{headers::X_FORWARDED_PREFIX, path::normalize},
    worker::{descriptors::Descriptors, error::ProxyError},
};
use http::{HeaderValue, Method, Response, StatusCode, header, request::Parts};

use super::{
    lookup_cache::LookupCache,
    names::{FileGuard, Usage},
    representation::Loader,
    route::{FileRoute, Resource, Target, decode_path},
    site::ServedSite,
    sources::FileSources,
    tree::DamagedContent,
};

const NO_SITE: ProxyError =
    ProxyError::FilesUnavailable("the site has not been published, or this node is still fetching it");

/// How long a request waits for this node to replace a damaged file.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(2);

/// The key of a tree's rules in the lookup cache. It differs from all paths, which begin with a slash.
pub(super) const RULES_KEY: &str = "rules";

/// A request that has passed the policies of a `files` route.
pub(crate) struct FileRequest<'a> {
    pub(crate) route: &'a Arc<FileRoute>,
    /// The request with the target that the client sent.
    pub(crate) head: &'a Parts,
    /// The normalized path after rewriting.
    pub(crate) path: &'a str,
    /// Whether a browser navigates to the path, as opposed to loading a script or an image.
    pub(crate) is_for_page: bool,
    pub(crate) now: Instant,
    pub(crate) sources: &'a FileSources,
    pub(crate) script_directories: &'a Arc<[PathBuf]>,
    pub(crate) cache: &'a LookupCache,
    /// It is `None` if no route of the listener is protected.
    pub(crate) guard: Option<&'a dyn FileGuard>,
}

impl FileRequest<'_> {
    pub(crate) async fn respond(self) -> Result<LocalResponse, ProxyError> {
        if !matches!(self.head.method, Method::GET | Method::HEAD) {
            return Err(ProxyError::MethodNotAllowed(vec![Method::GET, Method::HEAD]));
        }
        let FileSource::Site(name) = &self.route.settings.source else {
            return self.respond_from(None).await;
        };
        let current_site = || self.sources.sites.load().get(name.as_str()).cloned();
        let site = current_site();
        let result = self.respond_from(site.as_ref()).await;
        if result.as_ref().is_ok_and(|response| response.status() != StatusCode::NOT_FOUND) {
            return result;
        }
        // The page that refers to this file may come from a node that has a newer version of the site.
        let mut is_catching_up = self.sources.is_catching_up.subscribe();
        drop(is_catching_up.wait_for(|is_catching_up| !is_catching_up).await);
        match current_site().filter(|newer| site.is_none_or(|site| site.id != newer.id)) {
            Some(newer) => self.respond_from(Some(&newer)).await,
            None => result,
        }
    }

    async fn respond_from(&self, site: Option<&Arc<ServedSite>>) -> Result<LocalResponse, ProxyError> {
        if self.route.settings.pages {
            return Box::pin(self.respond_as_pages(site)).await;
        }
        if site.is_some_and(|site| site.has_rules()) {
            Box::pin(self.check_protections_without_pages(site)).await?;
        }
        match self.respond_with_file(site).await? {
            Some(response) => Ok(response),
            None => self.respond_with_fallback(site).await?.ok_or(ProxyError::NoFile),
        }
    }

    /// Returns the requested file or the redirect to its URL, or `None` if there is no such file.
    pub(super) async fn respond_with_file(
        &self,
        site: Option<&Arc<ServedSite>>,
    ) -> Result<Option<LocalResponse>, ProxyError> {
        let resource = self.look_up(site, self.path, self.fallback().is_some()).await?;
        let is_removed_page = resource.is_from_other_version && self.is_for_page;
        let Some(representation) = resource.negotiate(&self.head.headers).filter(|_| !is_removed_page) else {
            return Ok(None);
        };
        if resource.is_directory
            && let Some(redirect) = self.redirect_to_trailing_slash()
        {
            return Ok(Some(redirect));
        }
        if !resource.is_directory && self.path.ends_with('/') {
            return Ok(self.redirect_to_page().filter(|_| resource.is_clean_url));
        }
        self.check_protection(&resource, Usage::Requested)?;
        Ok(Some(representation.respond(self.head)))
    }

    /// Fails if another route protects the file. The pipeline then ignores the error, and passes the request on to that route.
    pub(super) fn check_protection(&self, resource: &Resource, usage: Usage) -> Result<(), ProxyError> {
        let is_permitted = self.guard.is_none_or(|guard| guard.permits(self.path, &resource.names, usage));
        if is_permitted { Ok(()) } else { Err(ProxyError::NoFile) }
    }

    pub(super) fn fallback(&self) -> Option<&str> {
        self.route.fallback.as_deref().filter(|_| self.is_for_page)
    }

    pub(super) async fn respond_with_fallback(
        &self,
        site: Option<&Arc<ServedSite>>,
    ) -> Result<Option<LocalResponse>, ProxyError> {
        let Some(fallback) = self.fallback() else { return Ok(None) };
        let resource = self.look_up(site, fallback, false).await?;
        self.check_protection(&resource, Usage::Fallback)?;
        let representation =
            resource.negotiate(&self.head.headers).filter(|_| !resource.is_from_other_version);
        Ok(representation.map(|representation| {
            let mut response = representation.respond(self.head);
            response.headers_mut().append(header::VARY, HeaderValue::from_static("Accept"));
            response
        }))
    }

    /// Looks up `path`, or the rules for [`RULES_KEY`]. Unless `trusts_absence` is set, a directory is checked again for
    /// a missing file, so that a new file is found at once.
    pub(super) async fn look_up(
        &self,
        site: Option<&Arc<ServedSite>>,
        path: &str,
        trusts_absence: bool,
    ) -> Result<Arc<Resource>, ProxyError> {
        let tree = (self.route.id, site.map_or_else(|| self.route.root_id(), |site| site.id));
        match self.cache.get(tree, path, self.now) {
            Some(resource) if trusts_absence || site.is_some() || !resource.representations.is_empty() => {
                Ok(resource)
            }
            _ => Box::pin(self.look_up_and_cache(site, path)).await,
        }
    }

    async fn look_up_and_cache(
        &self,
        site: Option<&Arc<ServedSite>>,
        path: &str,
    ) -> Result<Arc<Resource>, ProxyError> {
        let mut found = self.look_up_on_disk(site, path).await?;
        let deadline = tokio::time::Instant::now() + REPAIR_TIMEOUT;
        // One lookup can read several damaged files, such as both files of rules.
        while let Some(hash) = found.as_ref().err().and_then(DamagedContent::in_error)
            && tokio::time::Instant::now() < deadline
        {
            let mut repairs = self.sources.repairs.subscribe();
            self.sources.suspects.send_if_modified(|suspects| suspects.insert(hash));
            drop(tokio::time::timeout_at(deadline, repairs.changed()).await);
            found = self.look_up_on_disk(site, path).await?;
        }
        let (resource, tree_id) = found.map_err(|error| describe_disk_error(&error))?;
        let resource = Arc::new(resource);
        self.cache.insert((self.route.id, tree_id), path, &resource, Instant::now());
        Ok(resource)
    }

    /// Returns the result, and the id of the site or directory in which it was found. The inner error is that of the disk.
    async fn look_up_on_disk(
        &self,
        site: Option<&Arc<ServedSite>>,
        path: &str,
    ) -> Result<io::Result<(Resource, u64)>, ProxyError> {
        let target = match decode_path(path) {
            _ if self.route.settings.php.is_some() => Target::PhpPath(path.to_owned()),
            Some(decoded) => Target::Path(decoded, path.ends_with('/')),
            None if path == RULES_KEY => Target::Rules,
            // The path cannot name a file, but a rule or the fallback may still apply to it.
            None if self.route.settings.pages || self.fallback().is_some() => {
                return Ok(Ok((Resource::default(), 0)));
            }
            None => return Err(ProxyError::NoFile),
        };
        if Descriptors::are_exhausted() {
            return Err(ProxyError::FilesUnavailable("this node has too many open files"));
        }
        let (route, disk, hashes) =
            (Arc::clone(self.route), self.route.disk.clone(), Arc::clone(&self.sources.hashes));
        let sends_start = self.head.method == Method::GET
            && ![header::RANGE, header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE]
                .iter()
                .any(|name| self.head.headers.contains_key(name));
        Ok(match &self.route.settings.source {
            FileSource::Site(_) => {
                let site = Arc::clone(site.ok_or(NO_SITE)?);
                disk.run(move || {
                    let loader = Loader { hashes: &hashes, disk: &route.disk, sends_start };
                    Ok((route.look_up(&*site, &target, &loader)?, site.id))
                })
                .await
            }
            FileSource::Root(root) => {
                let (root, protected) = (root.clone(), self.sources.protected.load_full());
                let script_directories = Arc::clone(self.script_directories);
                disk.run(move || {
                    let (tree, id) = route.open_root(&root, &protected, script_directories)?;
                    let loader = Loader { hashes: &hashes, disk: &route.disk, sends_start };
                    Ok((route.look_up(&tree, &target, &loader)?, id))
                })
                .await
            }
        })
    }

    /// Returns a redirect from `/about/` to `/about`, against which the page's relative links resolve.
    fn redirect_to_page(&self) -> Option<LocalResponse> {
        let requested = normalize(self.head.uri.path()).ok()?.text;
        self.redirect(
            StatusCode::PERMANENT_REDIRECT,
            requested.strip_suffix('/').filter(|page| !page.is_empty())?,
        )
    }

    /// Returns a redirect that keeps the request's query, unless `location` has a query of its own.
    pub(super) fn redirect(&self, status: StatusCode, location: &str) -> Option<LocalResponse> {
        let (start, fragment) = location.split_at(location.find('#').unwrap_or(location.len()));
        let query = self.head.uri.query().filter(|_| !start.contains('?')).map(|query| format!("?{query}"));
        let location = format!("{start}{}{fragment}", query.unwrap_or_default());
        Response::builder()
            .status(status)
            .header(header::LOCATION, location.into_bytes())
            .body(LocalBody::Full(Bytes::new()))
            .ok()
    }

    /// Returns a redirect if the client's URL of a directory lacks the final slash that relative links require.
    pub(super) fn redirect_to_trailing_slash(&self) -> Option<LocalResponse> {
        // Normalization merges leading slashes, which a browser would read as the start of a host name.
        let requested = normalize(self.head.uri.path()).ok()?.text;
        let is_stripped_prefix = || {
            let prefix = self.head.headers.get_all(X_FORWARDED_PREFIX).into_iter().next_back();
            prefix
                .and_then(|prefix| prefix.to_str().ok())
                .is_some_and(|prefix| prefix.trim_end_matches('/') == requested)
        };
        if requested.ends_with('/') || self.path.ends_with('/') && !is_stripped_prefix() {
            return None;
        }
        self.redirect(StatusCode::PERMANENT_REDIRECT, &format!("{requested}/"))
    }
}

fn describe_disk_error(error: &io::Error) -> ProxyError {
    tracing::debug!(%error, "cannot read a static file");
    ProxyError::FilesUnavailable(match error.kind() {
        _ if DamagedContent::in_error(error).is_some() => "the file is damaged on this node",
        ErrorKind::NotFound => "the files of this route are missing on this node",
        ErrorKind::PermissionDenied => "the gateway has no permission to read this directory",
        ErrorKind::TimedOut => "the file system did not respond in time",
        _ => "the file cannot be read",
    })
}
