//! Injects crashes and network, disk and clock faults into the simulation. All but the clock faults are
//! undone after a while.

use std::time::Duration;

use futures_util::future::join_all;

use crate::{
    machine::{CLOCK_DRIFT_MAX, DiskFault, INITIAL_UNIX_TIME},
    network::Impairment,
    plan::Fault,
    timeline::{log_event, now},
    world::World,
};

/// A link from one machine to another.
type Link = (usize, usize);

/// Injects random faults one at a time, until the simulation's fault phase ends.
pub async fn inject_faults(world: &World) {
    loop {
        world.sleep(world.random_duration_ms(0..=5000)).await;
        let Some(fault) = world.choose(&world.plan.faults).filter(|_| now() < world.plan.duration) else {
            return;
        };
        // Short faults provoke races around an election. Long faults last beyond the time within which the
        // remaining majority must commit a write.
        let duration = match world.random_number(1..=10) {
            1..=4 => world.random_duration_ms(20..=1000),
            5..=8 => world.random_duration_ms(1000..=6000),
            _ => world.random_duration_ms(13_000..=25_000),
        };
        inject_fault(world, fault, duration.min(world.plan.duration - now())).await;
    }
}

async fn inject_fault(world: &World, fault: Fault, duration: Duration) {
    let (victim, all) = (world.pick_fault_target(), world.machines_in_service());
    let others = machines_except(&all, &[victim]);
    // A slow network or disk affects either one machine or all of them.
    let slow = if world.random_bool(0.5) { vec![victim] } else { all.clone() };
    match fault {
        Fault::Kill => kill_during(world, victim, false, world.sleep(duration)).await,
        Fault::PowerCut => kill_during(world, victim, true, world.sleep(duration)).await,
        Fault::PowerCutDuringWrite => {
            let operations = world.random_number(1..=40) as u32;
            world.machine(victim).disk.device().operations_until_power_cut = Some(operations);
        }
        Fault::PowerCutOfAll => {
            let outage = |machine: &usize| {
                kill_during(world, *machine, true, world.sleep(world.random_duration_ms(20..=3000)))
            };
            join_all(all.iter().map(outage)).await;
        }
        Fault::Restart => shut_down_during(world, victim, world.sleep(duration)).await,
        Fault::Pause => {
            log_event(format_args!("m{victim} is paused for {duration:?}"));
            world.machine(victim).pauses += 1;
            world.sleep(duration).await;
            world.machine(victim).pauses -= 1;
        }
        Fault::FullDisk => impair_disks(world, &[victim], DiskFault::Full, duration).await,
        Fault::FailingDisk => impair_disks(world, &[victim], DiskFault::Failing, duration).await,
        Fault::SlowDisks => {
            impair_disks(world, &slow, DiskFault::Slow(world.random_duration_ms(50..=400)), duration).await;
        }
        Fault::HangingDisk => {
            impair_disks(world, &[victim], DiskFault::HangsUntil(now() + duration), duration).await;
        }
        Fault::Partition => {
            let mut side =
                world.choose_several(&others, world.random_number(0..=others.len() as u64 / 2) as usize);
            side.push(victim);
            partition(world, &side, world.sleep(duration)).await;
        }
        Fault::OneWayPartition => {
            let links = if world.random_bool(0.5) {
                directed_links(&[victim], &others)
            } else {
                directed_links(&others, &[victim])
            };
            impair_links(world, &links, Impairment::Cut, world.sleep(duration)).await;
        }
        Fault::PartialPartition if world.random_bool(0.5) => partial_partition(world, victim, duration).await,
        Fault::PartialPartition => {
            // Partially partition the leader for longer than the write deadline, because a shorter partition
            // could not reveal a stalled cluster.
            let duration = world.random_duration_ms(13_000..=16_000).min(world.plan.duration - now());
            partial_partition(world, world.leader(), duration).await;
        }
        Fault::Firewall => {
            impair_links(
                world,
                &directed_links(&others, &[victim]),
                Impairment::Firewall,
                world.sleep(duration),
            )
            .await;
        }
        Fault::Delay | Fault::Loss | Fault::ThinLinks => {
            let impairment = match fault {
                Fault::Delay => Impairment::Delay(world.random_duration_ms(20..=150)),
                Fault::Loss => Impairment::Loss(world.random_number(1..=5) as f64 / 100.0),
                _ => Impairment::Bandwidth(world.random_number(2..=8) * 1_000_000),
            };
            impair_links(world, &bidirectional_links(&slow, &all), impairment, world.sleep(duration)).await;
        }
        Fault::ClockDrift => {
            let rate = 1.0 + CLOCK_DRIFT_MAX * (world.random_number(0..=20) as f64 / 10.0 - 1.0);
            log_event(format_args!("the clock of m{victim} runs at {rate:.3} times the true speed"));
            world.machine(victim).clock_rate = rate;
        }
        Fault::WallClockJump => {
            let origin =
                INITIAL_UNIX_TIME - Duration::from_secs(3600) + world.random_duration_ms(0..=7_200_000);
            log_event(format_args!("the wall clock of m{victim} jumps"));
            *world.machine(victim).wall_clock_origin.lock().unwrap() = origin;
        }
    }
}

