//! `gogate backends`: shows the health of every endpoint as observed by each node.

use gogate_api::{self as api, internal as operations};

use super::{
    CliError, Format,
    client::Client,
    fetch::{Request, fetch},
    output::{Table, or_dash, printable, show},
};

/// Prints the endpoints of `service`, or of all services if it is `None`.
pub(super) async fn run(client: &Client, output: Format, service: Option<&str>) -> Result<(), CliError> {
    let call = Request::new(operations::backends::LIST, []).optional("service", service);
    let (backends, value) = fetch(client, &call).await?;
    show(output, &value, || endpoints_table(&backends))?;
    if backends.services.iter().all(|service| service.endpoints.is_empty()) {
        eprintln!("there are no endpoints");
    }
    for service in backends.services.iter().filter(|service| service.lacks_endpoints()) {
        eprintln!("service {} has no endpoint, and requests are routed to it", printable(&service.name));
    }
    for service in backends.services.iter().filter(|service| service.waiting > 0) {
        eprintln!(
            "service {} has requests that wait for an endpoint: {}",
            printable(&service.name),
            service.waiting
        );
    }
    if backends.omitted > 0 {
        let api::Backends { omitted, omitted_failing, .. } = &backends;
        eprintln!(
            "{omitted} more endpoints are not listed, {omitted_failing} of them failing: name a service"
        );
    }
    if !backends.missing.is_empty() {
        eprintln!(
            "no response from {}: their endpoint states are not shown",
            printable(&backends.missing.join(", "))
        );
    }
    Ok(())
}

/// Builds one row per endpoint and group of nodes that agree on its state. Failing endpoints come first.
fn endpoints_table(backends: &api::Backends) -> Table {
    let mut table =
        Table::new(&["SERVICE", "ENDPOINT", "NODES", "HEALTH", "BREAKER", "SINCE", "LAST ERROR", "AT"]);
    let services = backends.services.iter();
    let mut endpoints: Vec<_> = services
        .flat_map(|service| service.endpoints.iter().map(move |endpoint| (service, endpoint)))
        .collect();
    endpoints.sort_by_key(|(_, endpoint)| !endpoint.is_failing());
    for (service, endpoint) in endpoints {
        let groups = endpoint.state_groups();
        for api::StateGroup { nodes, state } in &groups {
            table.row([
                service.name.clone(),
                endpoint.address.clone(),
                if groups.len() == 1 && backends.missing.is_empty() { "all".into() } else { nodes.join(",") },
                state.health(),
                or_dash(&state.breaker),
                or_dash(&state.since),
                or_dash(&state.last_error),
                or_dash(&state.last_error_at),
            ]);
        }
    }
    table
}
