//! The `models` action, which selects a service by the language model that a request names.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use crate::{
    collect::CollectBTree,
    field::Field,
    kind::{
        BOOLEAN, FnParser, List, NAME, NestedSection, ValueSchema, fn_parser, list, nested_section,
        text_schema,
    },
    problem::shown,
    table::{Table, open, section},
};

section! {
    /// A service that can respond to the requests for a model.
    pub(crate) struct ModelTargetKeys => ModelTargetSpec {
        /// The name of the service.
        service: String = open(NAME).required("add service: with the name of one under `services`"),
        /// The service's name for the model; by default the name that the client has sent.
        model: Option<String> = open(MODEL_NAME),
        /// Whether a prompt that exceeds this target's context window goes to the next target.
        context_fallback: bool = open(BOOLEAN).or("false"),
    }
}

/// A service that can respond to the requests for a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelTarget {
    /// The name of the service.
    pub service: String,
    /// The service's name for the model; by default the name that the client has sent.
    pub model: Option<String>,
}

const MODELS_MAX: usize = 1000;
const TARGETS_MAX: usize = 16;
const MODEL_NAME_BYTES_MAX: usize = 256;

/// Parses the name of a model, such as `org/tiny:8b`.
pub(super) const MODEL_NAME: FnParser<String> =
    fn_parser(|field| check_model_name(field, field.text_as("the name of a model")?), text_schema);

const TARGET_LIST: List<NestedSection<ModelTargetKeys, ModelTargetKeys>> = list("targets", nested_section())
    .not_empty("the list is empty, so no service would respond", "add { service: NAME }");

/// Describes a route's `models`, which [`parse_models`] reads once the services are known.
pub(super) const MODELS: FnParser<()> =
    fn_parser(|_| Some(()), || json!({ "type": "object", "additionalProperties": TARGET_LIST.schema() }))
        .with_named_sections::<ModelTargetKeys>();

/// The language models of a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Models {
    targets: BTreeMap<String, Vec<ModelTarget>>,
    /// The services of all targets, without duplicates.
    services: Vec<String>,
    /// The targets that have `context_fallback`, by the name of the model.
    context_fallbacks: BTreeMap<String, Vec<ModelTarget>>,
}

impl Models {
    /// Returns the targets of each model, in the order in which they are tried.
    #[must_use]
    pub fn targets(&self) -> &BTreeMap<String, Vec<ModelTarget>> {
        &self.targets
    }

    /// Returns the services of all targets, without duplicates.
    #[must_use]
    pub fn services(&self) -> &[String] {
        &self.services
    }

    pub(super) fn services_mut(&mut self) -> &mut [String] {
        &mut self.services
    }

    /// Returns whether a prompt that is too long for this target of `model` goes to the next target.
    #[must_use]
    pub fn has_context_fallback(&self, model: &str, target: &ModelTarget) -> bool {
        self.context_fallbacks.get(model).is_some_and(|targets| targets.contains(target))
    }

    /// Removes the targets of a service that cannot run on this node. A model may be left without any target.
    pub fn remove_service(&mut self, service: &str) {
        self.services.retain(|own| own != service);
        for targets in self.targets.values_mut() {
            targets.retain(|target| target.service != service);
        }
    }
}

// === parsing and validation ===

/// Returns the name of a service if it is declared, and reports a problem at the field otherwise.
type ServiceCheck<'a> = dyn Fn(&Field<'_>, String) -> Option<String> + 'a;

pub(super) fn parse_models(field: &Field<'_>, check_service: &ServiceCheck<'_>) -> Option<Models> {
    let entries = field.string_keyed_entries("a mapping from the names of models to lists of targets")?;
    if entries.is_empty() {
        field.problem("there is no model", Some("add NAME: [{ service: NAME }]".into()));
    } else if entries.len() > MODELS_MAX {
        field.problem(format!("{} models are more than {MODELS_MAX}", entries.len()), None);
    }
    let models = entries.iter().filter_map(|(name, field)| {
        Some((check_model_name(field, name)?, parse_targets(field, check_service)?))
    });
    let (mut targets, mut context_fallbacks) = (BTreeMap::new(), BTreeMap::new());
    for (name, keys) in models {
        let to_target =
            |keys: &ModelTargetKeys| ModelTarget { service: keys.service.clone(), model: keys.model.clone() };
        context_fallbacks
            .insert(name.clone(), keys.iter().filter(|own| own.context_fallback).map(to_target).collect());
        targets.insert(name, keys.iter().map(to_target).collect::<Vec<_>>());
    }
    let services: BTreeSet<_> = targets.values().flatten().map(|own| own.service.clone()).collect_btree();
    Some(Models { targets, services: services.into_iter().collect(), context_fallbacks })
}

fn parse_targets(field: &Field<'_>, check_service: &ServiceCheck<'_>) -> Option<Vec<ModelTargetKeys>> {
    let items = TARGET_LIST.items(field)?;
    if items.len() > TARGETS_MAX {
        field.problem(format!("{} targets are more than {TARGETS_MAX}", items.len()), None);
    }
    let parse = |item: &Field<'_>| {
        let target = ModelTargetKeys::of(item)?;
        check_service(&item.child("service")?, target.service.clone())?;
        Some(target)
    };
    Some(items.iter().filter_map(parse).collect())
}

/// Accepts only names that need no escaping in JSON, so that the proxy can write them into a body as they are.
fn check_model_name(field: &Field<'_>, name: &str) -> Option<String> {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\');
    if (1..=MODEL_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Some(name.to_owned());
    }
    let rule = format!("use 1 to {MODEL_NAME_BYTES_MAX} visible ASCII characters other than `\"` and `\\`");
    field.problem(format!("`{}` cannot be the name of a model", shown(name)), Some(rule));
    None
}
