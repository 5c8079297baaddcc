//! Responds to a request on a `files` route with a file, a redirect or the fallback.

use std::{
    io::{self, ErrorKind},
    sync::Arc,
    time::Instant,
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
    route::{FileRoute, Resource, decode_path},
    site::ServedSite,
    sources::FileSources,
};

const NO_SITE: ProxyError =
    ProxyError::FilesUnavailable("the site has not been published, or this node is still fetching it");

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
    pub(crate) cache: &'a LookupCache,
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
        let error = match self.respond_from(site.as_ref()).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        // The page that refers to this file may come from a node that has a newer version of the site.
        let mut is_catching_up = self.sources.is_catching_up.subscribe();
        drop(is_catching_up.wait_for(|is_catching_up| !is_catching_up).await);
        match current_site().filter(|newer| site.is_none_or(|site| site.id != newer.id)) {
            Some(newer) => self.respond_from(Some(&newer)).await,
            None => Err(error),
        }
    }

    async fn respond_from(&self, site: Option<&Arc<ServedSite>>) -> Result<LocalResponse, ProxyError> {
        let fallback = self.route.fallback.as_deref().filter(|_| self.is_for_page);
        let resource = self.look_up(site, self.path, fallback.is_some()).await?;
        let is_removed_page = resource.is_from_other_version && self.is_for_page;
        let is_file_with_slash = !resource.is_directory && self.path.ends_with('/');
        if let Some(representation) =
            resource.negotiate(&self.head.headers).filter(|_| !is_removed_page && !is_file_with_slash)
        {
            let redirect = if resource.is_directory { self.redirect_to_trailing_slash() } else { None };
            return Ok(redirect.unwrap_or_else(|| representation.respond(self.head)));
        }
        let resource = self.look_up(site, fallback.ok_or(ProxyError::NoFile)?, false).await?;
        let representation =
            resource.negotiate(&self.head.headers).filter(|_| !resource.is_from_other_version);
        let mut response = representation.ok_or(ProxyError::NoFile)?.respond(self.head);
        response.headers_mut().append(header::VARY, HeaderValue::from_static("Accept"));
        Ok(response)
    }

    /// Looks up `path`. A directory is checked again before a 404, so that a new file is found at once.
    async fn look_up(
        &self,
        site: Option<&Arc<ServedSite>>,
        path: &str,
        has_fallback: bool,
    ) -> Result<Arc<Resource>, ProxyError> {
        let tree = (self.route.id, site.map_or_else(|| self.route.root_id(), |site| site.id));
        let previous = match self.cache.get(tree, path, self.now) {
            Some((resource, true))
                if has_fallback || site.is_some() || !resource.representations.is_empty() =>
            {
                return Ok(resource);
            }
            cached => cached.map(|(resource, _)| resource).unwrap_or_default(),
        };
        let (resource, tree_id) = Box::pin(self.look_up_on_disk(site, path, previous)).await?;
        let resource = Arc::new(resource);
        self.cache.insert((self.route.id, tree_id), path, &resource, Instant::now());
        Ok(resource)
    }

    /// Returns the result, and the id of the site or directory in which it was found.
    async fn look_up_on_disk(
        &self,
        site: Option<&Arc<ServedSite>>,
        path: &str,
        previous: Arc<Resource>,
    ) -> Result<(Resource, u64), ProxyError> {
        let path = decode_path(path).ok_or(ProxyError::NoFile)?;
        if Descriptors::are_exhausted() {
            return Err(ProxyError::FilesUnavailable("this node has too many open files"));
        }
        let (route, disk) = (Arc::clone(self.route), self.route.disk.clone());
        let found = match &self.route.settings.source {
            FileSource::Site(_) => {
                let site = Arc::clone(site.ok_or(NO_SITE)?);
                disk.run(move || Ok((route.look_up(&*site, &path, &previous)?, site.id))).await
            }
            FileSource::Root(root) => {
                let (root, protected) = (root.clone(), self.sources.protected.load_full());
                disk.run(move || {
                    let (tree, id) = route.open_root(&root, &protected)?;
                    Ok((route.look_up(&tree, &path, &previous)?, id))
                })
                .await
            }
        };
        found.map_err(|error| describe_disk_error(&error))
    }

    /// Returns a redirect if the client's URL of a directory lacks the final slash that relative links require.
    fn redirect_to_trailing_slash(&self) -> Option<LocalResponse> {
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
        let query = self.head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let redirect = Response::builder().status(StatusCode::PERMANENT_REDIRECT);
        redirect
            .header(header::LOCATION, format!("{requested}/{query}"))
            .body(LocalBody::Full(Bytes::new()))
            .ok()
    }
}

fn describe_disk_error(error: &io::Error) -> ProxyError {
    tracing::debug!(%error, "cannot read a static file");
    ProxyError::FilesUnavailable(match error.kind() {
        ErrorKind::NotFound => "the files of this route are missing on this node",
        ErrorKind::PermissionDenied => "the gateway has no permission to read this directory",
        ErrorKind::TimedOut => "the file system did not respond in time",
        _ => "the file cannot be read",
    })
}
