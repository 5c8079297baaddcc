//! Checks that no registered service instance expires before its TTL has passed.
//!
//! An instance lives for its TTL after its registration, whatever happens. A heartbeat is acknowledged once two nodes have it in
//! memory, so it extends that time unless more than one machine fails, or the only voter does.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc, time::Duration};

use gogate_cluster::state::{ChangeKind, Command, Heartbeat, Outcome};
use rand::RngExt;
use tokio::task::spawn_local;

use super::workload::{CALL_TIMEOUT, Client, SimulationView, Workload, registration};
use crate::{
    machine::CLOCK_DRIFT_MAX,
    timeline::{now, violation},
};

const TTL: Duration = Duration::from_secs(4);

#[derive(Default)]
pub struct InstanceExpiryWorkload {
    lifetimes: RefCell<Vec<InstanceLifetime>>,
    /// The instances that were renewed or have expired in this step.
    changed: RefCell<BTreeSet<usize>>,
}

#[derive(Default)]
struct InstanceLifetime {
    /// When the registration request was sent.
    registered: Duration,
    /// When the last acknowledged heartbeat was sent.
    renewed: Option<Duration>,
    /// The time at which the first node reported the expiry.
    expired: Option<Duration>,
}

/// Returns whether a heartbeat that was sent at `since` must have survived the later faults. A heartbeat survives faults of one
/// machine if the cluster has several voters. With a single voter, any fault may lose the heartbeat.
fn must_heartbeat_have_survived(view: &SimulationView<'_>, since: Duration) -> bool {
    let machines = view.machines_in_service_since(since);
    let has_second_voter =
        machines.clone().filter(|machine| machine.is_voter && !machine.is_changing).count() > 1;
    machines.clone().any(|blamed| {
        let others = machines.clone().filter(|machine| machine.index != blamed.index || !has_second_voter);
        others.clone().all(|one| {
            one.last_down < since
                && others.clone().all(|other| view.network.was_connected(one.index, other.index, since))
        })
    })
}

impl InstanceExpiryWorkload {
    fn update(&self, number: usize, change: impl FnOnce(&mut InstanceLifetime)) {
        change(&mut self.lifetimes.borrow_mut()[number]);
        self.changed.borrow_mut().insert(number);
    }

    /// Registers one instance after the other, and sends heartbeats for each one for a while.
    async fn register_and_send_heartbeats(self: Rc<Self>, mut client: Client) {
        loop {
            client.sleep_up_to(TTL).await;
            let number = self.lifetimes.borrow().len();
            self.lifetimes
                .borrow_mut()
                .push(InstanceLifetime { registered: now(), ..InstanceLifetime::default() });
            let command = Command::Register(registration(&format!("i{number}"), TTL));
            let Ok(Outcome::Registered { instance, .. }) =
                client.cluster.propose(command, CALL_TIMEOUT).await
            else {
                continue;
            };
            for _ in 0..client.rng.random_range(0..8) {
                client.sleep_up_to(TTL).await;
                let (began, heartbeat) =
                    (now(), Heartbeat { id: instance.id.clone(), epoch: instance.epoch, age_ms: 0 });
                match client.cluster.forward_heartbeats(vec![heartbeat]).await {
                    Ok(unknown) if unknown.is_empty() => {
                        self.update(number, |lifetime| lifetime.renewed = Some(began));
                    }
                    Ok(_) => break,
                    Err(_) => {}
                }
            }
        }
    }

    async fn record_expiries(self: Rc<Self>, client: Client) {
        let mut changes = client.cluster.changes();
        while let Some(changes) = changes.next().await {
            for change in changes.iter() {
                if let ChangeKind::Expired(instance) = &change.kind {
                    self.update(instance.id[1..].parse().unwrap(), |lifetime| {
                        _ = lifetime.expired.get_or_insert(now());
                    });
                }
            }
        }
    }
}

impl Workload for InstanceExpiryWorkload {
    fn start(self: Rc<Self>, mut client: Client) {
        spawn_local(self.clone().record_expiries(client.clone_with_new_rng()));
        spawn_local(self.register_and_send_heartbeats(client));
    }

    fn check_invariants(&self, view: &SimulationView<'_>) {
        for number in self.changed.take() {
            let InstanceLifetime { registered, renewed, expired } = self.lifetimes.borrow()[number];
            let Some(expired) = expired else { continue };
            if view.may_have_diverged_since(registered) || view.was_backup_restored(registered) {
                continue;
            }
            let promised =
                renewed.filter(|renewed| must_heartbeat_have_survived(view, *renewed)).unwrap_or(registered);
            if expired < promised + TTL.mul_f64(1.0 - CLOCK_DRIFT_MAX) {
                let details = format_args!(
                    "i{number} was alive at {promised:?} and expired at {expired:?}, with a TTL of {TTL:?}"
                );
                violation("P6, no instance expires early", details);
            }
        }
    }
}
