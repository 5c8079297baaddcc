//! Keeps an instance registered for the lifetime of a guard.
//!
//! A background task sends three heartbeats per TTL to any reachable node, and registers the instance again
//! if the cluster has removed it. Closing or dropping the guard deregisters the instance. If deregistration
//! takes longer than [`DEREGISTER_TIMEOUT`], the instance is left to expire.
//!
//! Heartbeats and the deregistration carry the epoch of their registration, so that an old process cannot
//! affect a new process that has registered the same id.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use gogate_backoff::Backoff;
use http::Method;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::json;
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
};

use super::{Call, Client, Error, instance_path};

/// The delays between registration attempts.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// Minimum timeout of a call to a node, which applies if the TTL is very short.
const CALL_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// Delay from registration to the first heartbeat. When two services register the same address, gateways stop
/// routing to the older instance until its next heartbeat. A short delay limits that gap.
const FIRST_HEARTBEAT_DELAY: Duration = Duration::from_secs(1);

/// Maximum server-side timeout of a heartbeat, equal to the admin API's default timeout.
const HEARTBEAT_TIMEOUT_MAX: Duration = Duration::from_secs(5);

const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for an in-flight call when the guard is closed.
const IN_FLIGHT_CALL_TIMEOUT: Duration = Duration::from_secs(1);

const TTL_DEFAULT: Duration = Duration::from_secs(30);

/// One instance of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// The instance id, which is unique in the cluster.
    pub id: String,
    /// The name of the service that the instance belongs to.
    pub name: String,
    /// The `host:port` to which gateways forward requests.
    pub address: String,
    /// How long the instance stays registered without a heartbeat. Zero disables expiry.
    #[serde(serialize_with = "serialize_ttl", deserialize_with = "deserialize_ttl")]
    pub ttl: Duration,
    /// The weight for weighted load balancing. Must be at least 1.
    pub weight: u32,
    /// User-defined key-value pairs.
    pub metadata: BTreeMap<String, String>,
    /// User-defined tags, by which instances can be filtered.
    pub tags: Vec<String>,
    /// Identifies this registration among those with the same id. The cluster sets it to the index of the
    /// change that registered the instance.
    #[serde(default)]
    pub epoch: u64,
}

/// A guard that keeps an instance registered, and deregisters it on drop.
///
/// After a drop, deregistration runs in the background and needs the runtime to keep running. Await
/// [`Registration::close`] to be sure that it has finished.
#[derive(Debug)]
#[must_use = "the instance is deregistered when this is dropped"]
pub struct Registration {
    instance: Instance,
    status: watch::Receiver<Result<(), Error>>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Error>>,
}

/// The state of the background task that sends heartbeats and re-registers the instance.
struct HeartbeatTask {
    /// A client whose response timeout is shortened to fit the heartbeat interval.
    client: Client,
    /// The interval between heartbeats.
    period: Duration,
    instance: Instance,
    /// The epoch of the current registration, or `None` while the instance is not registered.
    epoch: Option<u64>,
    /// The next registration call. Retries reuse its idempotency key until one succeeds, so that a delayed
    /// duplicate has no effect.
    registration: Call,
    /// The number of consecutive failed calls.
    failures: u32,
    status: watch::Sender<Result<(), Error>>,
}

impl Instance {
    /// Creates an instance of the service `name` at `address` (`host:port`) with a TTL of 30 s. The id is
    /// `NAME-ADDRESS`, so that a process that restarts at the same address replaces its old instance.
    #[must_use]
    pub fn new(name: impl Into<String>, address: impl Into<String>) -> Self {
        let (name, address) = (name.into(), address.into());
        Self {
            id: format!("{name}-{address}"),
            name,
            address,
            ttl: TTL_DEFAULT,
            weight: 1,
            metadata: BTreeMap::new(),
            tags: Vec::new(),
            epoch: 0,
        }
    }

    /// Sets the zone in which the instance runs, which services with `prefer_zone` use. It is stored as the metadata `zone`.
    #[must_use]
    pub fn with_zone(mut self, zone: impl Into<String>) -> Self {
        self.metadata.insert("zone".to_owned(), zone.into());
        self
    }

