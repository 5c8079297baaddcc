//! Converts the Traefik routers in container labels to gogate routes with the `import` crate, and caches the
//! results.
//!
//! Labels are untrusted, so the importer receives only the options on the allowlist in `known.rs`, and no
//! addresses.

use std::{collections::HashMap, mem, sync::Arc};

use gogate_config::document::Document;
use gogate_import::routers::{
    self as traefik, Target, translate_routers, translate_routers_to_basic_matches,
};

use super::{
    known,
    labels::{Options, split_auth_url},
    routers::{Action, Router, ServiceTarget, Step},
    service_options::sticky_cookie_name,
};

pub(super) use gogate_import::{RouteOrigin, Translation};

/// Caches the routes translated from Traefik routers during the previous and the current rebuild of the
/// container routes.
#[derive(Debug, Default)]
pub(super) struct Translator {
    /// Whether the routes may use every key of `match`. Routes in the stored document may not, because nodes of
    /// the previous release read them.
    uses_all_keys: bool,
    previous: HashMap<Vec<traefik::Router>, Arc<Translation>>,
    current: HashMap<Vec<traefik::Router>, Arc<Translation>>,
}

impl Translator {
    pub(super) fn with_all_keys() -> Self {
        Self { uses_all_keys: true, ..Self::default() }
    }

    /// Evicts the translations that the last rebuild of the container routes did not use. Call it before each
    /// rebuild.
    pub(super) fn evict_unused_translations(&mut self) {
        self.previous = mem::take(&mut self.current);
    }

    /// `document` declares the policies that the routers name without defining them.
    pub(super) fn translate(&mut self, routers: &[&Router<'_>], document: &Document) -> Arc<Translation> {
        let translate =
            if self.uses_all_keys { translate_routers } else { translate_routers_to_basic_matches };
        let entry =
            self.current.entry(routers.iter().map(|router| convert_router(router, document)).collect());
        Arc::clone(entry.or_insert_with_key(|routers| {
            self.previous.remove(routers).unwrap_or_else(|| Arc::new(translate(routers)))
        }))
    }
}

/// Returns the reasons why Traefik routers could not be translated safely and became routes that deny all
/// requests.
pub(super) fn fail_closed_reasons(translation: &Translation) -> impl Iterator<Item = String> {
    translation.origins.iter().filter_map(|origin| Some(origin.note.as_ref()?.message()))
}

fn convert_router(router: &Router<'_>, document: &Document) -> traefik::Router {
    let target = match &router.action {
        Action::Closed => Target::Unavailable,
        Action::NotFound => Target::NotFound,
        Action::Forward { service, steps } => {
            let mut steps: Vec<_> = steps.iter().flat_map(convert_step).collect();
            drop_overridden_header_edits(&mut steps, document);
            Target::Forward(convert_service(service), steps)
        }
    };
    traefik::Router {
        rule: router.definition.rule.clone(),
        priority: usize::try_from(router.priority).unwrap_or(usize::MAX),
        listeners: router.listeners.iter().map(|(name, is_tls)| ((*name).to_owned(), *is_tls)).collect(),
        target,
    }
}

/// Drops the edits of request headers that a later policy of the document sets to the caller's identity, because gogate
/// edits headers after authentication. The importer does the same for later middlewares, but cannot see such a policy.
fn drop_overridden_header_edits(steps: &mut [traefik::Step], document: &Document) {
    let mut identity_headers = Vec::new();
    for step in steps.iter_mut().rev() {
        match step {
            traefik::Step::Policy(name) => {
                let kinds = document.policies.get_key_value(name).into_iter().flat_map(|(name, policy)| {
                    policy.kinds.iter().flat_map(|kind| kind.ways(name, &document.policies))
                });
                identity_headers.extend(kinds.flat_map(|(_, kind)| kind.identity_headers()));
            }
            traefik::Step::Middleware(middleware) => middleware.options.retain(|option, _| {
                let header = option.strip_prefix("customrequestheaders.").unwrap_or_default();
                !identity_headers.iter().any(|name| name.as_str().eq_ignore_ascii_case(header))
            }),
            traefik::Step::ForwardAuth(..) | traefik::Step::Errors(..) => {}
        }
    }
}

fn convert_service(service: &ServiceTarget<'_>) -> traefik::Service {
    let options = service.declared.map(|declared| &declared.options);
    traefik::Service {
        name: service.name.clone(),
        scheme: options
            .and_then(|options| options.get("server.scheme"))
            .map_or("http", String::as_str)
            .to_owned(),
        sticky_cookie: options.and_then(sticky_cookie_name),
    }
}

fn convert_step(step: &Step<'_>) -> Vec<traefik::Step> {
    match step {
        Step::Policy(name) => vec![traefik::Step::Policy(name.clone())],
        Step::Errors(name, middleware, service) => {
            let options = middleware.kinds.get("errors").cloned().unwrap_or_default();
            let middleware = traefik::Middleware { name: name.clone(), kind: "errors".into(), options };
            vec![traefik::Step::Errors(middleware, convert_service(service))]
        }
        Step::Middleware(name, middleware) => {
            let is_active = |kind: &str| kind != "chain" && !known::NO_OP_MIDDLEWARES.contains(&kind);
            let active = middleware.kinds.iter().filter(|(kind, _)| is_active(kind));
            active.map(|(kind, options)| convert_middleware(name, kind, options.clone())).collect()
        }
    }
}

fn convert_middleware(name: &str, kind: &str, mut options: Options) -> traefik::Step {
    let address = options.remove("address").filter(|_| kind == "forwardauth");
    let middleware = traefik::Middleware { name: name.into(), kind: kind.into(), options };
    match address.as_deref().and_then(split_auth_url) {
        Some((scheme, service, path)) => {
            let service =
                traefik::Service { name: service.into(), scheme: scheme.into(), sticky_cookie: None };
            traefik::Step::ForwardAuth(middleware, service, path.into())
        }
        // Pass any other middleware on unchanged. That includes a `forwardAuth` without an address, whose
        // route will deny all requests.
        None => traefik::Step::Middleware(middleware),
    }
}
