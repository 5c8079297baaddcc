//! Faults of links and disks that leave a majority able to work, which must therefore keep acknowledging writes (P10).

use std::{fmt, io, time::Duration};

use clap::ValueEnum;
use rand::{rngs::StdRng, seq::SliceRandom};

use super::victims::{Victims, kill_each, start_and_tell};
use crate::{
    history::FaultKind,
    links::{Firewall, Heal, Latency, Way, both_ways},
};

const SYNC_DELAY: Duration = Duration::from_millis(400);

const THIN_BITS_PER_SECOND: u32 = 2_000_000;

/// A kind of impairment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Impairment {
    /// the leader's links have a round trip of 120 ms
    SlowLeaderLink,
    /// all links have a round trip of 120 ms
    SlowLinks,
    /// all links have a round trip of 300 ms
    FarLinks,
    /// all links have a round trip of 300 ms, and the leader is killed
    FarLinksKill,
    /// all links carry 2 Mbit/s, and a large document is written
    ThinLinks,
    /// connections to the leader are closed, while those that it opens work
    FirewallReject,
    /// connections to the leader carry no data, while those that it opens work
    FirewallDrop,
    /// packets to the leader are lost
    DeafLeader,
    /// packets from the leader are lost
    MuteLeader,
    /// packets to one follower are lost
    DeafFollower,
    /// the leader reaches only one follower, and the followers reach each other
    Partial,
    /// as partial, with so many other followers cut off that a bare majority remains (five nodes or more)
    PartialBareMajority,
    /// each sync of one follower takes 400 ms (needs /dev/fuse)
    SlowFollowerDisk,
    /// each sync of the leader takes 400 ms (needs /dev/fuse)
    SlowLeaderDisk,
    /// each sync of every node takes 400 ms (needs /dev/fuse)
    SlowDisks,
    /// each sync of every node takes 400 ms, and the leader is killed (needs /dev/fuse)
    SlowDisksKill,
}

/// An impairment of particular nodes.
pub struct ActiveImpairment {
    /// The nodes that must acknowledge writes, because they are healthy and reach every node that can keep the leadership.
    pub writable: Vec<usize>,
    kind: Impairment,
    effect: Effect,
    killed: Vec<usize>,
    affected_before: u64,
}

enum Effect {
    Slow(Vec<Way>, Latency),
    Firewall(Vec<Way>, Firewall),
    Cut(Vec<Way>),
    SlowDisks(Vec<usize>),
}

// === impl Impairment ===

impl Impairment {
    /// Returns whether the nodes need simulated disks.
    pub fn slows_disks(self) -> bool {
        matches!(self, Self::SlowFollowerDisk | Self::SlowLeaderDisk | Self::SlowDisks | Self::SlowDisksKill)
    }

    /// Returns the minimum number of nodes.
    pub fn nodes_min(self) -> u8 {
        if self == Self::PartialBareMajority { 5 } else { 3 }
    }

    /// Returns the timeout for one write. It is short for partitions, because a write that was forwarded to an unreachable
    /// leader takes its whole timeout.
    pub fn write_timeout(self) -> Duration {
        let is_slow =
            self.slows_disks() || matches!(self, Self::FarLinks | Self::FarLinksKill | Self::ThinLinks);
        Duration::from_secs(if is_slow { 8 } else { 2 })
    }

    /// Impairs the cluster that `leader` leads.
    pub fn inject(
        self,
        victims: &mut Victims<'_>,
        leader: usize,
        rng: &mut StdRng,
    ) -> io::Result<ActiveImpairment> {
        let mut followers = victims.others(leader);
        followers.shuffle(rng);
        let (effect, mut writable) = self.plan(leader, &followers);
        let affected_before = effect.affected(victims)?;
        effect.apply(victims)?;
        let kills = matches!(self, Self::FarLinksKill | Self::SlowDisksKill);
        let killed = Vec::from_iter(kills.then_some(leader));
        kill_each(victims, &killed, "the leader")?;
        writable.retain(|node| !killed.contains(node));
        writable.sort_unstable();
        victims.record(FaultKind::Impair, &writable, true, self.to_string());
        Ok(ActiveImpairment { writable, kind: self, effect, killed, affected_before })
    }

