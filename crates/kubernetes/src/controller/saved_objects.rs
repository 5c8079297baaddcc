//! Saves the objects of each watched namespace in a ConfigMap of the controller's own namespace.
//!
//! A team can remove the controller's Role from its namespace. A running controller then continues with the objects that it has read.
//! A controller that starts later loads these objects from the ConfigMap, so that it neither loses the team's routes and their
//! protections, nor has to hold back the changes of other teams.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
    time::Duration,
};

use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use k8s_openapi::{ByteString, api::core::v1::ConfigMap};
use kube::{
    Api,
    api::{Patch, PatchParams},
    core::{DynamicObject, ObjectMeta},
};
use serde::{Deserialize, Serialize};
use serde_json::{json, value::RawValue};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};
use tracing::warn;

use crate::{
    resources::{Kind, ObjectId, object::LAST_APPLIED_ANNOTATION},
    settings::Settings,
};

/// The key in the ConfigMap's `binaryData`.
const KEY: &str = "objects.json.gz";

/// A ConfigMap holds at most 1 MiB.
const COMPRESSED_BYTES_MAX: usize = 1000 * 1024;
const UNCOMPRESSED_BYTES_MAX: u64 = 256 << 20;

/// The minimum pause between two writes of a ConfigMap, which combines the changes of a deployment.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const REWRITE_INTERVAL: Duration = Duration::from_secs(60);
const FAILED_SAVE_DELAY: Duration = Duration::from_secs(10);

/// The content of one ConfigMap.
#[derive(Serialize, Deserialize)]
struct SavedNamespace<O> {
    /// The UID of the namespace. A namespace that was recreated under the same name has none of these objects.
    uid: String,
    /// The objects by the name of their kind. A kind that the controller could not list is absent.
    kinds: BTreeMap<String, Vec<O>>,
}

/// The UID of a namespace, and the kinds of which the controller knows all objects there.
pub(super) struct Coverage {
    pub uid: String,
    pub kinds: Vec<Kind>,
}

pub(super) struct SavedObjects {
    api: Api<ConfigMap>,
    name_prefix: String,
    /// The serialized objects of each watched namespace.
    namespaces: RefCell<BTreeMap<String, BTreeMap<ObjectId, Box<RawValue>>>>,
    /// The namespaces whose ConfigMap may be out of date.
    unsaved: RefCell<BTreeSet<String>>,
    has_unsaved: Notify,
}

impl SavedObjects {
    pub fn new(client: kube::Client, settings: &Settings, namespaces: &[String]) -> Self {
        Self {
            api: Api::namespaced(client, &settings.namespace),
            name_prefix: format!("{}-controller-", settings.name),
            namespaces: RefCell::new(namespaces.iter().map(|name| (name.clone(), BTreeMap::new())).collect()),
            unsaved: RefCell::default(),
            has_unsaved: Notify::new(),
        }
    }

    /// Returns whether objects of this kind are saved. The gateway has its own copy of the Secrets.
    pub fn covers(kind: Kind) -> bool {
        kind.is_namespaced() && !kind.is_read_by_name()
    }

    /// Returns the fields of an object on which a translation depends, or `None` if the object is not saved.
    pub fn serialize(&self, id: &ObjectId, object: &DynamicObject) -> Option<Box<RawValue>> {
        if !Self::covers(id.kind) || !self.namespaces.borrow().contains_key(&id.name.namespace) {
            return None;
        }
        if id.kind == Kind::EndpointSlice {
            // The other fields change with every Pod, and would take most of the space.
            let ObjectMeta { name, namespace, labels, .. } = &object.metadata;
            let endpoints = object.data["endpoints"].as_array().into_iter().flatten();
            let endpoints: Vec<_> = endpoints
                .map(|own| json!({ "addresses": own["addresses"], "conditions": own["conditions"], "zone": own["zone"] }))
                .collect();
            let metadata = json!({ "name": name, "namespace": namespace, "labels": labels });
            let slice =
                json!({ "metadata": metadata, "ports": object.data["ports"], "endpoints": endpoints });
            return serde_json::value::to_raw_value(&slice).ok();
        }
        let mut metadata =
            ObjectMeta { resource_version: None, managed_fields: None, ..object.metadata.clone() };
        metadata
            .annotations
            .iter_mut()
            .for_each(|annotations| _ = annotations.remove(LAST_APPLIED_ANNOTATION));
        serde_json::value::to_raw_value(&json!({ "metadata": metadata, "spec": object.data["spec"] })).ok()
    }

