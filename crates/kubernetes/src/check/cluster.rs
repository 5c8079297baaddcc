//! Reads Ingresses and the objects that they reference from a cluster.

use kube::{Api, Client, api::ListParams, core::DynamicObject};

use crate::resources::{Kind, ObjectId, Snapshot};

const PAGE_SIZE: u32 = 500;

pub(super) struct Cluster(Client);

impl Cluster {
    pub async fn connect() -> Result<Self, String> {
        let client = Client::try_default().await;
        client.map(Self).map_err(|error| {
            format!("cannot find a cluster; set KUBECONFIG, or name files with manifests: {error}")
        })
    }

    pub async fn list(&self, namespace: Option<&str>) -> Result<Snapshot, String> {
        let mut snapshot = Snapshot::default();
        for kind in [Kind::IngressClass, Kind::Ingress, Kind::Service] {
            let api = self.api(kind, namespace);
            let mut parameters = ListParams::default().limit(PAGE_SIZE);
            loop {
                let page = api
                    .list(&parameters)
                    .await
                    .map_err(|error| format!("cannot list the kind {}: {error}", kind.name()))?;
                page.items.into_iter().try_for_each(|object| insert(&mut snapshot, kind, object))?;
                parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
                if parameters.continue_token.is_none() {
                    break;
                }
            }
        }
        Ok(snapshot)
    }

    /// Adds one object to the snapshot, if the object exists.
    pub async fn read(&self, id: &ObjectId, snapshot: &mut Snapshot) -> Result<(), String> {
        let object = self.api(id.kind, Some(&id.name.namespace)).get_opt(&id.name.name).await;
        let advice =
            "to check without Secrets, pipe `kubectl get ingresses,services -A -o yaml` into `check -`";
        let object = object.map_err(|error| format!("cannot read {id}: {error}; {advice}"))?;
        object.map_or(Ok(()), |object| insert(snapshot, id.kind, object))
    }

    fn api(&self, kind: Kind, namespace: Option<&str>) -> Api<DynamicObject> {
        match namespace.filter(|_| kind.is_namespaced()) {
            Some(namespace) => Api::namespaced_with(self.0.clone(), namespace, &kind.api_resource()),
            None => Api::all_with(self.0.clone(), &kind.api_resource()),
        }
    }
}

fn insert(snapshot: &mut Snapshot, kind: Kind, object: DynamicObject) -> Result<(), String> {
    let id = ObjectId::of(kind, &object);
    snapshot.insert(kind, object).map(drop).map_err(|error| format!("{id}: {error}"))
}