    /// Returns the effect, and the nodes that must acknowledge writes despite it.
    fn plan(self, leader: usize, followers: &[usize]) -> (Effect, Vec<usize>) {
        let all = [followers, &[leader]].concat();
        let all_ways = both_ways(&all, &all);
        let to = |node| all.iter().filter(|from| **from != node).map(|from| (*from, node)).collect();
        let round_trip = |ms: u64| Latency {
            base: Duration::from_millis(ms / 2),
            jitter: Duration::ZERO,
            bits_per_second: None,
        };
        let (bridge, unreached) = (followers[0], &followers[1..]);
        match self {
            Self::SlowLeaderLink => (Effect::Slow(both_ways(&[leader], followers), round_trip(120)), all),
            Self::SlowLinks => (Effect::Slow(all_ways, round_trip(120)), all),
            Self::FarLinks | Self::FarLinksKill => (Effect::Slow(all_ways, round_trip(300)), all),
            Self::ThinLinks => {
                let latency = Latency { bits_per_second: Some(THIN_BITS_PER_SECOND), ..round_trip(20) };
                (Effect::Slow(all_ways, latency), all)
            }
            Self::FirewallReject => (Effect::Firewall(to(leader), Firewall::Reject), followers.to_vec()),
            Self::FirewallDrop => (Effect::Firewall(to(leader), Firewall::Drop), followers.to_vec()),
            Self::DeafLeader => (Effect::Cut(to(leader)), followers.to_vec()),
            Self::MuteLeader => {
                (Effect::Cut(followers.iter().map(|to| (leader, *to)).collect()), followers.to_vec())
            }
            Self::DeafFollower => (Effect::Cut(to(followers[0])), all[1..].to_vec()),
            Self::Partial => {
                // Of three nodes, the leader and the bridge are a majority, so the third node may stay without a leader.
                let writable = if all.len() == 3 { &[bridge] } else { followers };
                (Effect::Cut(both_ways(&[leader], unreached)), writable.to_vec())
            }
            Self::PartialBareMajority => {
                let (majority, isolated) = followers.split_at(all.len() / 2 + 1);
                let ways = [both_ways(&[leader], unreached), both_ways(isolated, followers)].concat();
                (Effect::Cut(ways), majority.to_vec())
            }
            Self::SlowFollowerDisk => (Effect::SlowDisks(vec![followers[0]]), all[1..].to_vec()),
            Self::SlowLeaderDisk => (Effect::SlowDisks(vec![leader]), followers.to_vec()),
            Self::SlowDisks | Self::SlowDisksKill => (Effect::SlowDisks(all.clone()), all),
        }
    }
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

// === impl ActiveImpairment ===

impl ActiveImpairment {
    /// Removes the impairment, and restarts the nodes that it killed.
    pub fn repair(self, victims: &mut Victims<'_>, heal: Heal) -> io::Result<()> {
        let took_hold = self.effect.affected(victims)? > self.affected_before;
        victims.record(FaultKind::Repair, &self.writable, took_hold, self.kind.to_string());
        self.effect.remove(victims, heal)?;
        if self.killed.is_empty() { Ok(()) } else { start_and_tell(victims, &self.killed) }
    }
}

// === impl Effect ===

impl Effect {
    fn apply(&self, victims: &Victims<'_>) -> io::Result<()> {
        match self {
            Self::Slow(ways, latency) => victims.links.slow_down(ways, *latency),
            Self::Firewall(ways, firewall) => victims.links.add_firewall(ways, *firewall),
            Self::Cut(ways) => victims.links.cut_ways(ways),
            Self::SlowDisks(nodes) => set_sync_delay(victims, nodes, SYNC_DELAY)?,
        }
        Ok(())
    }

    fn remove(&self, victims: &Victims<'_>, heal: Heal) -> io::Result<()> {
        match self {
            Self::Slow(ways, _) => victims.links.speed_up(ways),
            Self::Firewall(ways, _) => victims.links.remove_firewall(ways),
            Self::Cut(ways) => victims.links.heal_ways(ways, heal),
            Self::SlowDisks(nodes) => set_sync_delay(victims, nodes, Duration::ZERO)?,
        }
        Ok(())
    }

    /// Returns how many chunks, connections or syncs have been delayed or blocked so far.
    fn affected(&self, victims: &Victims<'_>) -> io::Result<u64> {
        match self {
            Self::Slow(ways, _) | Self::Firewall(ways, _) | Self::Cut(ways) => {
                Ok(victims.links.affected(ways))
            }
            Self::SlowDisks(nodes) => {
                nodes.iter().map(|node| Ok(victims.processes.disk(*node)?.delayed_syncs())).sum()
            }
        }
    }
}

fn set_sync_delay(victims: &Victims<'_>, nodes: &[usize], delay: Duration) -> io::Result<()> {
    nodes.iter().try_for_each(|node| victims.processes.disk(*node).map(|disk| disk.set_sync_delay(delay)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_writable_node_belongs_to_a_fully_connected_majority() {
        for nodes in [3, 5, 7] {
            let followers = Vec::from_iter(1..usize::from(nodes));
            for impairment in Impairment::value_variants().iter().filter(|one| one.nodes_min() <= nodes) {
                let (effect, writable) = impairment.plan(0, &followers);
                let (Effect::Cut(blocked) | Effect::Firewall(blocked, _)) = effect else { continue };
                let has = |set: u32, node: usize| set >> node & 1 == 1;
                let is_connected_majority = |set: u32| {
                    set.count_ones() > u32::from(nodes / 2)
                        && !blocked.iter().any(|(from, to)| has(set, *from) && has(set, *to))
                };
                for node in writable {
                    let found = (0..1 << nodes).any(|set| has(set, node) && is_connected_majority(set));
                    assert!(found, "{impairment:?}: node {node} of {nodes}");
                }
            }
        }
    }
}
