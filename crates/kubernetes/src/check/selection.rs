//! Selects the Ingresses to check, and assigns them to gogate within the snapshot.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::IngressClassSpec;
use kube::core::ObjectMeta;

use crate::{
    ingress::{INGRESS_CONTROLLER, class_name, is_default_class},
    resources::{Kind, ObjectId, QualifiedName, Snapshot, object::Object},
};

const ADOPTING_CLASS: &str = "gogate";

#[derive(Default)]
pub(super) struct Selection {
    pub checked: Vec<QualifiedName>,
    /// The classes that the checked Ingresses had.
    pub classes: BTreeSet<String>,
    /// The number of skipped Ingresses, by class.
    pub skipped: BTreeMap<String, usize>,
}

impl Selection {
    /// Moves the selected Ingresses to a class of gogate, and removes all other Ingresses.
    pub fn adopt(snapshot: &mut Snapshot, requested: &[String]) -> Self {
        let classes = std::mem::take(&mut snapshot.ingress_classes);
        let default =
            classes.values().find(|class| is_default_class(class)).map(|class| class.id.name.name.as_str());
        let is_selected = |name: &str| match classes
            .get(&QualifiedName::new("", name))
            .and_then(|class| class.spec.controller.as_deref())
        {
            _ if !requested.is_empty() => requested.iter().any(|class| class == name),
            Some(controller) => controller == INGRESS_CONTROLLER || controller.contains("ingress-nginx"),
            None => name.contains("nginx") || name.contains("gogate"),
        };
        let mut selection = Self::default();
        snapshot.ingresses.retain(|name, ingress| {
            let class = class_name(ingress).filter(|class| !class.is_empty()).or(default);
            if let Some(class) = class.filter(|class| !is_selected(class)) {
                *selection.skipped.entry(class.to_owned()).or_default() += 1;
                return false;
            }
            selection.classes.extend(class.map(str::to_owned));
            selection.checked.push(name.clone());
            ingress.spec.ingress_class_name = Some(ADOPTING_CLASS.into());
            true
        });
        let id = ObjectId { kind: Kind::IngressClass, name: QualifiedName::new("", ADOPTING_CLASS) };
        let spec =
            IngressClassSpec { controller: Some(INGRESS_CONTROLLER.into()), ..IngressClassSpec::default() };
        snapshot.ingress_classes.insert(id.name.clone(), Object::new(id, ObjectMeta::default(), spec));
        selection
    }
}