    /// Returns the call that registers this instance once, without sending heartbeats.
    #[must_use]
    pub fn registration(&self) -> Call {
        let Self { id, name, address, ttl, weight, metadata, tags, epoch: _ } = self;
        let body = json!({"id": id, "name": name, "address": address, "ttl": format!("{}ms", ttl.as_millis()),
            "weight": weight, "metadata": metadata, "tags": tags});
        // Registration is idempotent, because the instance has an id.
        Call::new(Method::POST, "/v1/services").json(&body).repeatable()
    }
}

fn serialize_ttl<S: Serializer>(ttl: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    match ttl.as_millis() {
        ms if ms % 1000 == 0 => serializer.collect_str(&format_args!("{}s", ms / 1000)),
        ms => serializer.collect_str(&format_args!("{ms}ms")),
    }
}

fn deserialize_ttl<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    let number = |unit: &str| text.strip_suffix(unit).and_then(|number| number.parse::<u64>().ok());
    let ttl = number("ms").map(Duration::from_millis).or_else(|| number("s").map(Duration::from_secs));
    ttl.ok_or_else(|| de::Error::custom(format!("`{text}` is not a TTL")))
}

impl Registration {
    /// Registers `instance`, then starts the background task that keeps it registered.
    pub(super) async fn register(client: &Client, instance: Instance) -> Result<Self, Error> {
        let mut heartbeats = HeartbeatTask::new(client, instance);
        let instance = heartbeats.register(client).await?;
        Ok(Self::spawn(heartbeats, instance))
    }

    /// Starts the background task without waiting for the first registration.
    pub(super) fn register_in_background(client: &Client, instance: Instance) -> Self {
        Self::spawn(HeartbeatTask::new(client, instance.clone()), instance)
    }

    fn spawn(heartbeats: HeartbeatTask, instance: Instance) -> Self {
        let status = heartbeats.status.subscribe();
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(heartbeats.run(stopped));
        Self { instance, status, stop, task }
    }

    /// Returns the instance as it was first registered. After [`Client::keep_registered`], returns the
    /// instance that was passed in, without an epoch from the cluster.
    #[must_use]
    pub fn instance(&self) -> &Instance {
        &self.instance
    }

    /// Returns `Ok` if the instance is registered. Failed calls are retried until the guard is closed.
    ///
    /// # Errors
    /// Returns the latest error while the instance is not registered or its heartbeats fail, for example
    /// because the token was revoked.
    pub fn status(&self) -> Result<(), Error> {
        self.status.borrow().clone()
    }

    /// Waits until the registration status changes, and returns the new status.
    ///
    /// ```no_run
    /// # async fn watch(mut registration: gogate_client::Registration) {
    /// loop {
    ///     match registration.changed().await {
    ///         Ok(()) => println!("registered"),
    ///         Err(error) => eprintln!("not registered: {error}"),
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the same errors as [`Registration::status`].
    pub async fn changed(&mut self) -> Result<(), Error> {
        if self.status.changed().await.is_err() {
            // The background task has panicked, which the runtime reports. The status will never change
            // again.
            std::future::pending::<()>().await;
        }
        self.status.borrow_and_update().clone()
    }

    /// Deregisters the instance and waits for the result. A newer registration of the same id by another
    /// process is not affected.
    ///
    /// # Errors
    /// Returns an error if no node accepts the deregistration in time. The instance then expires after its
    /// TTL.
    pub async fn close(self) -> Result<(), Error> {
        drop(self.stop);
        match self.task.await {
            Ok(deregistered) => deregistered,
            Err(error) => Err(Error::Unknown(format!("the task that sends heartbeats has ended: {error}"))),
        }
    }
}

impl HeartbeatTask {
    fn new(client: &Client, instance: Instance) -> Self {
        let period = if instance.ttl.is_zero() { Duration::MAX } else { instance.ttl / 3 };
        // Time out early enough to try a second node within one heartbeat interval, so that a hung node
        // cannot make the instance expire.
        let timeout = period.mul_f64(0.75).min(client.response_timeout).max(CALL_TIMEOUT_MIN);
        Self {
            client: client.with_timeout(timeout),
            period,
            registration: instance.registration().once(),
            instance,
            epoch: None,
            failures: 0,
            status: watch::Sender::new(Err(Error::Unreachable(
                "the first registration attempt has not finished yet".into(),
            ))),
        }
    }

