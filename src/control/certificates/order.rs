//! One order with an ACME server, from wherever its record says that it stands to the chain (RFC 8555, section 7.4).
//!
//! Invariants: each step is chosen by what the CA says of the order, so that any leader can take it up; the order's address
//! and key are in the record before the next step, and the answers on all live nodes before the CA is told.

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
    failure::{FailureKind, OrderFailure, is_of_check},
    record::{Answer, Order, Stored},
    serving::Certificates,
};
use crate::config::document::{Acme, Challenge, DnsSolver};

/// Between two looks at an order, at first and at most.
const POLL_MIN: Duration = Duration::from_millis(200);
const POLL_MAX: Duration = Duration::from_secs(10);
/// How long live nodes may take to have the answers.
const NODES_TIMEOUT: Duration = Duration::from_secs(15);

/// An order that is being worked on.
pub(super) struct Ordering<'a> {
    pub(super) certificates: &'a Certificates,
    pub(super) dns01: &'a Dns01,
    pub(super) name: &'a str,
    pub(super) acme: &'a Acme,
    pub(super) client: &'a Client,
    pub(super) account: &'a Account,
    /// Those that may be used, the preferred one first.
    pub(super) challenges: &'a [Challenge],
    /// The certificate that the new one replaces, if the CA wants to know.
    pub(super) replaces: Option<CertificateIdentifier<'static>>,
    /// The current certificate is about to end: a node that cannot answer is not waited for any more.
    pub(super) is_urgent: bool,
    pub(super) stored: &'a mut Stored,
}

fn type_of(challenge: Challenge) -> ChallengeType {
    match challenge {
        Challenge::Http01 => ChallengeType::Http01,
        Challenge::TlsAlpn01 => ChallengeType::TlsAlpn01,
        Challenge::Dns01 => ChallengeType::Dns01,
    }
}

// === impl Ordering ===