    /// Replaces the copy of an object, or removes the copy if `serialized` is `None`.
    pub fn record(&self, id: &ObjectId, serialized: Option<Box<RawValue>>) {
        if id.kind == Kind::Namespace {
            // The ConfigMap contains the namespace's UID, and is emptied when the namespace is deleted.
            return self.mark_unsaved(&id.name.name);
        }
        let mut namespaces = self.namespaces.borrow_mut();
        let Some(objects) = namespaces.get_mut(&id.name.namespace) else { return };
        if objects.get(id).map(|old| old.get()) == serialized.as_deref().map(RawValue::get) {
            return;
        }
        match serialized {
            Some(serialized) => objects.insert(id.clone(), serialized),
            None => objects.remove(id),
        };
        drop(namespaces);
        self.mark_unsaved(&id.name.namespace);
    }

    pub fn mark_unsaved(&self, namespace: &str) {
        if self.namespaces.borrow().contains_key(namespace) {
            self.unsaved.borrow_mut().insert(namespace.to_owned());
            self.has_unsaved.notify_one();
        }
    }

    /// Returns the saved objects of one kind, or `None` if there is no usable copy.
    ///
    /// # Errors
    /// Fails if the API server is unavailable, so that it is unknown whether a copy exists.
    pub async fn load(
        &self,
        kind: Kind,
        namespace: &str,
        uid: &str,
    ) -> kube::Result<Option<Vec<DynamicObject>>> {
        let config_map = match self.api.get(&self.config_map_name(namespace)).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => return Ok(None),
            result => result?,
        };
        let saved =
            config_map.binary_data.and_then(|mut data| data.remove(KEY)).and_then(|ByteString(bytes)| {
                let json = io::BufReader::new(GzDecoder::new(&bytes[..]).take(UNCOMPRESSED_BYTES_MAX));
                serde_json::from_reader::<_, SavedNamespace<DynamicObject>>(json).ok()
            });
        Ok(saved.filter(|saved| saved.uid == uid).and_then(|mut saved| saved.kinds.remove(kind.name())))
    }

    /// Keeps the ConfigMaps up to date. `coverage_of` returns `None` for a namespace that is deleted.
    pub async fn run(&self, coverage_of: impl Fn(&str) -> Option<Coverage>) {
        let (mut failing, mut rewrite_at) = (BTreeSet::new(), Instant::now());
        loop {
            // Another replica may have written the ConfigMaps before this term, and a deployment tool may empty them.
            if Instant::now() >= rewrite_at {
                self.unsaved.borrow_mut().extend(self.namespaces.borrow().keys().cloned());
                rewrite_at = Instant::now() + REWRITE_INTERVAL;
            }
            let mut pause = SAVE_INTERVAL;
            for namespace in self.unsaved.take() {
                let Err(error) = self.save(&namespace, coverage_of(&namespace)).await else {
                    failing.remove(&namespace);
                    continue;
                };
                self.mark_unsaved(&namespace);
                pause = FAILED_SAVE_DELAY;
                let config_map = self.config_map_name(&namespace);
                if failing.insert(namespace) {
                    warn!(
                        config_map,
                        %error,
                        "cannot save the objects of a watched namespace; create this ConfigMap in the controller's namespace, \
                         and grant the controller `get` and `patch` on it"
                    );
                }
            }
            sleep(pause).await;
            _ = timeout_at(rewrite_at, self.has_unsaved.notified()).await;
        }
    }

    async fn save(
        &self,
        namespace: &str,
        coverage: Option<Coverage>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let mut bytes = None;
        if let Some(mut coverage) = coverage {
            let complete = bytes.insert(self.compress(namespace, &coverage)?);
            if complete.len() > COMPRESSED_BYTES_MAX {
                // The gateway has its own copy of the endpoints that routes use.
                coverage.kinds.retain(|kind| *kind != Kind::EndpointSlice);
                bytes = Some(self.compress(namespace, &coverage)?);
            }
        }
        // The previous copy is removed in this case, because it may lack a protection that was added since.
        if bytes.take_if(|bytes| bytes.len() > COMPRESSED_BYTES_MAX).is_some() {
            warn!(namespace, "the objects of this namespace do not fit into a ConfigMap, and are not saved");
        }
        let patch = Patch::Merge(json!({ "binaryData": { KEY: bytes.map(ByteString) } }));
        self.api.patch(&self.config_map_name(namespace), &PatchParams::default(), &patch).await?;
        Ok(())
    }

    fn compress(&self, namespace: &str, Coverage { uid, kinds }: &Coverage) -> io::Result<Vec<u8>> {
        let namespaces = self.namespaces.borrow();
        let objects_of = |kind: Kind| {
            let objects = namespaces.get(namespace).into_iter().flatten();
            objects.filter(|(id, _)| id.kind == kind).map(|(_, object)| object).collect()
        };
        let kinds = kinds.iter().map(|kind| (kind.name().to_owned(), objects_of(*kind))).collect();
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        serde_json::to_writer(io::BufWriter::new(&mut encoder), &SavedNamespace { uid: uid.clone(), kinds })?;
        encoder.finish()
    }

    fn config_map_name(&self, namespace: &str) -> String {
        format!("{}{namespace}", self.name_prefix)
    }
}
