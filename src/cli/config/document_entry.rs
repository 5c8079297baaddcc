//! `create` and `delete` for the resources that are entries of the gateway document, such as routes.
//!
//! Both commands send a patch of one part, as `gogate config patch` does.

use std::path::PathBuf;

use clap::Args;
use gogate_api::{self as api, internal as operations};
use gogate_config::{Problem, named_parts::DEFAULT_PART};
use serde_json::{Value, json};

use super::{
    change::RedactedDocument,
    change_options::CallOptions,
    impact, print_apply_result,
    requests::{brief, get_document_call, patch_call},
    submit_change,
};
use crate::cli::{
    CliError, Format,
    client::{Client, Error},
    connection::Access,
    document_file::{failure, parse_part_name},
    fetch::{self, Request, get, parse},
    output::printable,
};

/// A section of the gateway document that has commands of its own.
#[derive(Clone, Copy)]
pub(in crate::cli) enum Section {
    Routes,
    Budgets,
    Certificates,
}

impl Section {
    fn key(self) -> &'static str {
        match self {
            Self::Routes => "routes",
            Self::Budgets => "budgets",
            Self::Certificates => "certificates",
        }
    }
}

#[derive(Args)]
pub(in crate::cli) struct Entry {
    /// Name of the entry in the gateway document
    name: String,
    /// The part of the document that has the entry
    #[arg(long, value_name = "NAME", value_parser = parse_part_name, default_value = DEFAULT_PART)]
    part: String,
    /// Validate the result and show its impact on requests, without applying it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Args)]
pub(in crate::cli) struct NewEntry {
    #[command(flatten)]
    entry: Entry,
    /// YAML or JSON with the keys of this one entry; `-` reads the standard input
    file: PathBuf,
}

impl Entry {
    pub(in crate::cli) fn access(&self) -> Access {
        if self.dry_run { Access::Read } else { Access::Change }
    }

    pub(in crate::cli) async fn delete(
        self,
        client: &Client,
        output: Format,
        section: Section,
    ) -> Result<(), CliError> {
        // A patch ignores an unknown name, but the user must not believe that the entry is gone.
        if !self.exists(client, section).await? {
            let addition = match section {
                Section::Certificates => {
                    "; an on-demand certificate ends when the `ask` URL denies its name at `gogate certificate renew`"
                }
                Section::Routes | Section::Budgets => "",
            };
            return Err(CliError::Failed(format!(
                "the part `{}` has no `{}` in its {}: check the name and --part with `gogate config get`{addition}",
                self.part,
                printable(&self.name),
                section.key()
            )));
        }
        let patch = json!({ "remove": { section.key(): [self.name] } });
        print_apply_result(output, &self.submit(client, section, &patch).await?)
    }

    async fn exists(&self, client: &Client, section: Section) -> Result<bool, CliError> {
        let part = match fetch::text(client, &brief(get_document_call(Some(&self.part), None, false, false)))
            .await
        {
            Err(Error::Refused { status: 404, .. }) => return Ok(false),
            part => part?,
        };
        Ok(RedactedDocument::parse(&part).is_some_and(|part| part.has_entry(section.key(), &self.name)))
    }

    async fn submit(&self, client: &Client, section: Section, patch: &Value) -> Result<Value, CliError> {
        let mut call = self.options.add_to(patch_call(&self.part, patch.to_string(), self.dry_run));
        if let Section::Routes = section {
            call = impact::request_with(call);
        }
        Ok(submit_change(client, &call, None).await?)
    }
}

impl NewEntry {
    pub(in crate::cli) fn access(&self) -> Access {
        self.entry.access()
    }

    pub(in crate::cli) async fn create(
        self,
        client: &Client,
        output: Format,
        section: Section,
    ) -> Result<(), CliError> {
        let entries = self.read_entries(section).map_err(|problem| failure(&self.file, &[problem]))?;
        let replaced = match section {
            Section::Routes => find_route(client, &self.entry.name).await,
            Section::Budgets | Section::Certificates => None,
        };
        let result =
            self.entry.submit(client, section, &json!({ "set": { section.key(): entries } })).await?;
        // The impact covers only recent requests, so it can miss that a route loses its authentication.
        if let Some(api::Route { name, policies, .. }) = replaced
            && parse::<api::Applied>(&result)?.changed
        {
            let policies = if policies.is_empty() { "none".to_owned() } else { policies.join(", ") };
            let note = format!("this replaces the existing route `{name}` (its policies: {policies})");
            eprintln!("note: {}", printable(&note));
        }
        print_apply_result(output, &result)
    }

    /// Returns the content of `section` with only this entry.
    fn read_entries(&self, section: Section) -> Result<Value, Problem> {
        let name = self.entry.name.as_str();
        let text = gogate_config::to_json(&gogate_config::read_argument(&self.file)?)?;
        let Ok(Value::Object(mut keys)) = serde_json::from_str(&text) else {
            return Err(Problem::general("expected a mapping with the keys of one entry", None));
        };
        let Section::Routes = section else { return Ok(json!({ name: keys })) };
        if keys.insert("name".into(), name.into()).is_some_and(|own| own != name) {
            let suggestion = "remove `name` from the file".to_owned();
            return Err(Problem::general("`name` differs from the name in the command", Some(suggestion)));
        }
        Ok(json!([keys]))
    }
}

/// Returns `None` if the route does not exist, or if the routes cannot be read.
async fn find_route(client: &Client, name: &str) -> Option<api::Route> {
    let api::Routes { routes, .. } = get(client, &Request::new(operations::routes::LIST, [])).await.ok()?;
    routes.into_iter().find(|route| route.name == name)
}
