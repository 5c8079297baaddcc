//! Reads Kubernetes objects from YAML and JSON files.

use std::{
    error::Error,
    fs, io,
    path::{Path, PathBuf},
};

use kube::core::DynamicObject;
use serde_json::Value;

use crate::resources::{Kind, Snapshot};

/// The maximum number of YAML documents, nodes and events in a file. The defaults are too low for a large cluster.
const ITEMS_MAX: usize = 50_000_000;

pub(super) fn read(paths: &[PathBuf], namespace: Option<&str>) -> Result<Snapshot, String> {
    let mut reader = Reader { snapshot: Snapshot::default(), namespace };
    let mut pending: Vec<PathBuf> = paths.iter().rev().cloned().collect();
    while let Some(path) = pending.pop() {
        let outcome = if path.is_dir() {
            entries(&path).map(|entries| pending.extend(entries.into_iter().rev()))
        } else {
            reader.read_file(&path)
        };
        outcome.map_err(|error| format!("{}: {error}", path.display()))?;
    }
    // Otherwise, a failed `helm template` at the start of a pipeline would pass the check.
    if reader.snapshot.ingresses.is_empty() {
        return Err("the manifests contain no Ingress".into());
    }
    Ok(reader.snapshot)
}

/// Lists the manifests and subdirectories of a directory. Links to directories are skipped, because they can loop.
fn entries(directory: &Path) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        let is_manifest = path.is_file()
            && path
                .extension()
                .is_some_and(|extension| matches!(extension.to_str(), Some("yaml" | "yml" | "json")));
        if !entry.file_name().to_string_lossy().starts_with('.')
            && (is_manifest || entry.file_type()?.is_dir())
        {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

struct Reader<'a> {
    snapshot: Snapshot,
    namespace: Option<&'a str>,
}

impl Reader<'_> {
    fn read_file(&mut self, path: &Path) -> Result<(), Box<dyn Error>> {
        let text =
            if path == Path::new("-") { io::read_to_string(io::stdin())? } else { fs::read_to_string(path)? };
        // Charts often repeat a key, which kubectl tolerates. An excerpt in an error could reveal a Secret.
        let options = serde_saphyr::options! {
            duplicate_keys: serde_saphyr::DuplicateKeyPolicy::LastWins,
            with_snippet: false,
            budget: serde_saphyr::budget! { max_documents: ITEMS_MAX, max_nodes: ITEMS_MAX, max_events: ITEMS_MAX, },
        };
        let documents: Vec<Value> =
            serde_saphyr::from_str_multiple_with_options(text.trim_start_matches('\u{feff}'), options)?;
        Ok(documents.into_iter().try_for_each(|document| self.add(document))?)
    }

    fn add(&mut self, mut document: Value) -> Result<(), String> {
        let [version, kind] =
            ["apiVersion", "kind"].map(|key| document[key].as_str().unwrap_or_default().to_owned());
        if let Some(item_kind) = kind.strip_suffix("List")
            && let Value::Array(items) = document["items"].take()
        {
            return items.into_iter().try_for_each(|mut item| {
                // The API server omits the type from the items of a list such as IngressList.
                if let Some(fields) = item.as_object_mut() {
                    fields.entry("apiVersion").or_insert(version.as_str().into());
                    fields.entry("kind").or_insert(item_kind.into());
                }
                self.add(item)
            });
        }
        let name = format!("{kind} {}", document["metadata"]["name"].as_str().unwrap_or("without a name"));
        if kind == "Ingress"
            && matches!(version.as_str(), "" | "extensions/v1beta1" | "networking.k8s.io/v1beta1")
        {
            return Err(format!("{name}: `apiVersion` must be networking.k8s.io/v1"));
        }
        match Kind::find(version.split_once('/').map_or("", |(group, _)| group), &kind) {
            Some(kind @ (Kind::Ingress | Kind::IngressClass | Kind::Service)) => {
                self.insert(kind, document).map_err(|error| format!("{name}: {error}"))
            }
            // Secrets in a repository are often encrypted or placeholders, and then count as absent.
            Some(kind @ (Kind::Secret | Kind::ConfigMap)) => self.insert(kind, document).or(Ok(())),
            _ => Ok(()),
        }
    }

    fn insert(&mut self, kind: Kind, mut document: Value) -> serde_json::Result<()> {
        // The API server reads a null label or annotation as an empty string.
        for pointer in ["/metadata/labels", "/metadata/annotations"] {
            let fields = document.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten();
            fields.filter(|(_, value)| value.is_null()).for_each(|(_, value)| *value = "".into());
        }
        let mut object: DynamicObject = serde_json::from_value(document)?;
        object.metadata.namespace = object
            .metadata
            .namespace
            .filter(|namespace| !namespace.is_empty())
            .or(self.namespace.map(str::to_owned));
        self.snapshot.insert(kind, object).map(drop)
    }
}
