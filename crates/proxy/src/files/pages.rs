//! Responds to a request on a route with `pages`: with a file, by a rule of `_redirects`, or with the nearest `404.html`.

use std::sync::Arc;

use gogate_http::{framing::local_body::LocalResponse, head::path::normalize, worker::error::ProxyError};
use gogate_site::rules::{CanonicalPath, NOT_FOUND_FILE, Redirect};
use http::StatusCode;

use super::{
    request::{FileRequest, RULES_KEY},
    site::ServedSite,
};

/// The depth of the deepest directory whose 404 page is found, which limits the lookups of a request.
const NOT_FOUND_DEPTH_MAX: usize = 8;

impl FileRequest<'_> {
    pub(super) async fn respond_as_pages(
        &self,
        site: Option<&Arc<ServedSite>>,
    ) -> Result<LocalResponse, ProxyError> {
        let rules = self.look_up(site, RULES_KEY, true).await?.rules.clone().unwrap_or_default();
        let (path, file) = (CanonicalPath::new(self.path), self.respond_with_file(site).await?);
        let mut rule = rules.redirects.find(&path, file.is_some());
        if rule.is_none()
            && file.is_some()
            && self.look_up(site, self.path, true).await?.is_from_other_version
        {
            // A removed file gives way to the rule that replaces it, but not to a rule for all missing paths, because open pages
            // still load their old scripts.
            let replaces = |rule: &Redirect| !matches!(rule.status, StatusCode::OK | StatusCode::NOT_FOUND);
            rule = rules.redirects.find(&path, false).filter(replaces);
        }
        let mut response = match rule {
            Some(Redirect { destination, status }) if status.is_redirection() => {
                self.redirect(status, &self.with_stripped_prefix(destination))
            }
            Some(Redirect { destination, status }) => {
                let path = destination.split(['?', '#']).next().unwrap_or_default();
                self.respond_with_other_file(site, path, status).await?
            }
            None => file,
        };
        if response.is_none() {
            response = self.respond_with_fallback(site).await?;
        }
        let mut response = match response {
            Some(response) => response,
            None => self.respond_with_not_found_page(site).await?,
        };
        if !response.status().is_redirection() || response.status() == StatusCode::NOT_MODIFIED {
            rules.headers.apply(&path, response.status().is_client_error(), response.headers_mut());
        }
        Ok(response)
    }

    /// Puts the prefix that a policy has removed from the request's path before a destination within the site.
    fn with_stripped_prefix(&self, destination: String) -> String {
        let Some(requested) = normalize(self.head.uri.path()).ok().filter(|_| destination.starts_with('/'))
        else {
            return destination;
        };
        let prefix = requested.text.trim_end_matches('/').strip_suffix(self.path.trim_end_matches('/'));
        format!("{}{destination}", prefix.unwrap_or_default())
    }

    /// Returns `None` if the current version has no file at `path`.
    async fn respond_with_other_file(
        &self,
        site: Option<&Arc<ServedSite>>,
        path: &str,
        status: StatusCode,
    ) -> Result<Option<LocalResponse>, ProxyError> {
        let resource = self.look_up(site, path, true).await?;
        let representation =
            resource.negotiate(&self.head.headers).filter(|_| !resource.is_from_other_version);
        Ok(representation.map(|file| {
            if status == StatusCode::OK { file.respond(self.head) } else { file.respond_with_error(status) }
        }))
    }

    async fn respond_with_not_found_page(
        &self,
        site: Option<&Arc<ServedSite>>,
    ) -> Result<LocalResponse, ProxyError> {
        let directories: Vec<&str> = self
            .path
            .match_indices('/')
            .take(NOT_FOUND_DEPTH_MAX + 1)
            .map(|(slash, _)| &self.path[..=slash])
            .collect();
        for directory in directories.into_iter().rev() {
            let page = format!("{directory}{NOT_FOUND_FILE}");
            if let Some(response) = self.respond_with_other_file(site, &page, StatusCode::NOT_FOUND).await? {
                return Ok(response);
            }
        }
        Err(ProxyError::NoFile)
    }
}