/// Partitions `victim` from all machines except one voter, which stays connected to both sides. Other voters
/// may be isolated, so that every majority must include that voter.
async fn partial_partition(world: &World, victim: usize, duration: Duration) {
    let (all, voters) = (world.machines_in_service(), world.voters());
    let others = machines_except(&voters, &[victim]);
    let spare = (voters.len() - 1) / 2;
    let isolated =
        world.choose_several(&others, if world.random_bool(0.8) { spare.saturating_sub(1) } else { 0 });
    let bridge = world.choose_several(&machines_except(&others, &isolated), 1);
    let mut cut = bidirectional_links(&[victim], &machines_except(&all, &bridge));
    cut.extend(bidirectional_links(&isolated, &all));
    impair_links(world, &cut, Impairment::Cut, world.sleep(duration)).await;
}

/// Kills a machine's process, and keeps it stopped during `meanwhile`.
pub async fn kill_during(
    world: &World,
    machine: usize,
    loses_power: bool,
    meanwhile: impl Future<Output = ()>,
) {
    log_event(format_args!("m{machine} {}", if loses_power { "loses power" } else { "is killed" }));
    world.machine(machine).kill(loses_power);
    world.machine(machine).stops += 1;
    world.network.borrow_mut().set_powered(machine, !loses_power);
    meanwhile.await;
    world.machine(machine).stops -= 1;
    world.network.borrow_mut().set_powered(machine, true);
}

/// Shuts a node down in an orderly way, and keeps it stopped during `meanwhile`.
pub async fn shut_down_during(world: &World, machine: usize, meanwhile: impl Future<Output = ()>) {
    log_event(format_args!("m{machine} is shut down"));
    world.machine(machine).stops += 1;
    world.call_on_machine(machine, async |cluster| cluster.shutdown().await).await;
    kill_during(world, machine, false, meanwhile).await;
    world.machine(machine).stops -= 1;
}

/// Separates `side` from all other machines during `meanwhile`.
pub async fn partition(world: &World, side: &[usize], meanwhile: impl Future<Output = ()>) {
    impair_links(
        world,
        &bidirectional_links(side, &machines_except(&world.machines_in_service(), side)),
        Impairment::Cut,
        meanwhile,
    )
    .await;
}

async fn impair_links(
    world: &World,
    links: &[Link],
    impairment: Impairment,
    meanwhile: impl Future<Output = ()>,
) {
    let names = links.iter().map(|(from, to)| format!("{from}>{to}")).collect::<Vec<_>>().join(" ");
    log_event(format_args!("{impairment:?} begins on the links {names}"));
    links.iter().for_each(|link| world.network.borrow_mut().impair(*link, impairment));
    meanwhile.await;
    log_event(format_args!("{impairment:?} ends on the links {names}"));
    links.iter().for_each(|link| world.network.borrow_mut().repair(*link, impairment));
}

async fn impair_disks(world: &World, machines: &[usize], fault: DiskFault, duration: Duration) {
    log_event(format_args!("{fault:?} begins on the disks of the machines {machines:?}"));
    machines.iter().for_each(|machine| world.machine(*machine).disk.device().faults.push(fault));
    world.sleep(duration).await;
    log_event(format_args!("{fault:?} ends on the disks of the machines {machines:?}"));
    for machine in machines {
        let disk = world.machine(*machine).disk.clone();
        let faults = &mut disk.device().faults;
        let position = faults.iter().position(|other| *other == fault).unwrap();
        faults.remove(position);
    }
}

pub fn machines_except(machines: &[usize], excluded: &[usize]) -> Vec<usize> {
    machines.iter().copied().filter(|machine| !excluded.contains(machine)).collect()
}

fn directed_links(from: &[usize], to: &[usize]) -> Vec<Link> {
    from.iter().flat_map(|from| to.iter().map(|to| (*from, *to))).filter(|(from, to)| from != to).collect()
}

fn bidirectional_links(one: &[usize], other: &[usize]) -> Vec<Link> {
    let mut both = [directed_links(one, other), directed_links(other, one)].concat();
    both.sort_unstable();
    both.dedup();
    both
}
