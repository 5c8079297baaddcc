//! The `check` command, which reports what would change if gogate served the Ingresses of ingress-nginx.
//!
//! The command runs the controller's own translation, and writes nothing to Kubernetes or to a gateway.

mod cluster;
mod manifests;
mod report;
mod selection;

use std::{
    collections::BTreeSet,
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use self::{cluster::Cluster, report::Report, selection::Selection};
use crate::{
    ingress::class_name,
    resources::{QualifiedName, Snapshot},
    settings::Settings,
    translate::{Translation, Translator},
};

/// The options of the `check` command.
#[derive(Debug, clap::Args)]
pub struct CheckOptions {
    /// Files or directories with manifests, or - for standard input. Without any, the current cluster is read
    #[arg(value_name = "FILE|DIR|-")]
    pub paths: Vec<PathBuf>,
    /// Read only this namespace of the cluster. For manifests, the namespace of objects that specify none
    #[arg(long, short)]
    pub namespace: Option<String>,
    /// Check the Ingresses of these classes, instead of those of ingress-nginx and gogate
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub class: Vec<String>,
}

/// Prints the report. The exit code is 1 if an Ingress would be denied, and 2 if the input cannot be read.
pub async fn run(options: CheckOptions) -> ExitCode {
    let outcome = check(&options).await.and_then(|report| match write!(io::stdout(), "{report}") {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(format!("cannot write the report: {error}"))
        }
        _ => Ok(ExitCode::from(u8::from(report.has_denials()))),
    });
    outcome.unwrap_or_else(|problem| {
        eprintln!("error: {problem}");
        ExitCode::from(2)
    })
}

async fn check(options: &CheckOptions) -> Result<Report, String> {
    let namespace = options.namespace.as_deref();
    let cluster = if options.paths.is_empty() { Some(Cluster::connect().await?) } else { None };
    let mut snapshot = match &cluster {
        Some(cluster) => cluster.list(namespace).await?,
        None => manifests::read(&options.paths, namespace)?,
    };
    let is_used = |class: &str| snapshot.ingresses.values().any(|ingress| class_name(ingress) == Some(class));
    if let Some(class) = options.class.iter().find(|class| {
        !is_used(class) && !snapshot.ingress_classes.contains_key(&QualifiedName::new("", class))
    }) {
        return Err(format!("no Ingress has the class `{class}`; check the value of --class"));
    }
    let selection = Selection::adopt(&mut snapshot, &options.class);
    let mut translation = translate(&snapshot)?;
    if let Some(cluster) = &cluster {
        // Reading one Secret can reveal a reference to another.
        let mut requested = BTreeSet::new();
        while !translation.part.referenced.is_subset(&requested) {
            for id in translation.part.referenced.difference(&requested) {
                cluster.read(id, &mut snapshot).await?;
            }
            requested.append(&mut translation.part.referenced);
            translation = translate(&snapshot)?;
        }
    }
    Ok(Report::new(selection, translation.feedback.warnings, cluster.is_some()))
}

/// Translates the Ingresses on the assumption that the gateway document has all policies that they name.
fn translate(snapshot: &Snapshot) -> Result<Translation, String> {
    let lists =
        snapshot.ingresses.values().filter_map(|ingress| ingress.annotations.get("gogate.dev/policies"));
    let names = lists.flat_map(|list| list.split(',')).map(str::trim);
    let shared_policies =
        names.filter(|name| gogate_config::check_name(name).is_ok()).map(str::to_owned).collect();
    Translator { snapshot, settings: &Settings::default(), shared_policies: &shared_policies }
        .translate_offline()
}
