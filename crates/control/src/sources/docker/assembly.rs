//! Copies translated routes, with their services, policies and budgets, into the generated configuration, under
//! names that are unique among all hosts.

use std::collections::BTreeSet;

use gogate_config::{
    docker::ENDING,
    spec::{BudgetSpec, DocumentSpec, Map, PolicySpec, RespondSpec, RouteSpec, SubsetSpec},
};

use super::{
    names::{RULES_METADATA_KEY, document_name, noop_service_name},
    routers::{Action, Router, ServiceTarget, Step},
    service_options,
    translation::RouteOrigin,
};

/// The names that have been assigned so far.
#[derive(Default)]
pub(super) struct Assembler {
    route_names: BTreeSet<String>,
    policies: Map<PolicySpec>,
    budgets: Map<BudgetSpec>,
}

pub(super) fn host_of(route: &RouteSpec) -> Option<&str> {
    route.r#match.as_ref()?.host.as_deref()
}

/// Returns candidate names for a generated route, policy or rate limit, in order of preference.
fn candidate_names<'n>(name: &'n str, other: &'n str) -> impl Iterator<Item = String> + 'n {
    let longer = (1..).map(move |number| match number {
        1 => format!("{}-{}{ENDING}", document_name(name), document_name(other)),
        _ => format!("{}-{}-{number}{ENDING}", document_name(name), document_name(other)),
    });
    [format!("{}{ENDING}", document_name(name))].into_iter().chain(longer)
}

impl Assembler {
    /// Adds a route to `target`, and copies the entries that it uses from `source`.
    pub(super) fn add_route(
        &mut self,
        target: &mut DocumentSpec,
        mut route: RouteSpec,
        origin: &RouteOrigin,
        router: Option<&Router<'_>>,
        source: &DocumentSpec,
    ) {
        let router_name = router.map_or("others", |router| router.name);
        let name = candidate_names(router_name, host_of(&route).unwrap_or("any"))
            .find(|name| self.route_names.insert(name.clone()));
        route.name = name;
        if route.service.take_if(|service| *service == noop_service_name()).is_some() {
            // Respond with 418, like Traefik's `noop@internal` service. The status is set only after
            // translation, because the translator would strip the policies, such as `forwardAuth`, from a
            // route that always returns an error.
            route.respond = Some(RespondSpec { status: Some(418), ..Default::default() });
        }
        if let Some(Router { action: Action::Forward { service, steps }, .. }) = router {
            if route.service.is_some() {
                copy_service(target, service, source);
                let metadata =
                    service.rules_hash.map(|hash| [(RULES_METADATA_KEY.to_owned(), hash.to_owned())].into());
                route.subset = metadata.map(|metadata| SubsetSpec { metadata, ..Default::default() });
            }
            if let Some(Step::Errors(_, _, pages)) = steps.last() {
                copy_service(target, pages, source);
            }
        }
        for (index, name) in route.policies.iter_mut().enumerate() {
            if !origin.external_policies.contains(&index) {
                *name = self.copy_policy(target, name, router_name, source);
            }
        }
        target.routes.push(route);
    }

    /// Copies a policy with its rate limit and the service that it calls. Returns the name of the copy.
    fn copy_policy(
        &mut self,
        target: &mut DocumentSpec,
        name: &str,
        router: &str,
        source: &DocumentSpec,
    ) -> String {
        let mut policy = source.policies[name].clone();
        if let Some(name) = policy.rate_limit.as_mut().and_then(|limit| limit.budget.as_mut()) {
            let budget = &source.budgets[&*name];
            *name = insert_under_unique_name(&mut self.budgets, name, router, budget.clone());
            target.budgets.insert(name.clone(), budget.clone());
        }
        if let Some(service) = policy.forward_auth.as_ref().and_then(|auth| auth.service.as_ref()) {
            target.services.insert(service.clone(), source.services[service].clone());
        }
        // A service of another part needs a placeholder for validation, which its declaration then replaces.
        if let Some(service) = policy.error_service.as_ref().and_then(|pages| pages.service.clone()) {
            target.services.entry(service).or_default();
        }
        let name = insert_under_unique_name(&mut self.policies, name, router, policy.clone());
        target.policies.insert(name.clone(), policy);
        name
    }
}

fn copy_service(target: &mut DocumentSpec, service: &ServiceTarget<'_>, source: &DocumentSpec) {
    let (Some(declared), Some(mut spec)) = (service.declared, source.services.get(&service.name).cloned())
    else {
        return;
    };
    spec.health_check = service_options::health_check(&declared.options);
    spec.balance = service.has_weights.then(|| "weighted_round_robin".to_owned());
    if let Some(sticky) = &mut spec.sticky {
        service_options::set_cookie_attributes(sticky, &declared.options);
    }
    target.services.insert(service.name.clone(), spec);
}

/// Inserts a value under the first candidate name that is unused or already holds an equal value, and returns that name.
fn insert_under_unique_name<T: PartialEq>(
    section: &mut Map<T>,
    hint: &str,
    router: &str,
    value: T,
) -> String {
    let fits = |name: &String| section.get(name).is_none_or(|existing| *existing == value);
    let name = candidate_names(hint, router).find(fits).unwrap_or_default();
    section.insert(name.clone(), value);
    name
}
