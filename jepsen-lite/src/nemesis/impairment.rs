//! Faults of links and disks that leave a majority of nodes able to work. That majority must keep
//! acknowledging writes (guarantee P10 in docs/design/guarantees.md).

use std::{fmt, io, time::Duration};

use clap::ValueEnum;
use rand::{rngs::StdRng, seq::SliceRandom};

use super::context::{FaultContext, kill_each, start_with_links};
use crate::{
    history::FaultKind,
    links::{Edge, Firewall, HealMode, Latency, edges_between},
};

const SYNC_DELAY: Duration = Duration::from_millis(400);

const THROTTLED_LINK_BITS_PER_SECOND: u32 = 2_000_000;

/// A link or disk fault that leaves a working majority.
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
    /// the leader reaches only one follower, and other followers are isolated until a bare majority remains
    /// (five nodes or more)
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

/// An injected link or disk fault that has not been repaired yet.
pub struct ActiveImpairment {
    /// The nodes that must keep acknowledging writes during this fault, because they are healthy and can
    /// reach any stable leader.
    pub writable: Vec<usize>,
    kind: Impairment,
    effect: ImpairmentEffect,
    killed: Vec<usize>,
    affected_before: u64,
}

enum ImpairmentEffect {
    Slow(Vec<Edge>, Latency),
    Firewall(Vec<Edge>, Firewall),
    Cut(Vec<Edge>),
    SlowDisks(Vec<usize>),
}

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

    /// Injects this link or disk fault. `leader` is the index of the current leader.
    pub fn inject(
        self,
        context: &mut FaultContext<'_>,
        leader: usize,
        rng: &mut StdRng,
    ) -> io::Result<ActiveImpairment> {
        let mut followers = context.other_nodes(leader);
        followers.shuffle(rng);
        let (effect, mut writable) = self.effect_and_writable_nodes(leader, &followers);
        let affected_before = effect.blocked_or_delayed_count(context)?;
        effect.apply(context)?;
        let kills = matches!(self, Self::FarLinksKill | Self::SlowDisksKill);
        let killed = Vec::from_iter(kills.then_some(leader));
        kill_each(context, &killed, "the leader")?;
        writable.retain(|node| !killed.contains(node));
        writable.sort_unstable();
        context.record(FaultKind::Impair, &writable, true, self.to_string());
        Ok(ActiveImpairment { writable, kind: self, effect, killed, affected_before })
    }

    fn effect_and_writable_nodes(self, leader: usize, followers: &[usize]) -> (ImpairmentEffect, Vec<usize>) {
        let all = [followers, &[leader]].concat();
        let all_edges = edges_between(&all, &all);
        let to = |node| all.iter().filter(|from| **from != node).map(|from| (*from, node)).collect();
        let round_trip = |ms: u64| Latency {
            base: Duration::from_millis(ms / 2),
            jitter: Duration::ZERO,
            bits_per_second: None,
        };
        let (bridge, unreached) = (followers[0], &followers[1..]);
        match self {
            Self::SlowLeaderLink => {
                (ImpairmentEffect::Slow(edges_between(&[leader], followers), round_trip(120)), all)
            }
            Self::SlowLinks => (ImpairmentEffect::Slow(all_edges, round_trip(120)), all),
            Self::FarLinks | Self::FarLinksKill => (ImpairmentEffect::Slow(all_edges, round_trip(300)), all),
            Self::ThinLinks => {
                let latency =
                    Latency { bits_per_second: Some(THROTTLED_LINK_BITS_PER_SECOND), ..round_trip(20) };
                (ImpairmentEffect::Slow(all_edges, latency), all)
            }
            Self::FirewallReject => {
                (ImpairmentEffect::Firewall(to(leader), Firewall::Reject), followers.to_vec())
            }
            Self::FirewallDrop => {
                (ImpairmentEffect::Firewall(to(leader), Firewall::Drop), followers.to_vec())
            }
            Self::DeafLeader => (ImpairmentEffect::Cut(to(leader)), followers.to_vec()),
            Self::MuteLeader => (
                ImpairmentEffect::Cut(followers.iter().map(|to| (leader, *to)).collect()),
                followers.to_vec(),
            ),
            Self::DeafFollower => (ImpairmentEffect::Cut(to(followers[0])), all[1..].to_vec()),
            Self::Partial => {
                // In a three-node cluster, require writes only at `bridge`, the follower that still reaches
                // the leader. Those two form a majority, so the third node may stay without a leader.
                let writable = if all.len() == 3 { &[bridge] } else { followers };
                (ImpairmentEffect::Cut(edges_between(&[leader], unreached)), writable.to_vec())
            }
            Self::PartialBareMajority => {
                let (majority, isolated) = followers.split_at(all.len() / 2 + 1);
                let edges =
                    [edges_between(&[leader], unreached), edges_between(isolated, followers)].concat();
                (ImpairmentEffect::Cut(edges), majority.to_vec())
            }
            Self::SlowFollowerDisk => (ImpairmentEffect::SlowDisks(vec![followers[0]]), all[1..].to_vec()),
            Self::SlowLeaderDisk => (ImpairmentEffect::SlowDisks(vec![leader]), followers.to_vec()),
            Self::SlowDisks | Self::SlowDisksKill => (ImpairmentEffect::SlowDisks(all.clone()), all),
        }
    }
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