impl Ordering<'_> {
    /// The chain and its key, in PEM. The caller bounds the time.
    pub(super) async fn finish(mut self) -> Result<(String, String), OrderFailure> {
        let (url, key) = match &self.stored.record.order {
            Some(order) if !order.url.is_empty() => (order.url.clone(), order.key.clone()),
            Some(_) | None => self.place().await?,
        };
        let mut order = self.account.order(url).await?;
        let (mut pause, mut is_told, mut is_finalized) = (POLL_MIN, false, false);
        loop {
            match order.state().status {
                OrderStatus::Pending if !is_told => {
                    self.validate(&mut order).await?;
                    is_told = true;
                }
                OrderStatus::Ready if !is_finalized => {
                    let mut params = CertificateParams::new(self.acme.domains.clone())?;
                    params.distinguished_name = DistinguishedName::new();
                    let request = params.serialize_request(&KeyPair::from_pem(&key)?)?;
                    order.finalize_csr(request.der()).await?;
                    (pause, is_finalized) = (POLL_MIN, true);
                }
                OrderStatus::Pending | OrderStatus::Ready | OrderStatus::Processing => {
                    let asked = self.client.retry_after().and_then(|seconds| u64::try_from(seconds).ok());
                    sleep(asked.map_or(pause, |seconds| pause.max(Duration::from_secs(seconds)))).await;
                    pause = (pause * 3 / 2).min(POLL_MAX);
                    order.refresh().await?;
                }
                OrderStatus::Valid => {
                    let chain = order.certificate().await?;
                    return Ok((
                        chain.ok_or_else(|| OrderFailure::refused("the CA sent no certificate"))?,
                        key,
                    ));
                }
                OrderStatus::Invalid => return Err(self.why_invalid(order.url()).await),
            }
        }
    }

    /// Returns the new order's address and key.
    async fn place(&mut self) -> Result<(String, String), OrderFailure> {
        let key = KeyPair::generate()?.serialize_pem();
        let domains = self.acme.domains.clone();
        let identifiers: Vec<Identifier> = domains.iter().cloned().map(Identifier::Dns).collect();
        // First, so that the CA gets no order that the cluster has no room for.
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
                // The CA may know it as another account's, or as replaced by an order that came to nothing; or it leaves
                // the field out of its response.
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

    /// Has all live nodes or DNS answer the challenges, then tells the CA of those that it does not check yet.
    async fn validate(&mut self, order: &mut instant_acme::Order) -> Result<(), OrderFailure> {
        let answers = self.answers(order).await?;
        match &self.acme.dns {
            Some(solver) => self.answer_in_dns(solver, answers).await?,
            None => self.answer_on_nodes(answers).await?,
        }
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let chosen = self.choose(&authorization.challenges)?;
            let challenge = authorization.challenge(type_of(chosen));
            if let Some(mut challenge) = challenge.filter(|one| one.status == ChallengeStatus::Pending) {
                let told = challenge.set_ready().await;
                // Some CAs check before they respond, and leave the order pending when that fails.
                if let Err(Error::Api(problem)) = &told
                    && is_of_check(problem)
                {
                    return Err(OrderFailure::of_challenge(
                        problem,
                        chosen,
                        &challenge.identifier().to_string(),
                    ));
                }
                match told.map_err(OrderFailure::from) {
                    // The leader before may have told it just now: the order will say.
                    Err(failure) if failure.kind != FailureKind::Refused => return Err(failure),
                    Ok(()) | Err(_) => {}
                }
            }
        }
        Ok(())
    }

    async fn answer_on_nodes(&mut self, answers: Vec<Answer>) -> Result<(), OrderFailure> {
        if let Some(order) = self.stored.record.order.as_mut().filter(|order| order.answers != answers) {
            order.answers = answers;
            self.stored.save().await?;
        }
        let behind = self.certificates.nodes_behind(self.name, self.stored.revision, NODES_TIMEOUT).await;
        if !behind.is_empty() && !self.is_urgent {
            let reason = format!(
                "the CA was not asked to check, because {} cannot answer its challenge: see `gogate cluster status`",
                behind.join(", ")
            );
            return Err(OrderFailure::new(FailureKind::NoAnswer, reason));
        }
        Ok(())
    }

    /// The record has each answer before DNS has it and until the order ends, so that whoever leads then takes it out again.
    async fn answer_in_dns(
        &mut self,
        solver: &DnsSolver,
        mut answers: Vec<Answer>,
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
        let presented = self.dns01.present(solver, &records).await;
        presented.map_err(|reason| OrderFailure::new(FailureKind::NoAnswer, reason))
    }

    /// For each domain that is not proven yet.
    async fn answers(&self, order: &mut instant_acme::Order) -> Result<Vec<Answer>, OrderFailure> {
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
            let chosen = self.choose(&authorization.challenges)?;
            let Some(challenge) = authorization.challenge(type_of(chosen)) else { continue };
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
            answers.push(Answer { challenge: chosen.name().to_owned(), domain, token, key_authorization });
        }
        Ok(answers)
    }

    /// The one that the CA checks already, or else the first that it offers.
    fn choose(&self, offered: &[instant_acme::Challenge]) -> Result<Challenge, OrderFailure> {
        let offer = |challenge: &Challenge| offered.iter().find(|one| one.r#type == type_of(*challenge));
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

    /// From the order as it is now: the library keeps the authorizations that it has read.
    async fn why_invalid(&self, url: &str) -> OrderFailure {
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
                let own = self.challenges.iter().find(|challenge| offered.r#type == type_of(**challenge));
                if let (Some(challenge), Some(problem)) = (own, &offered.error) {
                    return OrderFailure::of_challenge(
                        problem,
                        *challenge,
                        &authorization.identifier().to_string(),
                    );
                }
            }
        }
        let said = order.state().error.clone().map(|problem| OrderFailure::from(Error::Api(problem)));
        said.map_or_else(unexplained, |failure| OrderFailure::refused(failure.reason))
    }
}
