//! Decides whether a file answers a request on a route with `php` or `fallback_service`, or the application does.

use std::sync::Arc;

use gogate_config::document::FileSource;
use gogate_http::{framing::local_body::LocalResponse, worker::error::ProxyError};
use http::Method;

use super::{
    names::{FRONT_CONTROLLER, Usage},
    request::FileRequest,
    route::Resource,
};
use crate::upstream::fastcgi::variables::Script;

pub(crate) enum Destination {
    /// The action `files` responds, possibly with 404.
    Files,
    Redirect(LocalResponse),
    /// The route's service responds. For `php`, it runs this script.
    Service(Option<Arc<Script>>),
}

impl FileRequest<'_> {
    /// A missing file is remembered like an existing one, because most requests of an application name no file.
    pub(crate) async fn destination(&self) -> Result<Destination, ProxyError> {
        if self.route.settings.php.is_some() {
            return self.php_destination().await;
        }
        if !matches!(self.head.method, Method::GET | Method::HEAD) {
            return Ok(Destination::Service(None));
        }
        let site = match &self.route.settings.source {
            FileSource::Site(name) => self.sources.sites.load().get(name.as_str()).cloned(),
            FileSource::Root(_) => None,
        };
        match self.look_up(site.as_ref(), self.path, true).await {
            Ok(resource) if self.is_answered_by(&resource) => Ok(Destination::Files),
            Ok(_) | Err(ProxyError::NoFile) => Ok(Destination::Service(None)),
            Err(error) => Err(error),
        }
    }

    async fn php_destination(&self) -> Result<Destination, ProxyError> {
        let resource = self.look_up(None, self.path, true).await?;
        if resource.script.is_some() {
            if let Some(redirect) = resource.is_directory.then(|| self.redirect_to_trailing_slash()).flatten()
            {
                return Ok(Destination::Redirect(redirect));
            }
            self.check_protection(&resource, Usage::Requested)?;
            return Ok(Destination::Service(resource.script.clone()));
        }
        if self.is_answered_by(&resource) {
            return Ok(Destination::Files);
        }
        let fallback =
            self.look_up(None, self.route.fallback.as_deref().unwrap_or(FRONT_CONTROLLER), true).await?;
        let Some(script) = fallback.script.clone() else { return Ok(Destination::Files) };
        self.check_protection(&fallback, Usage::Fallback)?;
        Ok(Destination::Service(Some(script)))
    }

    fn is_answered_by(&self, resource: &Resource) -> bool {
        let is_removed_page = resource.is_from_other_version && self.is_for_page;
        !resource.representations.is_empty()
            && !is_removed_page
            && (resource.is_directory || !self.path.ends_with('/'))
    }
}
