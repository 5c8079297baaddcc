//! Drives an ACME order from its recorded state to the certificate chain (RFC 8555, section 7.4).
//!
//! Each step depends on the status that the CA reports, so that any leader can resume the order. The order's
//! URL and key are saved before the next step, and challenge responses are published before the CA is asked
//! to validate them.

use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error, Identifier,
    NewOrder, OrderStatus,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::time::sleep;

use super::{
    client::Client,
    dns01::Dns01,
    failure::{FailureKind, OrderFailure, is_validation_error},
    record::{ChallengeAnswer, Order, StoredRecord},
    serving::Certificates,
};
use crate::config::document::{Acme, Challenge, DnsSolver};

/// The initial interval for polling an order. It grows up to `POLL_INTERVAL_MAX`.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(200);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Timeout for the challenge responses to reach all live nodes.
const CHALLENGE_REPLICATION_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct OrderContext<'a> {
    pub(super) certificates: &'a Certificates,
    pub(super) dns01: &'a Dns01,
    pub(super) name: &'a str,
    pub(super) acme: &'a Acme,
    pub(super) client: &'a Client,
    pub(super) account: &'a Account,
    /// The permitted challenge types, in order of preference.
    pub(super) challenges: &'a [Challenge],
    /// The certificate being replaced, if the CA supports renewal information (ARI).
    pub(super) replaces: Option<CertificateIdentifier<'static>>,
    /// Whether the current certificate expires soon. If so, validation proceeds even if a node lacks the
    /// challenge response.
    pub(super) is_urgent: bool,
    pub(super) stored: &'a mut StoredRecord,
}

fn challenge_type(challenge: Challenge) -> ChallengeType {
    match challenge {
        Challenge::Http01 => ChallengeType::Http01,
        Challenge::TlsAlpn01 => ChallengeType::TlsAlpn01,
        Challenge::Dns01 => ChallengeType::Dns01,
    }
}

