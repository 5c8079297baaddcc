//! `gogate route`: shows, creates and deletes the routes of the current document.

use clap::Subcommand;
use gogate_api::{self as api, internal as operations};
use gogate_config::problem::nearest;
use serde_json::Value;

use super::{
    CliError, Format,
    client::Client,
    config::{
        change::{join_names, promoted_canaries},
        document_entry::{Entry, NewEntry, Section},
    },
    connection::Access,
    fetch::{Request, fetch},
    output::{Table, cell, printable, show, text_or_dash},
};

#[derive(Subcommand)]
pub(super) enum Route {
    /// List the routes with their hosts, paths, targets and policies
    List,
    /// Show the conditions, target and policies of one route
    Get {
        /// Name of the route
        name: String,
    },
    /// Add a route to the gateway document, or replace the route of this name
    Create(NewEntry),
    /// Remove a route from the gateway document
    Delete(Entry),
}

impl Route {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::List | Self::Get { .. } => Access::Read,
            Self::Create(entry) => entry.access(),
            Self::Delete(entry) => entry.access(),
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::List => print_routes(client, output, None).await,
            Self::Get { name } => print_routes(client, output, Some(name)).await,
            Self::Create(entry) => entry.create(client, output, Section::Routes).await,
            Self::Delete(entry) => entry.delete(client, output, Section::Routes).await,
        }
    }
}

/// Prints the route `name`, or all routes.
async fn print_routes(client: &Client, output: Format, name: Option<String>) -> Result<(), CliError> {
    let (api::Routes { routes, .. }, json) =
        fetch(client, &Request::new(operations::routes::LIST, [])).await?;
    let Some(name) = name else {
        show(output, &json, || overview(routes))?;
        point_to_canaries(client, output, None).await;
        return Ok(());
    };
    let Some(index) = routes.iter().position(|route| route.name == name) else {
        let hint = match nearest(&name, routes.iter().map(|route| route.name.as_str())) {
            Some(near) => format!("did you mean `{near}`?"),
            None => "see `gogate route list`".to_owned(),
        };
        return Err(CliError::Failed(printable(&format!("there is no route `{name}`: {hint}"))));
    };
    let route = &json["routes"][index];
    show(output, route, || details(route))?;
    let copies =
        routes.iter().filter(|own| own.name != name && gogate_config::written_name(&own.name) == name);
    let hosts: Vec<_> = copies.filter_map(|own| own.host.as_deref()).collect();
    if !hosts.is_empty() {
        eprintln!("note: the route also lists {}", printable(&join_names(&hosts)));
    }
    point_to_canaries(client, output, Some(&name)).await;
    Ok(())
}

/// Names the routes that a promoted release serves, because the tables show the services of the document.
async fn point_to_canaries(client: &Client, output: Format, only: Option<&str>) {
    if output != Format::Table {
        return;
    }
    let promoted = promoted_canaries(client).await;
    let routes: Vec<&str> = promoted
        .iter()
        .map(|own| own.route.as_str())
        .filter(|route| only.is_none_or(|only| only == *route))
        .collect();
    if !routes.is_empty() {
        let routes = printable(&join_names(&routes));
        eprintln!(
            "note: `gogate canary list` shows the promoted release that has replaced the service of {routes}"
        );
    }
}

fn overview(routes: Vec<api::Route>) -> Table {
    let mut table = Table::new(&["NAME", "HOST", "PATH", "METHODS", "TARGET", "POLICIES"]);
    for route in routes {
        let prefix = route.path_prefix.map(|prefix| format!("{}/*", prefix.trim_end_matches('/')));
        let path = route.path.or(prefix).or(route.path_regex.map(|regex| format!("~ {regex}")));
        let [host, path] = [route.host, path].map(|condition| condition.unwrap_or_else(|| "*".into()));
        let [methods, services, policies] =
            [route.methods, route.services, route.policies].map(|names| text_or_dash(&names.join(",")));
        let models: Vec<_> = route.models.into_keys().collect();
        let models = (!models.is_empty()).then(|| format!("models {}", models.join(",")));
        let target = route
            .status
            .map(|status| format!("status {status}"))
            .or(route.files)
            .or(models)
            .unwrap_or(services);
        table.row([route.name, host, path, methods, target, policies]);
    }
    table
}

fn details(route: &Value) -> Table {
    let mut fields: Vec<_> =
        route.as_object().into_iter().flatten().map(|(key, value)| [key.clone(), cell(value)]).collect();
    fields.sort_by_key(|[key, _]| key != "name");
    let mut table = Table::new(&["KEY", "VALUE"]);
    fields.into_iter().filter(|[_, value]| !value.is_empty()).for_each(|field| table.row(field));
    table
}
