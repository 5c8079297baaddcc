//! Responds to a request on a route with `pages`: with a file, by a rule of `_redirects`, or with the nearest `404.html`.

use std::sync::Arc;

use gogate_http::{framing::local_body::LocalResponse, head::path::normalize, worker::error::ProxyError};
use gogate_site::rules::{CanonicalPath, NOT_FOUND_FILE, Redirect};
use http::{StatusCode, header};

use super::{
    names::Usage,
    request::{FileRequest, RULES_KEY},
    route::Resource,
    rules::PageRules,
    site::ServedSite,
};

/// The depth of the deepest directory whose 404 page is found, which limits the lookups of a request.
const NOT_FOUND_DEPTH_MAX: usize = 8;

/// The page that a single-page application serves for all paths.
const APPLICATION_SHELL: &str = "/index.html";

fn is_protected(rules: &PageRules, resource: &Resource, usage: Usage) -> bool {
    resource.names.iter(usage).any(|(name, _)| rules.protected.contains(name))
}

/// Returns the rule of `_redirects` that applies to `path`, at which the site may have a `file`.
fn find_rule(rules: &PageRules, path: &CanonicalPath, file: Option<&Resource>) -> Option<Redirect> {
    rules.redirects.find(path, file.is_some()).or_else(|| {
        if file?.is_from_other_version {
            // A removed file gives way to the rule that replaces it, but not to a rule for all missing paths, because open pages
            // still load their old scripts.
            return rules
                .redirects
                .find(path, false)
                .filter(|rule| !matches!(rule.status, StatusCode::OK | StatusCode::NOT_FOUND));
        }
        // A rule that hides a file does so under all names of the file.
        let others = file?
            .names
            .iter(Usage::Requested)
            .map(|(name, _)| CanonicalPath::new(name))
            .filter(|name| name != path);
        others.filter_map(|name| rules.redirects.find(&name, true)).find(|rule| rule.status.is_client_error())
    })
}

impl FileRequest<'_> {
    /// Refuses the paths that a published site protects, although its route applies no other rules.
    pub(super) async fn check_protections_without_pages(
        &self,
        site: Option<&Arc<ServedSite>>,
    ) -> Result<(), ProxyError> {
        let rules = self.look_up(site, RULES_KEY, true).await?.rules.clone().unwrap_or_default();
        let resource = self.look_up(site, self.path, true).await?;
        let fallback = self.fallback().filter(|_| resource.representations.is_empty());
        // The file `_headers` contains the passwords.
        let reveals_passwords = !rules.protected.is_empty()
            && resource.names.iter(Usage::Requested).any(|(name, _)| name == "/_headers");
        if reveals_passwords
            || fallback
                .into_iter()
                .chain([self.path])
                .chain(
                    resource.names.iter(Usage::Requested).filter_map(|(name, _)| name.strip_suffix(".html")),
                )
                .any(|path| rules.protected.contains(path))
            || is_protected(&rules, &resource, Usage::Requested)
        {
            return Err(ProxyError::UnsupportedProtection);
        }
        Ok(())
    }

    pub(super) async fn respond_as_pages(
        &self,
        site: Option<&Arc<ServedSite>>,
    ) -> Result<LocalResponse, ProxyError> {
        let rules = self.look_up(site, RULES_KEY, true).await?.rules.clone().unwrap_or_default();
        let (path, file) = (CanonicalPath::new(self.path), self.respond_with_file(site).await?);
        let resource = self.look_up(site, self.path, true).await?;
        if rules.protected.contains(self.path) || is_protected(&rules, &resource, Usage::Requested) {
            return Err(ProxyError::UnsupportedProtection);
        }
        let rule = find_rule(&rules, &path, file.is_some().then_some(&resource));
        let (mut response, mut replacement) = match &rule {
            Some(Redirect { destination, status }) if status.is_redirection() => {
                (self.redirect(*status, &self.with_stripped_prefix(destination.clone())), None)
            }
            Some(Redirect { destination, status }) => {
                let other = destination.split(['?', '#']).next().unwrap_or_default();
                (self.respond_with_other_file(site, &rules, other, *status).await?, Some(other))
            }
            None => (file, None),
        };
        if response.is_none() && !self.fallback().is_some_and(|fallback| rules.protected.contains(fallback)) {
            (response, replacement) = (self.respond_with_fallback(site).await?, self.fallback());
        }
        let mut response = match response {
            Some(response) => response,
            None => self.respond_with_not_found_page(site, &rules).await?,
        };
        let (status, headers) = (response.status(), response.headers_mut());
        let is_page =
            headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
        match replacement {
            _ if status.is_redirection() && status != StatusCode::NOT_MODIFIED => {}
            Some(page) if is_page && !status.is_client_error() => {
                rules.headers.apply_to_replacement(&path, &CanonicalPath::new(page), headers);
            }
            _ => rules.headers.apply(&path, status.is_client_error(), headers),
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

    /// Returns `None` if the current version has no file at `path`, or if the file is an error page that is protected.
    async fn respond_with_other_file(
        &self,
        site: Option<&Arc<ServedSite>>,
        rules: &PageRules,
        path: &str,
        status: StatusCode,
    ) -> Result<Option<LocalResponse>, ProxyError> {
        let resource = self.look_up(site, path, true).await?;
        let usage = match status {
            StatusCode::OK if resource.names.canonical == APPLICATION_SHELL => Usage::Fallback,
            StatusCode::OK => Usage::Requested,
            _ => Usage::ErrorPage,
        };
        let permission = if is_protected(rules, &resource, usage) {
            Err(ProxyError::UnsupportedProtection)
        } else {
            self.check_protection(&resource, usage)
        };
        if let Err(error) = permission {
            return if usage == Usage::ErrorPage { Ok(None) } else { Err(error) };
        }
        let representation =
            resource.negotiate(&self.head.headers).filter(|_| !resource.is_from_other_version);
        Ok(representation.map(|file| {
            if status == StatusCode::OK { file.respond(self.head) } else { file.respond_with_error(status) }
        }))
    }

    async fn respond_with_not_found_page(
        &self,
        site: Option<&Arc<ServedSite>>,
        rules: &PageRules,
    ) -> Result<LocalResponse, ProxyError> {
        let directories: Vec<&str> = self
            .path
            .match_indices('/')
            .take(NOT_FOUND_DEPTH_MAX + 1)
            .map(|(slash, _)| &self.path[..=slash])
            .collect();
        for directory in directories.into_iter().rev() {
            let page = format!("{directory}{NOT_FOUND_FILE}");
            if let Some(response) =
                self.respond_with_other_file(site, rules, &page, StatusCode::NOT_FOUND).await?
            {
                return Ok(response);
            }
        }
        Err(ProxyError::NoFile)
    }
}
