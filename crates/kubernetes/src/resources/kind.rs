//! The table of resource kinds, with their API groups and versions.

use kube::core::{ApiResource, GroupVersionKind};

/// The API group of the Gateway API.
pub const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";

macro_rules! kinds {
    ($($Variant:ident: $name:literal, $plural:literal, $group:expr, $version:literal;)+) => {
        /// A kind of Kubernetes resource that the controller reads.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $(#[doc = concat!("The kind `", $name, "`.")] $Variant,)+
        }

        impl Kind {
            pub(crate) const ALL: &[Self] = &[$(Self::$Variant),+];

            /// Returns the name that manifests use in `kind`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$Variant => $name),+ }
            }

            pub(crate) fn group(self) -> &'static str {
                match self { $(Self::$Variant => $group),+ }
            }

            pub(crate) fn api_resource(self) -> ApiResource {
                let (version, plural) = match self { $(Self::$Variant => ($version, $plural)),+ };
                ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(self.group(), version, self.name()), plural)
            }
        }
    };
}

kinds! {
    Namespace: "Namespace", "namespaces", "", "v1";
    Service: "Service", "services", "", "v1";
    Secret: "Secret", "secrets", "", "v1";
    ConfigMap: "ConfigMap", "configmaps", "", "v1";
    EndpointSlice: "EndpointSlice", "endpointslices", "discovery.k8s.io", "v1";
    IngressClass: "IngressClass", "ingressclasses", "networking.k8s.io", "v1";
    Ingress: "Ingress", "ingresses", "networking.k8s.io", "v1";
    GatewayClass: "GatewayClass", "gatewayclasses", GATEWAY_GROUP, "v1";
    Gateway: "Gateway", "gateways", GATEWAY_GROUP, "v1";
    ListenerSet: "ListenerSet", "listenersets", GATEWAY_GROUP, "v1";
    HttpRoute: "HTTPRoute", "httproutes", GATEWAY_GROUP, "v1";
    GrpcRoute: "GRPCRoute", "grpcroutes", GATEWAY_GROUP, "v1";
    TlsRoute: "TLSRoute", "tlsroutes", GATEWAY_GROUP, "v1";
    TcpRoute: "TCPRoute", "tcproutes", GATEWAY_GROUP, "v1";
    ReferenceGrant: "ReferenceGrant", "referencegrants", GATEWAY_GROUP, "v1beta1";
    BackendTlsPolicy: "BackendTLSPolicy", "backendtlspolicies", GATEWAY_GROUP, "v1";
    UdpRoute: "UDPRoute", "udproutes", GATEWAY_GROUP, "v1";
}

impl Kind {
    /// Finds a kind by its API group and name. The core group is the empty string.
    #[must_use]
    pub fn find(group: &str, name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name && kind.group() == group)
    }

    pub(crate) fn is_namespaced(self) -> bool {
        !matches!(self, Self::Namespace | Self::IngressClass | Self::GatewayClass)
    }

    /// Returns whether the controller works without the permission for this kind. Other objects do not depend on such a kind,
    /// whereas a missing BackendTLSPolicy, for example, would send their requests without encryption.
    pub(crate) fn is_optional(self) -> bool {
        matches!(self, Self::GrpcRoute | Self::TlsRoute | Self::TcpRoute | Self::UdpRoute | Self::ListenerSet)
    }

    /// Returns whether objects of this kind are read only when another object refers to them.
    pub(crate) fn is_read_by_name(self) -> bool {
        matches!(self, Self::Secret | Self::ConfigMap)
    }
}
