//! Drives an ACME order from its recorded state to the certificate chain (RFC 8555, section 7.4).
//!
//! Each step depends on the status that the CA reports, so that any leader can resume the order. The order's
//! URL and key are saved before the next step, and challenge responses are published before the CA is asked
//! to validate them.

use std::{net::IpAddr, time::Duration};

use gogate_config::{
    document::{Acme, Challenge, DnsSolver},
    pem,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use serde_json::{Value, json};
use tokio::time::sleep;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{
    dns01::{Dns01, TXT_RECORDS_MAX},
    failure::{FailureKind, OrderFailure, quote},
    keys,
    protocol::{
        account_key::base64url,
        client::{Account, Client, Reply},
        messages::{AuthorizationObject, ChallengeObject, OrderObject, Status},
    },
    record::{ChallengeAnswer, Order, StoredRecord},
};

/// The initial interval for polling an order.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// When the poll interval grows beyond this, the attempt ends and a later attempt resumes the order.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(3);
const ALTERNATE_CHAINS_MAX: usize = 8;
/// The only profile in which Let's Encrypt issues for IP addresses.
const IP_ADDRESS_PROFILE: &str = "shortlived";

pub(super) struct OrderContext<'a> {
    pub(super) dns01: &'a Dns01,
    pub(super) name: &'a str,
    pub(super) acme: &'a Acme,
    pub(super) client: &'a Client<'a>,
    pub(super) account: &'a Account,
    /// The permitted challenge types, in order of preference.
    pub(super) challenges: &'a [Challenge],
    /// The identifier of the certificate being replaced, if the CA supports renewal information (ARI).
    pub(super) replaces: Option<String>,
    /// Whether the current certificate expires soon. If so, validation proceeds even if a node lacks the
    /// challenge response.
    pub(super) is_urgent: bool,
    pub(super) stored: &'a mut StoredRecord,
}

pub(super) enum OrderProgress {
    /// The chain and key in PEM, and the Unix time by the CA's clock.
    Issued { chain: String, key: String, ca_now: i64 },
    /// The CA is still validating or signing.
    Waiting { retry_after: Option<i64> },
}

/// The challenge that was selected for a pending authorization.
struct SelectedChallenge {
    kind: Challenge,
    object: ChallengeObject,
    domain: String,
}

