//! Checks the bound of quotas, that no request is counted twice, and that a revoked key never returns.
//!
//! Every node runs the real enforcer and its reporting task. The run is divided into rounds, in each of which all nodes
//! receive the requests of one new consumer, until long after its quota is used up.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    sync::{Arc, Weak},
    time::Duration,
};

use gogate_cluster::{
    CONSUMERS_TOPIC, Cluster, Metering,
    state::{Command, Outcome, State, WITHDRAWALS_SINCE},
};
use gogate_consumers::{
    Catalog, Clock, ConsumerChange, ConsumerUpdate, Enforcer, Hour, Key, PartitionRule, PeriodUnit, Quota,
};
use rand::RngExt;
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

use super::{
    tokens::TokenWorkload,
    workload::{CALL_TIMEOUT, Client, SimulationView, Workload},
};
use crate::{
    machine::{INITIAL_UNIX_TIME, Machine},
    timeline::{log_event, now, violation},
};

const QUOTA: Quota = Quota { limit: 60, unit: PeriodUnit::Month, on_partition: PartitionRule::Share };
const ROUNDS: usize = 11;
const ROUND: Duration = Duration::from_secs(5);
const REQUESTS_PER_SECOND: u64 = 20;

/// A round counts as free of faults if there was none from this long before its start until [`REPORTING_TIME`] after its end.
const RECOVERY_TIME: Duration = Duration::from_secs(8);
const REPORTING_TIME: Duration = Duration::from_secs(2);

const KEY_CHANGE_PAUSE_MAX: Duration = Duration::from_secs(6);

pub struct ConsumerWorkload {
    enforcers: RefCell<BTreeMap<usize, Weak<Enforcer>>>,
    /// The number of requests that all nodes have really admitted in each round.
    admitted: RefCell<[u64; ROUNDS]>,
    /// Whether a request was refused in each round before the quota was used up.
    has_early_refusal: RefCell<[bool; ROUNDS]>,
    checked_rounds: Cell<usize>,
    /// Whether a backup or a restored disk may have taken back recorded usage.
    may_have_lost_usage: Cell<bool>,
    revocations: RefCell<Vec<Revocation>>,
    tokens: Rc<TokenWorkload>,
}

impl Default for ConsumerWorkload {
    fn default() -> Self {
        Self {
            enforcers: RefCell::default(),
            admitted: RefCell::default(),
            has_early_refusal: RefCell::default(),
            checked_rounds: Cell::default(),
            may_have_lost_usage: Cell::default(),
            revocations: RefCell::default(),
            tokens: Rc::new(TokenWorkload::new(ROUND, (0..ROUNDS).map(consumer_name).collect())),
        }
    }
}

struct Revocation {
    sha256: [u8; 32],
    began: Duration,
    /// Whether the cluster's storage format keeps the revocation when a backup is restored.
    survives_restores: bool,
    /// The names of the nodes that have confirmed the revocation.
    confirmed_by: Vec<String>,
}

fn consumer_name(round: usize) -> String {
    format!("c{round}")
}

fn recorded_usage(catalog: &Catalog, round: usize) -> u64 {
    let month = Hour::at(INITIAL_UNIX_TIME.as_millis() as u64).period(PeriodUnit::Month);
    catalog.directory.get(&consumer_name(round)).map_or(0, |consumer| catalog.usage.used(consumer.id, month))
}

/// Returns the revision of the change, or `None` if the change was refused or its outcome is unknown.
async fn commit(cluster: &Cluster, change: ConsumerChange) -> Option<u64> {
    match cluster.propose(Command::Consumers(change), CALL_TIMEOUT).await {
        Ok(Outcome::ConsumersChanged(receipt)) => Some(receipt.revision),
        _ => None,
    }
}

async fn create_consumers(cluster: &Cluster) {
    while cluster.read(|state| state.consumers().catalog().directory.get(&consumer_name(0)).is_none()) {
        let update = |round| ConsumerUpdate {
            name: consumer_name(round).into(),
            plan: "free".into(),
            ..Default::default()
        };
        let document_version = cluster.read(|state| state.documents().current_version());
        // The order depends on the time, so that the branches of a forked history give each serial number to another consumer.
        let first = now().as_secs() as usize % ROUNDS;
        let updates = (first..ROUNDS).chain(0..first).map(update).collect();
        if commit(cluster, ConsumerChange::Put { updates, document_version }).await.is_some() {
            log_event(format_args!("the consumers are created, beginning with c{first}"));
        }
        sleep(Duration::from_secs(1)).await;
    }
}