impl ActiveImpairment {
    /// Removes the impairment, and restarts the nodes that it killed.
    pub fn repair(self, context: &mut FaultContext<'_>, heal: HealMode) -> io::Result<()> {
        let took_effect = self.effect.blocked_or_delayed_count(context)? > self.affected_before;
        context.record(FaultKind::Repair, &self.writable, took_effect, self.kind.to_string());
        self.effect.remove(context, heal)?;
        if self.killed.is_empty() { Ok(()) } else { start_with_links(context, &self.killed) }
    }
}

impl ImpairmentEffect {
    fn apply(&self, context: &FaultContext<'_>) -> io::Result<()> {
        match self {
            Self::Slow(edges, latency) => context.links.add_latency(edges, *latency),
            Self::Firewall(edges, firewall) => context.links.add_firewall(edges, *firewall),
            Self::Cut(edges) => context.links.cut_edges(edges),
            Self::SlowDisks(nodes) => set_sync_delay(context, nodes, SYNC_DELAY)?,
        }
        Ok(())
    }

    fn remove(&self, context: &FaultContext<'_>, heal: HealMode) -> io::Result<()> {
        match self {
            Self::Slow(edges, _) => context.links.remove_latency(edges),
            Self::Firewall(edges, _) => context.links.remove_firewall(edges),
            Self::Cut(edges) => context.links.heal_edges(edges, heal),
            Self::SlowDisks(nodes) => set_sync_delay(context, nodes, Duration::ZERO)?,
        }
        Ok(())
    }

    /// Returns how many chunks, connections or syncs have been delayed or blocked so far.
    fn blocked_or_delayed_count(&self, context: &FaultContext<'_>) -> io::Result<u64> {
        match self {
            Self::Slow(edges, _) | Self::Firewall(edges, _) | Self::Cut(edges) => {
                Ok(context.links.blocked_or_delayed_count(edges))
            }
            Self::SlowDisks(nodes) => {
                nodes.iter().map(|node| Ok(context.processes.disk(*node)?.delayed_syncs())).sum()
            }
        }
    }
}

fn set_sync_delay(context: &FaultContext<'_>, nodes: &[usize], delay: Duration) -> io::Result<()> {
    nodes.iter().try_for_each(|node| context.processes.disk(*node).map(|disk| disk.set_sync_delay(delay)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_writable_node_belongs_to_a_fully_connected_majority() {
        for nodes in [3, 5, 7] {
            let followers = Vec::from_iter(1..usize::from(nodes));
            for impairment in Impairment::value_variants().iter().filter(|one| one.nodes_min() <= nodes) {
                let (effect, writable) = impairment.effect_and_writable_nodes(0, &followers);
                let (ImpairmentEffect::Cut(blocked) | ImpairmentEffect::Firewall(blocked, _)) = effect else {
                    continue;
                };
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
