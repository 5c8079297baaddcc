//! Warns about policies that cannot take effect on a route with `models`, and about timeouts that are too short for a model.

use http::header;

use crate::{
    document::{Action, BodyMode, Document, PolicyKind, Timeouts},
    problem::Problem,
};

/// Returns the problem of a policy on such a route, and its remedy.
fn problem_of(kind: &PolicyKind, has_user: bool) -> Option<(&'static str, &'static str)> {
    match kind {
        PolicyKind::Cache(_) => Some((
            "caches nothing, because each response of a model is new",
            "remove the policy from this route",
        )),
        PolicyKind::ForwardAuth(_) | PolicyKind::ExtAuthz(_)
            if !has_user && kind.service_user_header().is_none() =>
        {
            Some((
                "names no user, so all of its users can read each other's stored responses",
                "list a header such as X-User in `response_headers` or `identity_headers`",
            ))
        }
        PolicyKind::ExtProc(own) if own.response_body == BodyMode::Buffered && own.max_body <= 1 << 20 => {
            Some((
                "withholds each stream until it ends, and a response above `max_body` fails but is still charged; 1 MiB holds about 3,500 streamed tokens",
                "set `response_body: streamed`, or raise `max_body`",
            ))
        }
        PolicyKind::RequestHeaders(edit) => edit.set.iter().chain(&edit.add).find_map(|(name, _)| {
            if name == header::HOST {
                return Some((
                    "cannot set `Host`, because each target has its own",
                    "set `provider.host` in the service",
                ));
            }
            ["authorization", "x-api-key", "api-key", "x-goog-api-key"].contains(&name.as_str()).then_some((
                "cannot set a key, because every target would receive that key",
                "set `provider.key` in the service",
            ))
        }),
        _ => None,
    }
}

pub(crate) fn find_ineffective_policies(document: &Document) -> impl Iterator<Item = Problem> {
    let routes =
        document.routes.iter().enumerate().filter(|(_, route)| matches!(route.action, Action::Models(_)));
    routes.flat_map(move |(index, route)| {
        let mut kinds =
            route.policies.iter().filter_map(|name| document.policies.get(name)).flat_map(|own| &own.kinds);
        let has_user = kinds.any(|kind| match kind {
            PolicyKind::ForwardAuth(_) | PolicyKind::ExtAuthz(_) => kind.service_user_header().is_some(),
            _ => kind.effects().identifies_caller,
        });
        route.policies.iter().filter_map(move |name| {
            let (problem, remedy) =
                document.policies.get(name)?.kinds.iter().find_map(|kind| problem_of(kind, has_user))?;
            let problem = format!("on the route `{}`, the policy `{name}` {problem}", route.name);
            Some(Problem {
                path: format!("routes[{index}].policies"),
                ..Problem::general(problem, Some(remedy.into()))
            })
        })
    })
}

/// Reports the services of each route that have the default `timeouts.request`. The providers' SDKs wait ten
/// times as long.
pub(crate) fn find_default_timeouts(document: &Document) -> impl Iterator<Item = Problem> {
    document.routes.iter().enumerate().filter_map(|(index, route)| {
        let Action::Models(models) = &route.action else { return None };
        let has_default = |name: &&String| {
            let (own, default) = (document.services.get(*name).map(|service| &service.timeouts), Timeouts::default());
            own.is_some_and(|own| own.request == default.request && route.timeout.is_none())
        };
        let services: Vec<_> = models.services().iter().filter(has_default).map(|name| format!("`{name}`")).collect();
        let problem = format!(
            "a model of {} may think for only the default of 60 s; a slower response is lost, but still charged",
            services.join(" or ")
        );
        let remedy = "set the service's timeout, as in `timeouts: { request: 10m }`";
        (!services.is_empty()).then(|| Problem { path: format!("routes[{index}].models"), ..Problem::general(problem, Some(remedy.into())) })
    })
}