fn had_no_fault_since(view: &SimulationView<'_>, since: Duration) -> bool {
    let machines = view.machines_in_service_since(since);
    let is_healthy = |one: &Machine| {
        one.last_down.max(one.last_slow).max(one.last_change) < since
            && machines.clone().all(|other| {
                view.network.was_connected(one.index, other.index, since)
                    && view.network.had_no_slowdown_since(one.index, other.index, since)
            })
    };
    machines.clone().all(is_healthy)
        && !view.may_have_diverged_since(since)
        && !view.was_backup_restored(since)
}

impl ConsumerWorkload {
    async fn send_requests(self: Rc<Self>, client: Client, enforcer: Arc<Enforcer>) {
        let (mut own, mut own_while_isolated) = ([0; ROUNDS], [0; ROUNDS]);
        let (mut applied, mut requests_since_entry) = (0, 0);
        loop {
            sleep(Duration::from_millis(1000 / REQUESTS_PER_SECOND)).await;
            let has_new_entry = std::mem::replace(&mut applied, client.cluster.applied()) != applied;
            requests_since_entry = if has_new_entry { 0 } else { requests_since_entry + 1 };
            let round = (now().as_secs() / ROUND.as_secs()) as usize;
            if !self.send_request(&enforcer, round) {
                continue;
            }
            own[round] += 1;
            own_while_isolated[round] += u64::from(requests_since_entry > 3 * REQUESTS_PER_SECOND);
            let nodes = client.cluster.read(|state| state.spenders(client.cluster.node_id())) as u64;
            let exceeds_share = requests_since_entry > 3 * REQUESTS_PER_SECOND
                && own_while_isolated[round] > QUOTA.limit.div_ceil(nodes);
            if (own[round] > QUOTA.limit || exceeds_share) && !self.may_have_lost_usage.get() {
                let (all, isolated) = (own[round], own_while_isolated[round]);
                violation(
                    "a node admits at most the quota, and only its share while partitioned",
                    format_args!("m{} admitted {all} of c{round}, {isolated} of them alone", client.machine),
                );
            }
        }
    }

    /// Returns whether the request was admitted.
    fn send_request(&self, enforcer: &Enforcer, round: usize) -> bool {
        let view = enforcer.view();
        let Some(consumer) = view.catalog.directory.get(&consumer_name(round)) else { return false };
        let decision = view.admit(consumer.id, QUOTA, || true);
        let admitted = &mut self.admitted.borrow_mut()[round];
        *admitted += u64::from(decision.is_admitted);
        self.has_early_refusal.borrow_mut()[round] |= !decision.is_admitted && *admitted < QUOTA.limit;
        let counted = recorded_usage(&view.catalog, round).max(QUOTA.limit - decision.remaining);
        if counted > *admitted {
            violation(
                "no request is counted twice",
                format_args!("c{round}: {counted} counted, {admitted} admitted"),
            );
        }
        decision.is_admitted
    }

    async fn rotate_keys(self: Rc<Self>, mut client: Client) {
        let name: Arc<str> = consumer_name(client.machine % ROUNDS).into();
        loop {
            create_consumers(&client.cluster).await;
            let key = Key {
                id: client.rng.random(),
                sha256: client.rng.random(),
                created_s: 0,
                expires_ms: u64::MAX,
            };
            commit(&client.cluster, ConsumerChange::AddKey(name.clone(), key)).await;
            client.sleep_up_to(KEY_CHANGE_PAUSE_MAX).await;
            let (began, survives_restores) = (now(), client.cluster.read(State::format) >= WITHDRAWALS_SINCE);
            let Some(revision) =
                commit(&client.cluster, ConsumerChange::RevokeKey(name.clone(), key.id)).await
            else {
                continue;
            };
            let members = client.cluster.status().members.into_iter().map(|member| member.name);
            let unreached = client.cluster.wait_until_enforced(CONSUMERS_TOPIC, revision).await;
            let confirmed_by = members.filter(|name| !unreached.contains(name)).collect();
            self.revocations.borrow_mut().push(Revocation {
                sha256: key.sha256,
                began,
                survives_restores,
                confirmed_by,
            });
        }
    }

    fn running_enforcers(&self) -> Vec<(usize, Arc<Enforcer>)> {
        self.enforcers
            .borrow()
            .iter()
            .filter_map(|(machine, enforcer)| Some((*machine, enforcer.upgrade()?)))
            .collect()
    }

