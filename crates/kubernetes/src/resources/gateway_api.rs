//! The specs of the Gateway API's resources, except for routes.
//!
//! Enumerations are kept as text, because later versions of the API may add values. An unknown value must be
//! reported in the object's status, which is impossible if the object cannot be parsed.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::{Deserialize, Serialize};

use super::{
    kind::Kind,
    object::{ObjectId, QualifiedName},
};

/// Declares structs that are parsed from camel-case JSON, and in which every field may be absent.
macro_rules! specs {
    ($($(#[$attribute:meta])* struct $Name:ident { $($(#[$field_attribute:meta])* $field:ident: $Type:ty),+ $(,)? })+) => {$(
        $(#[$attribute])*
        #[derive(Default, PartialEq, serde::Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(crate) struct $Name { $($(#[$field_attribute])* pub $field: $Type),+ }
    )+};
}
pub(super) use specs;

/// A reference to another object: a parent, a backend, a certificate or the target of a policy.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Reference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

impl Reference {
    /// Returns whether the `sectionName` and `port` of a parent reference admit `listener`.
    pub fn selects(&self, listener: &Listener) -> bool {
        self.section_name.as_ref().is_none_or(|name| *name == listener.name)
            && self.port.is_none_or(|port| port == listener.port)
    }

    pub fn to(id: &ObjectId) -> Self {
        Self {
            group: Some(id.kind.group().to_owned()),
            kind: Some(id.kind.name().to_owned()),
            namespace: Some(id.name.namespace.clone()),
            name: id.name.name.clone(),
            ..Self::default()
        }
    }

    /// Returns the referenced kind, or `None` if the controller does not know that kind.
    pub fn kind_or(&self, default: Kind) -> Option<Kind> {
        Kind::find(
            self.group.as_deref().unwrap_or(default.group()),
            self.kind.as_deref().unwrap_or(default.name()),
        )
    }

    /// Returns the referenced object, or `None` if the controller does not know its kind.
    pub fn target(&self, default_kind: Kind, default_namespace: &str) -> Option<ObjectId> {
        let name = QualifiedName::new(self.namespace.as_deref().unwrap_or(default_namespace), &self.name);
        Some(ObjectId { kind: self.kind_or(default_kind)?, name })
    }
}

specs! {
    struct GatewayClass { controller_name: String, parameters_ref: Option<Reference> }

    struct Gateway {
        gateway_class_name: String,
        listeners: Vec<Listener>,
        addresses: Vec<Address>,
        infrastructure: Infrastructure,
        allowed_listeners: AllowedAttachments,
        tls: GatewayTls,
    }
    struct Address { r#type: Option<String>, value: String }
    struct Infrastructure {
        labels: BTreeMap<String, String>,
        annotations: BTreeMap<String, String>,
        parameters_ref: Option<Reference>,
    }
    struct GatewayTls { backend: BackendTls, frontend: FrontendTls }
    struct BackendTls { client_certificate_ref: Option<Reference> }
    struct FrontendTls { default: FrontendSettings, per_port: Vec<FrontendPort> }
    struct FrontendPort { port: u16, tls: FrontendSettings }
    struct FrontendSettings { validation: Option<ClientValidation> }
    struct ClientValidation { ca_certificate_refs: Vec<Reference>, mode: String }

    struct ListenerSet { parent_ref: Reference, listeners: Vec<Listener> }
    struct Listener {
        name: String,
        hostname: String,
        port: u16,
        protocol: String,
        tls: ListenerTls,
        allowed_routes: AllowedAttachments,
    }
    struct ListenerTls { mode: String, certificate_refs: Vec<Reference> }
    struct AllowedAttachments { namespaces: NamespaceFilter, kinds: Vec<Reference> }
    struct NamespaceFilter { from: Option<String>, selector: Option<LabelSelector> }

    struct ReferenceGrant { from: Vec<Reference>, to: Vec<Reference> }

    struct BackendTlsPolicy { target_refs: Vec<Reference>, validation: BackendValidation }
    struct BackendValidation {
        ca_certificate_refs: Vec<Reference>,
        #[serde(rename = "wellKnownCACertificates")]
        well_known_ca_certificates: String,
        hostname: String,
        subject_alt_names: Vec<SubjectAltName>,
    }
    struct SubjectAltName { hostname: Option<String>, uri: Option<String> }
}

impl ClientValidation {
    pub fn is_insecure(&self) -> bool {
        self.mode == "AllowInsecureFallback"
    }
}

impl FrontendTls {
    pub fn validation_of_port(&self, port: u16) -> Option<&ClientValidation> {
        let specific = self.per_port.iter().find(|entry| entry.port == port);
        specific.map_or(&self.default, |entry| &entry.tls).validation.as_ref()
    }
}