impl OrderContext<'_> {
    /// Completes the order, and returns the chain and key in PEM. The caller must apply a timeout.
    pub(super) async fn finish(mut self) -> Result<(String, String), OrderFailure> {
        let (url, key) = match &self.stored.record.order {
            Some(order) if !order.url.is_empty() => (order.url.clone(), order.key.clone()),
            Some(_) | None => self.place_order().await?,
        };
        let mut order = self.account.order(url).await?;
        let (mut pause, mut is_validating, mut is_finalized) = (POLL_INTERVAL_MIN, false, false);
        loop {
            match order.state().status {
                OrderStatus::Pending if !is_validating => {
                    self.publish_and_trigger_challenges(&mut order).await?;
                    is_validating = true;
                }
                OrderStatus::Ready if !is_finalized => {
                    let mut params = CertificateParams::new(self.acme.domains.clone())?;
                    params.distinguished_name = DistinguishedName::new();
                    let request = params.serialize_request(&KeyPair::from_pem(&key)?)?;
                    order.finalize_csr(request.der()).await?;
                    (pause, is_finalized) = (POLL_INTERVAL_MIN, true);
                }
                OrderStatus::Pending | OrderStatus::Ready | OrderStatus::Processing => {
                    let retry_after =
                        self.client.retry_after().and_then(|seconds| u64::try_from(seconds).ok());
                    sleep(retry_after.map_or(pause, |seconds| pause.max(Duration::from_secs(seconds)))).await;
                    pause = (pause * 3 / 2).min(POLL_INTERVAL_MAX);
                    order.refresh().await?;
                }
                OrderStatus::Valid => {
                    let chain = order.certificate().await?;
                    return Ok((
                        chain.ok_or_else(|| OrderFailure::refused("the CA sent no certificate"))?,
                        key,
                    ));
                }
                OrderStatus::Invalid => return Err(self.fetch_failure_reason(order.url()).await),
            }
        }
    }

    /// Places a new order, and returns its URL and private key.
    async fn place_order(&mut self) -> Result<(String, String), OrderFailure> {
        let key = KeyPair::generate()?.serialize_pem();
        let domains = self.acme.domains.clone();
        let identifiers: Vec<Identifier> = domains.iter().cloned().map(Identifier::Dns).collect();
        // Store the order in the cluster before sending it to the CA, so that a full store is detected before
        // the CA has created an order.
        let directory = self.client.url.clone();
        let mut record =
            Order { directory, url: String::new(), domains, key: key.clone(), answers: Vec::new() };
        self.stored.record.order = Some(record.clone());
        self.stored.save().await?;
        let order = loop {
            let new = NewOrder::new(&identifiers);
            let replaces = self.replaces.take();
            let is_renewal = replaces.is_some();
            let new = replaces.into_iter().fold(new, NewOrder::replaces);
            match self.account.new_order(&new).await {
                Ok(order) => break order,
                // Retry the order without the ACME `replaces` field, which identifies the certificate being
                // renewed. Some CAs do not echo the field. Others reject it if the old certificate belongs to
                // another account or a failed order has already named it.
                Err(Error::Other(error)) if is_renewal && error.to_string().starts_with("replaces") => {}
                Err(error) => match OrderFailure::from(error) {
                    failure if is_renewal && failure.kind == FailureKind::Refused => {}
                    failure => return Err(failure),
                },
            }
        };
        let url = order.url().to_owned();
        record.url.clone_from(&url);
        self.stored.record.order = Some(record);
        self.stored.save().await?;
        tracing::info!(certificate = self.name, directory = self.client.url, "a certificate was ordered");
        Ok((url, key))
    }

    /// Publishes the challenge responses on all live nodes or in DNS, then asks the CA to validate the
    /// pending challenges.
    async fn publish_and_trigger_challenges(
        &mut self,
        order: &mut instant_acme::Order,
    ) -> Result<(), OrderFailure> {
        let answers = self.compute_challenge_answers(order).await?;
        match &self.acme.dns {
            Some(solver) => self.publish_challenges_in_dns(solver, answers).await?,
            None => self.publish_challenges_on_nodes(answers).await?,
        }
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let chosen = self.select_challenge(&authorization.challenges)?;
            let challenge = authorization.challenge(challenge_type(chosen));
            if let Some(mut challenge) = challenge.filter(|one| one.status == ChallengeStatus::Pending) {
                let result = challenge.set_ready().await;
                // Report a failed domain validation right away. Some CAs return it in this response and leave
                // the order pending, so polling the order would never reveal it.
                if let Err(Error::Api(problem)) = &result
                    && is_validation_error(problem)
                {
                    return Err(OrderFailure::from_challenge(
                        problem,
                        chosen,
                        &challenge.identifier().to_string(),
                    ));
                }
                match result.map_err(OrderFailure::from) {
                    // Return any error except the CA's refusal to start the validation. The previous leader
                    // may have started it already, and polling the order reveals the result.
                    Err(failure) if failure.kind != FailureKind::Refused => return Err(failure),
                    Ok(()) | Err(_) => {}
                }
            }
        }
        Ok(())
    }

    async fn publish_challenges_on_nodes(
        &mut self,
        answers: Vec<ChallengeAnswer>,
    ) -> Result<(), OrderFailure> {
        if let Some(order) = self.stored.record.order.as_mut().filter(|order| order.answers != answers) {
            order.answers = answers;
            self.stored.save().await?;
        }
        let behind = self
            .certificates
            .nodes_behind(self.name, self.stored.revision, CHALLENGE_REPLICATION_TIMEOUT)
            .await;
        if !behind.is_empty() && !self.is_urgent {
            let reason = format!(
                "the CA was not asked to check, because {} cannot answer its challenge: see `gogate cluster status`",
                behind.join(", ")
            );
            return Err(OrderFailure::new(FailureKind::ChallengeNotPublished, reason));
        }
        Ok(())
    }

    /// Publishes challenge responses in DNS. They are saved first and kept until the order ends, so that any
    /// leader can clean them up.
    async fn publish_challenges_in_dns(
        &mut self,
        solver: &DnsSolver,
        mut answers: Vec<ChallengeAnswer>,
    ) -> Result<(), OrderFailure> {
        let Some(order) = &mut self.stored.record.order else { return Ok(()) };
        answers.retain(|answer| !order.answers.contains(answer));
        let is_new = !answers.is_empty();
        order.answers.extend(answers);
        let records = order.txt_records();
        if records.len() > self.acme.domains.len() {
            return Err(OrderFailure::refused("the CA has changed its challenges"));
        } else if is_new {
            self.stored.save().await?;
        }
        let presented = self.dns01.publish_records(solver, &records).await;
        presented.map_err(|reason| OrderFailure::new(FailureKind::ChallengeNotPublished, reason))
    }

    /// Computes a challenge response for each domain whose authorization is pending.
    async fn compute_challenge_answers(
        &self,
        order: &mut instant_acme::Order,
    ) -> Result<Vec<ChallengeAnswer>, OrderFailure> {
        if order.state().authorizations.len() > self.acme.domains.len() {
            return Err(OrderFailure::refused("the CA wants more domains proven than were ordered"));
        }
        let mut answers = Vec::new();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let domain = authorization.identifier().to_string();
            let chosen = self.select_challenge(&authorization.challenges)?;
            let Some(challenge) = authorization.challenge(challenge_type(chosen)) else { continue };
            let is_token = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
            let is_token =
                (1..=128).contains(&challenge.token.len()) && challenge.token.bytes().all(is_token);
            if !is_token || !self.acme.domains.contains(&domain) {
                return Err(OrderFailure::refused(
                    "the CA's challenge is malformed, or for a domain that was not ordered",
                ));
            }
            let key_authorization = challenge.key_authorization().as_str().to_owned();
            let token = challenge.token.clone();
            answers.push(ChallengeAnswer {
                challenge: chosen.name().to_owned(),
                domain,
                token,
                key_authorization,
            });
        }
        Ok(answers)
    }

    /// Selects the challenge that the CA is already validating, or else our most preferred type that it
    /// offers.
    fn select_challenge(&self, offered: &[instant_acme::Challenge]) -> Result<Challenge, OrderFailure> {
        let offer =
            |challenge: &Challenge| offered.iter().find(|one| one.r#type == challenge_type(*challenge));
        let usable = self.challenges.iter().filter_map(|challenge| Some((*challenge, offer(challenge)?)));
        let first = usable.min_by_key(|(_, offer)| offer.status == ChallengeStatus::Pending);
        first.map(|(challenge, _)| challenge).ok_or_else(|| {
            let names: Vec<&str> = self.challenges.iter().map(|challenge| challenge.name()).collect();
            OrderFailure::refused(format!(
                "the CA does not offer {}: set another `challenge`",
                names.join(" or ")
            ))
        })
    }

    /// Finds out why an order is invalid. The order is fetched again, because `instant_acme` caches
    /// authorizations.
    async fn fetch_failure_reason(&self, url: &str) -> OrderFailure {
        let unexplained =
            || OrderFailure::refused("the CA has ended the order without a reason: it may have expired");
        let mut order = match self.account.order(url.to_owned()).await.map_err(OrderFailure::from) {
            Ok(order) => order,
            Err(failure) if failure.kind == FailureKind::BadNonce => return failure,
            Err(_) => return unexplained(),
        };
        let mut authorizations = order.authorizations();
        while let Some(Ok(authorization)) = authorizations.next().await {
            for offered in &authorization.challenges {
                let own =
                    self.challenges.iter().find(|challenge| offered.r#type == challenge_type(**challenge));
                if let (Some(challenge), Some(problem)) = (own, &offered.error) {
                    return OrderFailure::from_challenge(
                        problem,
                        *challenge,
                        &authorization.identifier().to_string(),
                    );
                }
            }
        }
        let reported = order.state().error.clone().map(|problem| OrderFailure::from(Error::Api(problem)));
        reported.map_or_else(unexplained, |failure| OrderFailure::refused(failure.reason))
    }
}
