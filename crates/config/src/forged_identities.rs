//! Warns if clients can send an identity header to a program through another service that has the same endpoint.
//!
//! The header is not removed there, because a second service is the way to let trusted callers send it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::{
    document::{Document, backends::written_addresses, identity::identity_flows},
    generated_name::is_generated,
    problem::Problem,
};

pub(crate) fn find_services_with_forgeable_headers(document: &Document) -> Vec<Problem> {
    let mut headers: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for flow in identity_flows(&document.routes, &document.listeners, &document.policies) {
        for service in flow.services.into_iter().filter(|name| !is_generated(name)) {
            headers.entry(service).or_default().extend(flow.headers.iter().map(|name| name.as_str()));
        }
    }
    let addresses = |service: &str| document.services.get(service).into_iter().flat_map(written_addresses);
    let mut receivers: HashMap<String, BTreeMap<&str, &str>> = HashMap::new();
    for (service, own) in headers.iter().filter(|(_, own)| !own.is_empty()) {
        for address in addresses(service) {
            receivers.entry(address).or_default().extend(own.iter().map(|header| (*header, *service)));
        }
    }
    let warning = |(service, own): (&&str, &BTreeSet<&str>)| {
        let mut at_addresses = addresses(service).filter_map(|address| receivers.get(&address)).flatten();
        let (header, other) = at_addresses.find(|(header, _)| !own.contains(*header))?;
        let problem = format!(
            "this service has an endpoint of `{other}`, which receives identities in `{header}`, and lets clients send that header"
        );
        let suggestion =
            format!("use `{other}` for these routes too, unless their clients may choose their identity");
        Some(Problem { path: format!("services.{service}"), ..Problem::general(problem, Some(suggestion)) })
    };
    headers.iter().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use crate::check::document_and_warnings;

    #[test]
    fn a_second_service_at_the_endpoint_of_a_service_with_identities_causes_a_warning() {
        for (port, policies, expected) in [(80, "", 1), (81, "", 0), (80, "login", 0)] {
            let text = format!(
                "services: {{ shop: {{ endpoints: ['10.0.0.1:80'] }}, slow: {{ endpoints: ['10.0.0.1:{port}'] }} }}
policies: {{ login: {{ jwt: {{ algorithms: [RS256], jwks_file: /keys.json, forward_claims: {{ sub: X-User }} }} }} }}
routes: [{{ name: account, match: {{ path: /account }}, service: shop, policies: [login] }}, {{ name: rest, service: slow, policies: [{policies}] }}]"
            );
            let (_, warnings) = document_and_warnings(&text).unwrap();
            let relevant =
                warnings.iter().filter(|warning| warning.problem.contains("identities in `x-user`"));
            assert_eq!(relevant.count(), expected, "{port} {policies}");
        }
    }
}