    fn check_revocations(&self, view: &SimulationView<'_>) {
        let mut revocations = self.revocations.borrow_mut();
        revocations.retain(|revocation| {
            !view.may_have_diverged_since(revocation.began)
                && (revocation.survives_restores || !view.was_backup_restored(revocation.began))
        });
        for (index, enforcer) in self.running_enforcers() {
            let (machine, current) = (&view.machines[index], enforcer.view());
            // An operator may have replaced the machine's disk with an older one.
            let has_returned = |revocation: &&Revocation| {
                current.catalog.directory.owner_of_key(&revocation.sha256, 0).is_some()
                    && machine.last_change < revocation.began
                    && revocation.confirmed_by.contains(&machine.settings.name)
            };
            if let Some(revocation) = revocations.iter().find(has_returned) {
                violation(
                    "a revoked key never returns",
                    format_args!("m{index} accepts the key that was revoked at {:?}", revocation.began),
                );
            }
        }
    }

    fn check_round_without_faults(&self, round: usize, view: &SimulationView<'_>) {
        let (admitted, enforcers) = (self.admitted.borrow()[round], self.running_enforcers());
        log_event(format_args!("c{round} had no fault, and {admitted} of its requests were admitted"));
        self.tokens.check_round_without_faults(round, &enforcers);
        let half_a_second = enforcers.len() as u64 * REQUESTS_PER_SECOND / 2;
        if admitted > QUOTA.limit + half_a_second || self.has_early_refusal.borrow()[round] {
            violation(
                "without faults, the quota is admitted and at most half a second more",
                format_args!("c{round}: {admitted}"),
            );
        }
        let wrong_clocks = view
            .machines
            .iter()
            .filter(|machine| *machine.wall_clock_origin.lock().unwrap() != INITIAL_UNIX_TIME)
            .count();
        for (machine, enforcer) in &enforcers {
            let current = enforcer.view();
            let recorded = recorded_usage(&current.catalog, round);
            if recorded != admitted {
                violation(
                    "without faults, usage is exact",
                    format_args!("m{machine} has {recorded} of {admitted} for c{round}"),
                );
            }
            let hour = Hour::at((INITIAL_UNIX_TIME + now()).as_millis() as u64);
            if admitted > 0 && enforcers.len() >= 3 && wrong_clocks <= 1 && current.hour != hour {
                violation(
                    "one wrong clock does not change the period",
                    format_args!("m{machine} is in {:?}", current.hour),
                );
            }
        }
    }
}

impl Workload for ConsumerWorkload {
    fn start(self: Rc<Self>, mut client: Client) {
        let enforcer = Arc::new(Enforcer::new(Clock { at: Instant::now().into_std(), unix_ms: 0 }));
        let metering = Metering::new(client.cluster.clone(), enforcer.clone());
        self.enforcers.borrow_mut().insert(client.machine, Arc::downgrade(&enforcer));
        spawn_local(async move { metering.run().await });
        spawn_local(self.clone().send_requests(client.clone_with_new_rng(), enforcer.clone()));
        spawn_local(self.tokens.clone().send_requests(client.clone_with_new_rng(), enforcer));
        spawn_local(self.rotate_keys(client));
    }

    fn check_invariants(&self, view: &SimulationView<'_>) {
        let since = now().saturating_sub(ROUND + RECOVERY_TIME);
        self.may_have_lost_usage.set(view.may_have_diverged_since(since) || view.was_backup_restored(since));
        self.tokens.may_have_lost_usage.set(self.may_have_lost_usage.get());
        self.check_revocations(view);
        let round = self.checked_rounds.get();
        let start = ROUND * round as u32;
        if round < ROUNDS && now() >= start + ROUND + REPORTING_TIME {
            self.checked_rounds.set(round + 1);
            if had_no_fault_since(view, start.saturating_sub(RECOVERY_TIME)) {
                self.check_round_without_faults(round, view);
            }
        }
    }

    fn check_final_state(&self, state: &State, _read_at: Duration) {
        self.tokens.check_all_recorded(state.consumers().catalog());
        for (round, admitted) in self.admitted.borrow().iter().enumerate() {
            let recorded = recorded_usage(state.consumers().catalog(), round);
            if recorded > *admitted {
                violation(
                    "no request is counted twice",
                    format_args!("c{round}: {recorded} recorded, {admitted} admitted"),
                );
            }
        }
    }
}
