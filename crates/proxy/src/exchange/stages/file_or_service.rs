//! The stage that sends a request on a `files` route to the route's service, unless a file answers it.

use std::{rc::Rc, sync::Arc};

use gogate_http::worker::error::ProxyError;

use crate::{
    exchange::{
        reply::Reply,
        reroute::resource_protection::ResourceProtection,
        stage::{Next, Stage},
        state::Exchange,
    },
    files::{application::Destination, route::FileRoute},
    routing::action::{Action, service::ServiceTarget},
};

pub(in crate::exchange) struct FileOrService<'a> {
    files: &'a Arc<FileRoute>,
    service: &'a ServiceTarget,
}

impl<'a> Stage<'a> for FileOrService<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        let Action::Files(files, Some(service)) = &exchange.request.route.action else { return None };
        Some(Self { files, service })
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let destination = exchange.file_request(self.files).destination().await?;
        match destination {
            Destination::Files => {}
            Destination::Redirect(response) => return Ok(Reply::stored(response)),
            Destination::Service(script) => {
                // Only the lookup needs the normalized path. The service receives the same spelling as on a route without files.
                if script.is_none()
                    && !exchange.protection.is_some_and(ResourceProtection::was_redirected)
                    && let Some(url) =
                        exchange.client_url().filter(|url| url.stripped_prefix.as_deref() == Some(""))
                {
                    exchange.request.uri = url.target;
                }
                let view = exchange.view;
                exchange.context.record.metrics = Rc::clone(&view.metrics[self.service.counted]);
                (exchange.upstream, exchange.script) = (Some(&view.upstreams[self.service.upstream]), script);
            }
        }
        next.run(exchange).await
    }
}
