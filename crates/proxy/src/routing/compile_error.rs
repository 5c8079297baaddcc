//! The reasons why a node cannot run a valid document.

use std::path::PathBuf;

use gogate_config::{
    document::{HostPattern, declared_name},
    problem::Cause,
};

/// Why a document cannot be compiled.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CompileError {
    /// An endpoint's address cannot be parsed.
    #[error("service {service}: endpoint {address:?} is not host:port")]
    Endpoint {
        /// The service's name.
        service: String,
        /// The address as written.
        address: String,
    },
    /// A route names a listener that does not exist.
    #[error("route {route}: there is no listener {listener:?}")]
    Listener {
        /// The route's name.
        route: String,
        /// The unknown listener name.
        listener: String,
    },
    /// A host's regular expressions cannot be compiled into one automaton.
    #[error("the path_regex expressions of a host: {0}")]
    Expressions(String),
    /// A certificate cannot be used on this node.
    #[error("certificate {certificate}: {reason}")]
    Certificate {
        /// The certificate's name.
        certificate: String,
        /// The error message, including the file name.
        reason: String,
    },
    /// A listener's client CA bundle cannot be loaded on this node.
    #[error("listener {listener}: {reason}")]
    ListenerTls {
        /// The entry of `server_names` that is at fault, or `None` if the listener's own settings are.
        server_name: Option<HostPattern>,
        /// The listener's name.
        listener: String,
        /// The error message, including the file name.
        reason: String,
    },
    /// A service's TLS configuration cannot be loaded on this node.
    #[error("service {service}: {reason}")]
    ServiceTls {
        /// The service's name.
        service: String,
        /// The error message, including the file name.
        reason: String,
    },
    /// A policy's file cannot be used on this node.
    #[error("policy {policy}: {reason}")]
    Policy {
        /// The policy's name.
        policy: String,
        /// The error page files that failed to load, if any.
        pages: Vec<PathBuf>,
        /// The error message, including the file name.
        reason: String,
    },
}

impl CompileError {
    /// Returns the entry of the document that is at fault.
    #[doc(hidden)]
    pub fn to_cause(&self) -> Cause {
        let entry = match self {
            Self::Endpoint { service, .. } | Self::ServiceTls { service, .. } => {
                Some(format!("services.{}", declared_name(service)))
            }
            Self::Listener { route, .. } => Some(format!("routes.{route}")),
            Self::Certificate { certificate, .. } => Some(format!("certificates.{certificate}")),
            Self::ListenerTls { listener, .. } => Some(format!("listeners.{listener}")),
            Self::Policy { policy, .. } => Some(format!("policies.{policy}")),
            Self::Expressions(_) => None,
        };
        Cause::CannotRun { entry }
    }
}
