//! Translates canary Ingresses. A canary only adds a backend to a route of the main Ingress, so it inherits all of
//! that route's protection.

use std::collections::{BTreeMap, btree_map::Entry};

use gogate_config::spec::{Map, MatchSpec, RouteSpec, ServiceSpec, ShareSpec};
use k8s_openapi::api::networking::v1::IngressBackend;

use super::{
    backends,
    hosts::Host,
    model::{Denial, Ingress, Reason},
    paths::{Location, Path},
    policies::shared_policies,
};
use crate::part::{PartBuilder, values::scale_weights};

pub(super) struct Canary<'a> {
    pub ingress: &'a Ingress<'a>,
    backend: &'a IngressBackend,
}

/// Returns the oldest canary for each path, and reports the canaries that cannot receive requests.
pub(super) fn by_path<'a>(host: &Host<'a>, locations: &[Location<'a>]) -> BTreeMap<Path<'a>, Canary<'a>> {
    let served = locations.iter().rev().filter(|location| location.backend.is_some());
    let namespaces: BTreeMap<_, _> =
        served.map(|location| (location.path, host.members[location.member].ingress.namespace())).collect();
    let mut canaries = BTreeMap::new();
    for member in &host.canaries {
        let ingress = member.ingress;
        let default = ingress
            .object
            .spec
            .default_backend
            .iter()
            .filter(|_| member.paths.is_empty())
            .map(|backend| (Path::ROOT, backend));
        for (path, backend) in member.paths.iter().map(|rule| (Path::of(rule), &rule.backend)).chain(default)
        {
            let (reason, problem) = match (namespaces.get(&path), canaries.entry(path)) {
                (None, _) => {
                    (Reason::MissingReference, "no main Ingress has the same host, path and path type")
                }
                (Some(namespace), _) if *namespace != ingress.namespace() => {
                    (Reason::Denied, "move it to the namespace of the main Ingress")
                }
                (_, Entry::Occupied(_)) => (Reason::Differs, "the path has an older canary"),
                (_, Entry::Vacant(entry)) => {
                    entry.insert(Canary { ingress, backend });
                    continue;
                }
            };
            ingress.warn(
                reason,
                format!("the canary for `{}{}` receives no requests: {problem}", host.name, path.text),
            );
        }
    }
    canaries
}

impl Canary<'_> {
    /// Gives the canary its share of the `main` route, and returns the additional routes for headers and cookies.
    pub fn apply(
        &self,
        builder: &mut PartBuilder<'_>,
        main: &mut RouteSpec,
        options: &ServiceSpec,
    ) -> Result<Vec<RouteSpec>, Denial> {
        let ingress = self.ingress;
        let Some(stable) = main.service.clone() else { return Ok(Vec::new()) };
        if let Some(denial) = ingress.unsupported.first() {
            return Err(denial.clone());
        }
        if ingress.snippets.restricts_access() {
            return Err("a canary has no snippets of its own; add them to the main Ingress"
                .to_owned()
                .into());
        }
        if shared_policies(builder, ingress)?.iter().any(|name| !main.policies.contains(name)) {
            return Err(Denial::annotation(
                "gogate.dev/policies",
                "a canary has no policies of its own; add them to the main Ingress",
            ));
        }
        let canary = backends::add(
            builder,
            ingress,
            self.backend,
            backends::with_balancing(ingress, options.clone()),
        )?;
        // As in ingress-nginx, the main backend also receives the requests that select the canary by a header or cookie.
        if builder.lacks_endpoints(&canary) {
            return Ok(Vec::new());
        }
        let routes = self.selecting_routes(main, &stable, &canary);

        let total = ingress.number("canary-weight-total").unwrap_or(0).max(100);
        let weight = ingress.number("canary-weight").unwrap_or(0);
        if weight >= total {
            main.service = Some(canary);
        } else if weight > 0 {
            let shares = [stable, canary].into_iter().zip(scale_weights(&[total - weight, weight]));
            main.split = shares
                .map(|(service, weight)| ShareSpec {
                    service: Some(service),
                    weight: Some(weight),
                    ..ShareSpec::default()
                })
                .collect();
            main.service = None;
            if options.sticky.is_some() {
                ingress.warn(Reason::Differs, "`canary-weight` applies to each request despite `affinity`; use `canary-by-cookie` to keep a client on one version".into());
            }
        }
        Ok(routes)
    }

    /// The gateway ranks header conditions above cookie conditions, which is also the order of ingress-nginx.
    fn selecting_routes(&self, main: &RouteSpec, stable: &str, canary: &str) -> Vec<RouteSpec> {
        let mut routes = Vec::new();
        let mut add =
            |service: &str, select: fn(&mut MatchSpec) -> &mut Map<String>, name: &str, value: &str| {
                let mut route = RouteSpec { service: Some(service.to_owned()), ..main.clone() };
                select(route.r#match.get_or_insert_default()).insert(name.to_owned(), value.to_owned());
                routes.push(route);
            };
        if let Some(header) = self.ingress.text("canary-by-header") {
            match (self.ingress.text("canary-by-header-value"), self.ingress.text("canary-by-header-pattern"))
            {
                // In `headers`, an asterisk would accept every value.
                (Some("*"), _) => add(canary, |on| &mut on.headers_regex, header, r"\*"),
                (Some(value), _) => add(canary, |on| &mut on.headers, header, value),
                (None, Some(pattern)) => {
                    add(canary, |on| &mut on.headers_regex, header, &format!(".*(?:{pattern}).*"));
                }
                (None, None) => {
                    add(canary, |on| &mut on.headers, header, "always");
                    add(stable, |on| &mut on.headers, header, "never");
                }
            }
        }
        if let Some(cookie) = self.ingress.text("canary-by-cookie") {
            add(canary, |on| &mut on.cookies, cookie, "always");
            add(stable, |on| &mut on.cookies, cookie, "never");
        }
        routes
    }
}
