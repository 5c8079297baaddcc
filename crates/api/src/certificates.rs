//! TLS certificates: `/v1/certificates`.

use std::collections::BTreeMap;

use crate::macros::{requests, responses};

pub mod operations {
    use super::{AcmeAccount, Certificate, ExportedCertificate, ImportedCertificate};
    use crate::operation::Operation;

    pub const LIST: Operation<Vec<Certificate>> = Operation::new("GET", "/v1/certificates");
    pub const IMPORT: Operation<ImportedCertificate> = Operation::new("POST", "/v1/certificates");
    pub const RENEW: Operation<Certificate, 1> = Operation::new("POST", "/v1/certificates/{name}/renew");
    pub const EXPORT: Operation<ExportedCertificate, 1> =
        Operation::new("POST", "/v1/certificates/{name}/export");
    pub const LIST_ACCOUNTS: Operation<Vec<AcmeAccount>> = Operation::new("GET", "/v1/acme-accounts");
    pub const IMPORT_ACCOUNT: Operation<AcmeAccount> = Operation::new("POST", "/v1/acme-accounts");
    pub const INTERNAL_CA: Operation<String> = Operation::new("GET", "/v1/internal-ca");
}

requests! {
    /// A certificate to import.
    pub struct CertificateWithKey {
        /// The certificate in PEM, followed by the certificates of its issuers.
        pub cert: String,
        /// The private key in PEM.
        pub key: String,
    }

    /// An existing ACME account to import.
    pub struct AcmeAccountKey <= v1::ImportAcmeAccountRequest {
        /// The name of a certificate whose `acme` settings select the CA and the account to replace.
        pub certificate: String,
        /// The account's private key, in PEM or as an RSA JSON Web Key.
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

    /// A certificate with its private key.
    pub struct ExportedCertificate => v1::ExportedCertificate {
        /// The certificate in PEM, followed by the certificates of its issuers.
        pub cert: String,
        /// The private key in PEM.
        pub key: String,
    }

    /// An account of the cluster at a CA.
    pub struct AcmeAccount => v1::AcmeAccount {
        pub directory: String,
        /// The account's URL, as needed for `accounturi` in a CAA record.
        pub url: String,
        /// The `email` setting when the account was stored. Null if there was none, or release 0.3.0 stored the account.
        pub email: Option<String>,
        /// The thumbprint of the account's public key (RFC 7638).
        pub thumbprint: String,
    }

    pub struct ImportedCertificate {
        pub domains: Vec<String>,
        #[schemars(extend("format" = "date-time"))]
        pub not_after: String,
    }
}
