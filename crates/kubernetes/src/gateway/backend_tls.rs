//! Applies BackendTLSPolicies to backends, and reports their status.

use std::collections::{BTreeMap, HashMap};

use gogate_config::spec::ServiceTlsSpec;

use super::references::resolve_ca_bundle;
use crate::{
    part::{Backend, PartBuilder},
    resources::{
        Kind, ObjectId, QualifiedName, Snapshot,
        gateway_api::{BackendTlsPolicy, Reference},
        object::{Object, oldest_first},
    },
    status::{Condition, Failure, Feedback, ParentStatus, StatusDetails},
};

/// The Gateway API's limit for `status.ancestors`.
const ANCESTORS_MAX: usize = 16;

/// A Service, and optionally the name of one of its ports.
type PolicyTarget<'a> = (QualifiedName, Option<&'a str>);

pub(super) struct BackendTlsPolicies<'a> {
    snapshot: &'a Snapshot,
    /// The policies of each target, oldest first.
    by_target: HashMap<PolicyTarget<'a>, Vec<&'a Object<BackendTlsPolicy>>>,
    /// The policies that name a port which the Service does not have, by that Service.
    unattached: HashMap<QualifiedName, Vec<(&'a ObjectId, Failure)>>,
    /// The conditions of each policy, by the Gateways whose routes use its target.
    conditions: HashMap<&'a ObjectId, BTreeMap<&'a ObjectId, Vec<Condition>>>,
    /// How often a policy has applied to a backend.
    pub uses: usize,
}

impl<'a> BackendTlsPolicies<'a> {
    pub fn new(snapshot: &'a Snapshot) -> Self {
        let (mut by_target, mut unattached) = (HashMap::<_, Vec<_>>::new(), HashMap::<_, Vec<_>>::new());
        for policy in oldest_first(snapshot.backend_tls_policies.values()) {
            for target in policy
                .spec
                .target_refs
                .iter()
                .filter(|target| target.kind_or(Kind::Service) == Some(Kind::Service))
            {
                let service = QualifiedName::new(policy.namespace(), &target.name);
                if let Some(failure) = missing_port(snapshot, &service, target) {
                    unattached.entry(service).or_default().push((&policy.id, failure));
                    continue;
                }
                by_target.entry((service, target.section_name.as_deref())).or_default().push(policy);
            }
        }
        Self { snapshot, by_target, unattached, conditions: HashMap::new(), uses: 0 }
    }

    /// Returns the TLS settings of a backend, or `None` if no policy targets the backend. If the policy is
    /// invalid, the backend must receive no traffic, because that traffic would be unencrypted.
    pub fn settings(
        &mut self,
        builder: &mut PartBuilder<'_>,
        gateway: &'a ObjectId,
        backend: Backend<'a>,
    ) -> Result<Option<ServiceTlsSpec>, Failure> {
        for (policy, failure) in self.unattached.get(backend.service).into_iter().flatten() {
            self.uses += 1;
            let conditions =
                || ["Accepted", "ResolvedRefs"].map(|name| Condition::unless(name, Some(failure))).into();
            self.conditions.entry(policy).or_default().entry(gateway).or_insert_with(conditions);
        }
        let find = |port| self.by_target.get(&(backend.service.clone(), port));
        let policies = find(backend.port.name.as_deref()).or_else(|| find(None));
        let Some((&winner, losers)) = policies.and_then(|policies| policies.split_first()) else {
            return Ok(None);
        };
        self.uses += 1;
        for &loser in losers {
            let conflict = Failure::new("Conflicted", format!("the older {} has the same target", winner.id));
            self.conditions
                .entry(&loser.id)
                .or_default()
                .entry(gateway)
                .or_insert(vec![Condition::unless("Accepted", Some(&conflict))]);
        }
        let settings = translate_policy(builder, winner);
        let refusal =
            settings.as_ref().err().map(|failure| Failure::new("NoValidCACertificate", &failure.message));
        let invalid_reference = settings.as_ref().map_or_else(Some, |(_, invalid)| invalid.as_ref());
        let other_target = self.unattached.values().flatten().filter(|(policy, _)| **policy == winner.id);
        let invalid_target = other_target.map(|(_, failure)| failure).min_by_key(|failure| &failure.message);
        let conditions = vec![
            Condition::unless("Accepted", refusal.as_ref()),
            Condition::unless("ResolvedRefs", invalid_reference.or(invalid_target)),
        ];
        self.conditions.entry(&winner.id).or_default().insert(gateway, conditions);
        settings.map(|(settings, _)| Some(settings))
    }

    pub fn report(mut self, feedback: &mut Feedback) {
        for policy in self.snapshot.backend_tls_policies.values() {
            let gateways = self.conditions.remove(&policy.id).into_iter().flatten().take(ANCESTORS_MAX);
            let ancestors = gateways
                .map(|(gateway, conditions)| ParentStatus { parent: Reference::to(gateway), conditions });
            feedback.set_status(policy, StatusDetails::Policy { ancestors: ancestors.collect() });
        }
    }
}

/// Returns a failure if the Service exists, but has no port with the name that `target` gives.
fn missing_port(snapshot: &Snapshot, service: &QualifiedName, target: &Reference) -> Option<Failure> {
    let (name, object) = target.section_name.as_ref().zip(snapshot.services.get(service))?;
    let is_missing = object.spec.ports.iter().flatten().all(|port| port.name.as_ref() != Some(name));
    is_missing.then(|| {
        let message = format!("Service {service} has no port named `{name}`, so this policy does not encrypt its requests; correct `sectionName`");
        Failure::new("TargetNotFound", message)
    })
}

/// Returns the settings, and the problem of a CA reference that they leave out.
fn translate_policy(
    builder: &mut PartBuilder<'_>,
    policy: &Object<BackendTlsPolicy>,
) -> Result<(ServiceTlsSpec, Option<Failure>), Failure> {
    let validation = &policy.spec.validation;
    let (ca_file, invalid_reference) = if validation.well_known_ca_certificates == "System" {
        (None, None)
    } else {
        let bundle = resolve_ca_bundle(builder, &policy.id, &validation.ca_certificate_refs, "InvalidKind")?;
        (Some(bundle.stored), bundle.invalid_reference)
    };
    let settings = ServiceTlsSpec {
        server_name: Some(validation.hostname.clone()),
        subject_alt_names: validation
            .subject_alt_names
            .iter()
            .filter_map(|name| name.hostname.as_ref().or(name.uri.as_ref()).cloned())
            .collect(),
        ca_file,
        ..ServiceTlsSpec::default()
    };
    Ok((settings, invalid_reference))
}