    /// Keeps the instance registered until `stopped` resolves, then deregisters it.
    async fn run(mut self, mut stopped: oneshot::Receiver<()>) -> Result<(), Error> {
        let mut pause =
            if self.epoch.is_some() { self.period.min(FIRST_HEARTBEAT_DELAY) } else { Duration::ZERO };
        loop {
            tokio::select! {
                // The guard signals shutdown by dropping the sender.
                _ = &mut stopped => break,
                () = tokio::time::sleep(pause) => {}
            }
            let mut renewal = pin!(self.heartbeat_or_register());
            tokio::select! {
                next = &mut renewal => pause = next,
                _ = &mut stopped => {
                    // Wait for the in-flight call, because a registration could otherwise arrive after the
                    // deregistration.
                    let _ = tokio::time::timeout(IN_FLIGHT_CALL_TIMEOUT, renewal).await;
                    break;
                }
            }
        }
        self.deregister().await
    }

    /// Sends a heartbeat, or registers the instance if necessary. Returns the delay until the next renewal.
    async fn heartbeat_or_register(&mut self) -> Duration {
        if let Some(epoch) = self.epoch {
            match self.send_heartbeat(epoch).await {
                Ok(()) => {
                    self.record_success();
                    return self.period;
                }
                Err(Error::Refused { status: 404, .. }) => self.epoch = None,
                // The heartbeat failed and will be retried. That includes a 409 (another process has
                // registered the same id), because the other process may exit before this one.
                Err(error) => {
                    self.failures += 1;
                    let is_refused = matches!(error, Error::Refused { status: 400..=499, .. });
                    // Do not report a single lost heartbeat, because three are sent per TTL.
                    if is_refused || self.failures > 1 {
                        self.publish_status(Err(error));
                    }
                    return self.period;
                }
            }
        }
        let client = self.client.clone();
        match self.register(&client).await {
            Ok(_) => self.period.min(FIRST_HEARTBEAT_DELAY),
            Err(error) => {
                self.publish_status(Err(error));
                let pause = RETRY_BACKOFF.delay(self.failures);
                self.failures += 1;
                pause
            }
        }
    }

    async fn send_heartbeat(&self, epoch: u64) -> Result<(), Error> {
        // Limit how long a node waits for a leader, so that three nodes can be tried within two heartbeat
        // intervals.
        let timeout = (self.period / 2).min(HEARTBEAT_TIMEOUT_MAX).as_millis();
        let path = format!("{}/heartbeat?timeout={timeout}ms", instance_path(&self.instance.id));
        let heartbeat = Call::new(Method::PUT, path).json(&json!({ "epoch": epoch })).repeatable();
        self.client.call(&heartbeat).await.map(drop)
    }

    async fn register(&mut self, client: &Client) -> Result<Instance, Error> {
        let reply = client.call(&self.registration).await?;
        let instance: Instance = serde_json::from_slice(&reply.body)
            .map_err(|error| Error::InvalidResponse(format!("the response is not an instance: {error}")))?;
        self.epoch = Some(instance.epoch);
        self.registration = self.instance.registration().once();
        self.record_success();
        Ok(instance)
    }

    fn record_success(&mut self) {
        self.failures = 0;
        self.publish_status(Ok(()));
    }

    fn publish_status(&self, status: Result<(), Error>) {
        self.status.send_if_modified(|current| {
            let has_changed = *current != status;
            *current = status;
            has_changed
        });
    }

    async fn deregister(&self) -> Result<(), Error> {
        let Some(epoch) = self.epoch else { return Ok(()) };
        let deregister = Call::new(Method::DELETE, instance_path(&self.instance.id));
        let deregister = deregister.json(&json!({ "epoch": epoch })).repeatable();
        match tokio::time::timeout(DEREGISTER_TIMEOUT, self.client.call(&deregister)).await {
            // The registration no longer exists. For example, an earlier attempt succeeded but its response
            // was lost, or another process has taken over the id.
            Ok(Err(Error::Refused { status: 404 | 409, .. })) => Ok(()),
            Ok(done) => done.map(drop),
            Err(_) => Err(Error::Unknown(format!("no node responded within {DEREGISTER_TIMEOUT:?}"))),
        }
    }
}
