//! TLS certificates: `/v1/certificates`.

use std::collections::BTreeMap;

use crate::macros::{requests, responses};

requests! {
    /// A certificate to import.
    pub struct CertificateWithKey {
        /// The certificate in PEM, followed by the certificates of its issuers.
        pub cert: String,
        /// The private key in PEM.
        pub key: String,
    }
}

responses! {
    /// A certificate of the gateway document.
    pub struct Certificate => v1::Certificate {
        pub name: String,
        pub domains: Vec<String>,
        /// The earliest expiry on any node. Null if no node has the certificate.
        #[schemars(extend("format" = "date-time"))]
        pub not_after: Option<String>,
        pub source: String,
        #[schemars(extend("enum" = ["active", "pending", "failing"]))]
        pub state: String,
        /// The reason why the last ACME order for the certificate failed, and how to resolve it.
        pub error: Option<String>,
        /// The time of the next attempt to order the certificate from the CA.
        #[schemars(extend("format" = "date-time"))]
        pub next_attempt: Option<String>,
        /// The CA that issued the certificate.
        pub directory: Option<String>,
        pub nodes: BTreeMap<String, NodeCertificate>,
    }

    pub struct NodeCertificate => v1::NodeCertificate {
        #[schemars(extend("format" = "date-time"))]
        pub not_after: Option<String>,
        /// The reason why clients cannot use the certificate on this node, now or soon.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub problem: String,
    }

    pub struct ImportedCertificate {
        pub domains: Vec<String>,
        #[schemars(extend("format" = "date-time"))]
        pub not_after: String,
    }
}
