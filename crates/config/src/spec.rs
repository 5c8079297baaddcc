//! The gateway document as a value that programs build, validate and write.
//!
//! A spec holds what an operator would write: no defaults are applied, and values with a syntax of their own, such as durations, are
//! strings. A field that is `None`, or an empty list or mapping, is omitted. Secrets are plain strings, so do not log a spec.
//!
//! ```
//! use gogate_config::spec::{DocumentSpec, RouteSpec, ServiceSpec};
//!
//! let mut spec = DocumentSpec::default();
//! spec.routes.push(RouteSpec { name: Some("all".into()), service: Some("api".into()), ..RouteSpec::default() });
//! assert_eq!(spec.validate().unwrap_err()[0].path, "routes[0].service");
//!
//! spec.services.insert("api".into(), ServiceSpec::default());
//! assert!(spec.validate().is_ok());
//! assert!(spec.to_yaml().contains("- { name: all, service: api }"));
//! ```

mod writer;

use super::{Problem, check, document::Document, merge, spec_value::ToYaml};

pub use super::{
    document::{
        DocumentSpec,
        acme::{AcmeSpec, ExternalAccountSpec, OnDemandSpec},
        action::{MirrorSpec, RespondSpec},
        auth::{ApiKeyItemSpec, ApiKeySpec, BasicAuthSpec, ForwardAuthSpec},
        budget::{BudgetRefSpec, BudgetSpec},
        cache::CacheSpec,
        canary::CanarySpec,
        compress::CompressSpec,
        cors::CorsSpec,
        dns01::DnsSolverSpec,
        error_service::ErrorServiceSpec,
        extension::{ExtAuthzSpec, ExtProcSpec},
        fastcgi::FastCgiSpec,
        files::FilesSpec,
        health_check::HealthCheckSpec,
        jwt::JwtSpec,
        limits::LimitsSpec,
        listener::{ConnectionRateSpec, ListenerSpec},
        models::ModelTargetSpec,
        oidc::OidcSpec,
        plan::PlanSpec,
        policy::{
            BufferSpec, ErrorPageSpec, HeaderEditSpec, PolicySpec, ReplacePathSpec, ReplaceValueSpec,
            RequestIdSpec,
        },
        provider::ProviderSpec,
        redirect::RedirectSpec,
        resource_metadata::ResourceMetadataSpec,
        retries::RetriesSpec,
        route::RouteSpec,
        route_match::{ExclusionSpec, MatchSpec},
        server_names::ServerNameSpec,
        service::{
            CircuitBreakerSpec, DiscoverSpec, EndpointSpec, OutlierSpec, PoolSpec, ServiceSpec, StickySpec,
            TimeoutsSpec,
        },
        split::{ShareSpec, StreamShareSpec},
        subset::SubsetSpec,
        tls::{CertificateSpec, ListenerTlsSpec, ServiceTlsSpec},
        trusted_proxy::TrustedProxySpec,
    },
    spec_value::{Credential, Map, Shorthand, Size},
};
pub use writer::one_line;

impl DocumentSpec {
    /// Validates the document by the same rules as [`check::document`].
    ///
    /// # Errors
    /// Returns every problem with its key path and suggestion. Line numbers are 0, because there is no text.
    pub fn validate(&self) -> Result<Document, Vec<Problem>> {
        check::validate_yaml_tree(&self.to_node())
    }

    /// Converts the document to JSON, which the admin API accepts as well as YAML.
    #[must_use]
    pub fn to_json(&self) -> serde_json::Value {
        merge::yaml_to_json(&self.to_node())
    }

    /// Writes the document as YAML.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        self.to_commented_yaml(&[], &|_| None)
    }

    /// Writes the document as YAML below the comment lines in `header`. `route_comment` receives the index of each route and may
    /// return a comment for the line above that route.
    #[must_use]
    pub fn to_commented_yaml(
        &self,
        header: &[String],
        route_comment: &dyn Fn(usize) -> Option<String>,
    ) -> String {
        writer::format_document(&self.to_value(), header, route_comment)
    }
}