impl OrderContext<'_> {
    /// Advances the order until it is complete or the CA needs more time.
    pub(super) async fn advance(mut self) -> Result<OrderProgress, OrderFailure> {
        if self.order().url.is_empty() {
            let placed = self.place_order().await?;
            let starts_over = self.stored.record.is_requested || self.stored.record.refusals > 0;
            if starts_over && self.cancel_inherited_validations(&placed).await {
                self.place_order().await?;
            }
        }
        let Order { url, key, waiting_since, .. } = self.order().clone();
        let mut interval = if waiting_since.is_some() { Duration::MAX } else { POLL_INTERVAL_MIN };
        let (mut reply, mut is_validating, mut has_finalized) = (self.fetch(&url).await?, false, false);
        loop {
            let order: OrderObject = reply.json()?;
            self.order().is_finalized = matches!(order.status, Status::Processing | Status::Valid);
            match order.status {
                Status::Pending if !is_validating => {
                    self.start_validation(&order).await?;
                    is_validating = true;
                }
                Status::Ready if !has_finalized => {
                    reply = self.finalize(&order.finalize, &key).await?;
                    (interval, has_finalized) = (POLL_INTERVAL_MIN, true);
                }
                Status::Pending | Status::Ready | Status::Processing => {
                    let retry_after = reply.retry_after();
                    let requested = Duration::from_secs(retry_after.unwrap_or(0).max(0).unsigned_abs());
                    // Poll once even after a long `Retry-After`, because most orders are ready within
                    // seconds.
                    if interval > POLL_INTERVAL_MAX {
                        return Ok(OrderProgress::Waiting { retry_after });
                    }
                    interval = interval.max(requested).min(POLL_INTERVAL_MAX);
                    sleep(interval).await;
                    interval = interval * 3 / 2;
                    reply = self.fetch(&url).await?;
                }
                Status::Valid => {
                    let url = order
                        .certificate
                        .ok_or_else(|| OrderFailure::no_response("it sent no certificate"))?;
                    let chain = self.download_chain(&url).await?;
                    return Ok(OrderProgress::Issued { chain, key, ca_now: self.client.now() });
                }
                Status::Invalid => return Err(self.fetch_failure_reason(&order).await),
            }
        }
    }

    fn order(&mut self) -> &mut Order {
        self.stored.record.order.get_or_insert_default()
    }

    async fn save(&mut self) -> Result<(), OrderFailure> {
        Ok(self.stored.save(self.client.environment).await?)
    }

    async fn fetch(&self, url: &str) -> Result<Reply, OrderFailure> {
        self.client.post(self.account, url, None).await
    }

    async fn place_order(&mut self) -> Result<Reply, OrderFailure> {
        let key = keys::generate(self.acme.key_type).await?.serialize_pem();
        *self.order() = Order {
            directory: self.client.url.to_owned(),
            domains: self.acme.domains.clone(),
            key,
            ..Order::default()
        };
        // Store the order before sending it, so that a full store is detected before the CA has created an
        // order.
        self.save().await?;
        let reply = loop {
            let payload = self.new_order_payload();
            let is_replacement = self.replaces.take().is_some();
            match self.client.post(self.account, &self.client.directory.new_order, Some(&payload)).await {
                // Retry without `replaces`. CAs reject it with various statuses if they do not know the old
                // certificate, if it belongs to another account, or if an abandoned order has already named
                // it.
                Err(
                    OrderFailure { kind: FailureKind::Refused | FailureKind::Unauthorized, .. }
                    | OrderFailure { kind: FailureKind::ServerError, retry_after: None, .. },
                ) if is_replacement => {}
                reply => break reply?,
            }
        };
        self.order().url = reply.location()?;
        self.save().await?;
        tracing::info!(certificate = self.name, directory = self.client.url, "a certificate was ordered");
        Ok(reply)
    }

    /// Deactivates the validations that are already running in a new order, and returns whether there were
    /// any. Some CAs reuse a pending order or authorization, so the new order would hang like the abandoned
    /// order.
    async fn cancel_inherited_validations(&self, placed: &Reply) -> bool {
        let urls = placed.json::<OrderObject>().map(|order| order.authorizations).unwrap_or_default();
        let (payload, mut has_cancelled) = (json!({ "status": "deactivated" }), false);
        for url in urls.iter().take(self.acme.domains.len()) {
            let Ok(authorization) =
                self.fetch(url).await.and_then(|reply| reply.json::<AuthorizationObject>())
            else {
                break;
            };
            let has_begun = authorization
                .challenges
                .iter()
                .any(|one| one.status != Status::Pending || one.error.is_some());
            if authorization.status == Status::Pending && has_begun {
                has_cancelled |= self.client.post(self.account, url, Some(&payload)).await.is_ok();
            }
        }
        has_cancelled
    }

    fn new_order_payload(&self) -> Value {
        let identifier = |name: &String| {
            let kind = if name.parse::<IpAddr>().is_ok() { "ip" } else { "dns" };
            json!({ "type": kind, "value": name })
        };
        let mut payload =
            json!({ "identifiers": self.acme.names_to_order().iter().map(identifier).collect::<Value>() });
        for (member, value) in [("profile", self.profile()), ("replaces", self.replaces.as_deref())] {
            if let Some(value) = value {
                payload[member] = value.into();
            }
        }
        payload
    }

    /// Returns the profile to request. Profile names differ between CAs, so the fallback CA only gets a name
    /// that it offers.
    fn profile(&self) -> Option<&str> {
        let configured = self.acme.profile.as_deref();
        let is_required = configured.is_some() && self.acme.directories()[0].to_string() == self.client.url;
        let profile = configured.or(self.acme.first_address().map(|_| IP_ADDRESS_PROFILE));
        profile.filter(|name| is_required || self.client.directory.has_profile(name))
    }

    async fn finalize(&mut self, url: &str, key: &str) -> Result<Reply, OrderFailure> {
        let mut params = CertificateParams::new(self.acme.names_to_order())?;
        params.distinguished_name = DistinguishedName::new();
        let payload = json!({ "csr": base64url(params.serialize_request(&KeyPair::from_pem(key)?)?.der()) });
        let reply = self.client.post(self.account, url, Some(&payload)).await;
        self.order().is_finalized = !reply.as_ref().is_err_and(OrderFailure::is_permanent);
        reply
    }

    /// Downloads the preferred chain, or the default chain if the CA does not offer it.
    async fn download_chain(&self, url: &str) -> Result<String, OrderFailure> {
        let reply = self.fetch(url).await?;
        let default = String::from_utf8_lossy(&reply.body).into_owned();
        let Some(root) = self.acme.preferred_chain.as_ref().filter(|root| !has_root(&default, root)) else {
            return Ok(default);
        };
        for url in reply.alternate_links().iter().take(ALTERNATE_CHAINS_MAX) {
            let chain = match self.fetch(url).await {
                Ok(reply) => String::from_utf8_lossy(&reply.body).into_owned(),
                // Retry once, because the default chain would otherwise be served until the next renewal.
                Err(failure) if !failure.is_permanent() && self.stored.record.failures == 0 => {
                    return Err(failure);
                }
                Err(_) => continue,
            };
            if has_root(&chain, root) {
                return Ok(chain);
            }
        }
        tracing::warn!(
            certificate = self.name,
            preferred_chain = root,
            "the preferred chain is not available; using the CA's default chain"
        );
        Ok(default)
    }

    /// Publishes the challenge responses on all live nodes or in DNS, then asks the CA to validate the
    /// pending challenges.
    async fn start_validation(&mut self, order: &OrderObject) -> Result<(), OrderFailure> {
        let mut selected = self.select_challenges(order).await?;
        let thumbprint = self.account.key.thumbprint();
        let answers: Vec<ChallengeAnswer> = selected.iter().map(|one| one.answer(&thumbprint)).collect();
        selected.retain(|one| one.object.status == Status::Pending);
        let published = &mut self.order().answers;
        if !answers.iter().all(|answer| published.contains(answer)) {
            *published = answers;
            self.save().await?;
        } else if selected.is_empty() {
            return Ok(());
        }
        match &self.acme.dns {
            Some(solver) => self.publish_in_dns(solver).await?,
            None => self.wait_for_nodes().await?,
        }
        for challenge in &selected {
            self.trigger(challenge).await?;
        }
        Ok(())
    }

    async fn trigger(
        &self,
        SelectedChallenge { kind, object, domain }: &SelectedChallenge,
    ) -> Result<(), OrderFailure> {
        let object: ChallengeObject =
            match self.client.post(self.account, &object.url, Some(&json!({}))).await {
                Ok(reply) => reply.json()?,
                // A refusal is harmless if the previous leader has started the validation meanwhile.
                Err(failure) if failure.kind == FailureKind::Refused => {
                    let object: ChallengeObject = self.fetch(&object.url).await?.json()?;
                    Some(object).filter(|object| object.status != Status::Pending).ok_or(failure)?
                }
                Err(failure) => return Err(failure),
            };
        // Some CAs report a failed validation only in the challenge, and leave the order pending.
        object.error.map_or(Ok(()), |problem| Err(OrderFailure::from_challenge(&problem, *kind, domain)))
    }

    async fn wait_for_nodes(&self) -> Result<(), OrderFailure> {
        let behind = self.client.environment.nodes_behind(self.name, self.stored.revision).await;
        if behind.is_empty() || self.is_urgent {
            return Ok(());
        }
        let reason = format!(
            "the CA was not asked to check, because {} cannot answer its challenge: see `gogate cluster status`",
            behind.join(", ")
        );
        Err(OrderFailure::new(FailureKind::ChallengeNotPublished, reason))
    }

    /// Publishes the challenge responses in DNS. The TXT records are saved first, so that any leader can
    /// remove them.
    async fn publish_in_dns(&mut self, solver: &DnsSolver) -> Result<(), OrderFailure> {
        let failed = |reason: String| OrderFailure::new(FailureKind::ChallengeNotPublished, reason);
        let mut records = Vec::new();
        for answer in self.order().answers.clone() {
            records.push(
                self.dns01.locate(solver, &answer.domain, &answer.key_authorization).await.map_err(failed)?,
            );
        }
        let tracked = &mut self.stored.record.txt_records;
        tracked.retain(|record| !records.contains(record));
        *tracked = records.iter().chain(&*tracked).take(TXT_RECORDS_MAX).cloned().collect();
        self.save().await?;
        self.dns01.publish(solver, &records, self.stored.record.refusals).await.map_err(failed)
    }

    /// Selects a challenge for each pending authorization. Fails if a validation has failed.
    async fn select_challenges(&self, order: &OrderObject) -> Result<Vec<SelectedChallenge>, OrderFailure> {
        if order.authorizations.len() > self.acme.domains.len() {
            return Err(OrderFailure::refused("the CA wants more domains proven than were ordered"));
        }
        let mut selected = Vec::new();
        for url in &order.authorizations {
            let authorization: AuthorizationObject = self.fetch(url).await?.json()?;
            if let Some(failure) = self.validation_failure(&authorization) {
                return Err(failure);
            }
            match authorization.status {
                Status::Valid => {}
                Status::Invalid => {
                    return Err(OrderFailure::refused(format!(
                        "the CA has ended the validation of {} without a reason",
                        authorization.domain()
                    )));
                }
                _ => selected.push(self.select_challenge(authorization)?),
            }
        }
        Ok(selected)
    }

    /// Selects the challenge that the CA is already validating, or else our most preferred type that it
    /// offers.
    fn select_challenge(
        &self,
        authorization: AuthorizationObject,
    ) -> Result<SelectedChallenge, OrderFailure> {
        let domain = authorization.domain();
        let usable = authorization
            .challenges
            .into_iter()
            .filter_map(|object| Some((self.preference(&object)?, object)));
        let Some((index, object)) =
            usable.min_by_key(|(index, object)| (object.status == Status::Pending, *index))
        else {
            let names: Vec<&str> = self.challenges.iter().map(|challenge| challenge.name()).collect();
            return Err(OrderFailure::refused(format!(
                "the CA does not offer {}: set another `challenge`",
                names.join(" or ")
            )));
        };
        let is_token = (1..=128).contains(&object.token.len())
            && object.token.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
        if !is_token || !self.acme.domains.contains(&domain) {
            return Err(OrderFailure::refused(
                "the CA's challenge is malformed, or for a domain that was not ordered",
            ));
        }
        Ok(SelectedChallenge { kind: self.challenges[index], object, domain })
    }

    /// Returns the index of the challenge's type among the permitted types.
    fn preference(&self, object: &ChallengeObject) -> Option<usize> {
        self.challenges.iter().position(|kind| kind.name() == object.r#type)
    }

    fn validation_failure(&self, authorization: &AuthorizationObject) -> Option<OrderFailure> {
        authorization.challenges.iter().filter(|_| authorization.status != Status::Valid).find_map(|object| {
            Some(OrderFailure::from_challenge(
                object.error.as_ref()?,
                self.challenges[self.preference(object)?],
                &authorization.domain(),
            ))
        })
    }

    /// Finds out why an order is invalid, for every domain that failed.
    async fn fetch_failure_reason(&self, order: &OrderObject) -> OrderFailure {
        let mut reasons = Vec::new();
        for url in order.authorizations.iter().take(self.acme.domains.len()) {
            let Ok(authorization) = self.fetch(url).await.and_then(|reply| reply.json()) else { break };
            reasons.extend(self.validation_failure(&authorization).map(|failure| failure.reason));
        }
        if reasons.is_empty() {
            let unexplained =
                || "the CA has ended the order without a reason: it may have expired".to_owned();
            reasons.push(order.error.as_ref().map_or_else(unexplained, quote));
        }
        OrderFailure::refused(reasons.join("; "))
    }
}

impl SelectedChallenge {
    fn answer(&self, thumbprint: &str) -> ChallengeAnswer {
        let token = self.object.token.clone();
        ChallengeAnswer {
            challenge: self.kind.name().to_owned(),
            domain: self.domain.clone(),
            key_authorization: format!("{token}.{thumbprint}"),
            token,
        }
    }
}

/// Returns whether the issuer of the chain's last certificate has the common name `root`.
fn has_root(chain: &str, root: &str) -> bool {
    let chain = pem::certificates(chain).unwrap_or_default();
    let last = chain.last().and_then(|last| X509Certificate::from_der(last).ok());
    last.is_some_and(|(_, last)| {
        last.issuer().iter_common_name().any(|name| name.as_str().is_ok_and(|name| name == root))
    })
}
