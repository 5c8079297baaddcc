//! Accepts GatewayClasses, and lists the supported features in their status.

use std::collections::HashSet;

use crate::{
    resources::Snapshot,
    status::{Condition, Failure, Feedback, GATEWAY_CONTROLLER, StatusDetails},
};

/// The Gateway API requires alphabetical order. The conformance suite selects its tests from this list.
const FEATURES: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetry",
    "HTTPRouteRetryBackendTimeout",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
];

/// Returns the names of the classes whose Gateways this controller serves.
pub(super) fn accept_classes<'a>(snapshot: &'a Snapshot, feedback: &mut Feedback) -> HashSet<&'a str> {
    let mut accepted = HashSet::new();
    for class in
        snapshot.gateway_classes.values().filter(|class| class.spec.controller_name == GATEWAY_CONTROLLER)
    {
        let failure = class.spec.parameters_ref.as_ref().map(|_| unsupported_parameters());
        if failure.is_none() {
            accepted.insert(class.id.name.name.as_str());
        }
        let conditions = vec![Condition::unless("Accepted", failure.as_ref())];
        feedback.set_status(class, StatusDetails::GatewayClass { conditions, features: FEATURES });
    }
    accepted
}

pub(super) fn unsupported_parameters() -> Failure {
    Failure::new("InvalidParameters", "gogate has no parameters resource; remove `parametersRef`")
}
