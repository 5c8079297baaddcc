//! A workload, and faults of many kinds, one after another or several at once.
//!
//! Each fault lasts for some seconds, is undone, and a short quiet period follows: too short for everything to have
//! recovered, now and then. Where the members change, they do so all the while. At the end all is undone, and
//! everything is read.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::{
    FINAL_PATIENCE, Faults, Stage,
    membership::{Members, leads},
};
use crate::{
    checker::FINAL_CLIENT,
    client::Client,
    history::{Event, Fault, FaultKind, FaultStatus, Outcome},
    links::Links,
    nemesis::{Nemesis, Victims},
    workload::{Site, Work, Workload, certificates},
};

/// The records with which faults end.
pub(super) const ENDS: [FaultKind; 6] = [
    FaultKind::Kill,
    FaultKind::Continue,
    FaultKind::Rejoin,
    FaultKind::Hasten,
    FaultKind::ClockRight,
    FaultKind::Relieve,
];

/// How long a fault lasts: shorter and longer than an election, and than a TTL.
const FAULT_MS: std::ops::RangeInclusive<u64> = 1000..=5000;

/// The quiet period after it.
const QUIET_MS: std::ops::RangeInclusive<u64> = 500..=3000;

/// Fewer nodes are not disturbed: a fault of one has to leave a majority.
const NODES_MIN: usize = 3;

/// How long the proxies may take to run what is current, once all is over.
const SERVES_CURRENT_WITHIN: Duration = Duration::from_secs(15);

pub(super) fn run(mut stage: Stage, faults: &Faults, clients: usize, seed: u64) -> io::Result<Vec<Event>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut nemeses = faults.nemeses.clone();
    if nemeses.iter().any(|nemesis| nemesis.sets_a_clock()) && !stage.processes.make_clocks()? {
        stage.progress("no clock is set off: libfaketime is not installed (Debian's package faketime)");
        nemeses.retain(|nemesis| !nemesis.sets_a_clock());
    }
    // Until such a node has caught up, its proxy serves what its disk has; while members change, the others may be no majority.
    if faults.at_once > 1 || matches!(faults.work, Work::Documents | Work::Certificates | Work::Membership) {
        nemeses.retain(|nemesis| !nemesis.is_alone());
    }
    if nemeses.iter().any(|nemesis| nemesis.cuts_power()) {
        stage.processes.make_disks();
    }
    let links = stage.links()?;
    if !stage.form_behind(&links)? {
        return stage.finish();
    }
    let Stage { processes, recorder, .. } = &stage;
    let site = Site {
        admin: processes.admin(),
        web: processes.web(),
        secure: processes.secure(),
        recorder: recorder.clone(),
        seed,
        clients,
    };
    let workload = Workload::of(faults.work, &site)?;
    let mut members = match faults.work {
        Work::Membership => Some(
            Members::found(&stage, seed)
                .ok_or_else(|| io::Error::other("nobody says who the members are"))?,
        ),
        _ => None,
    };
    go_on(&mut stage, &links, &mut members, &[], faults.work.calm())?;
    let ends = Instant::now() + faults.time;
    let mut bag = Vec::new();
    while Instant::now() < ends && !nemeses.is_empty() {
        let mut chosen = Vec::new();
        while chosen.len() < faults.at_once.min(nemeses.len()) {
            if bag.is_empty() {
                bag.clone_from(&nemeses);
                bag.shuffle(&mut rng);
            }
            // Two of a kind would be one.
            chosen.extend(bag.pop().filter(|nemesis| !chosen.contains(nemesis)));
        }
        if !inject(&mut stage, &links, &mut members, &chosen, &mut rng)? {
            break;
        }
        let quiet = Duration::from_millis(rng.random_range(QUIET_MS));
        go_on(&mut stage, &links, &mut members, &[], quiet)?;
    }
    go_on(&mut stage, &links, &mut members, &[], faults.work.calm())?;
    if let Some(members) = members {
        members.settle(&mut stage)?;
    }
    let whole = workload.stop();
    let all = stage.all();
    if stage.serve(&all) {
        match faults.work {
            Work::Documents | Work::Traffic => look_at_proxies(&stage, &site),
            Work::Certificates => certificates::look_until_equal(&site, FINAL_CLIENT),
            _ => {}
        }
    }
    let events = stage.finish();
    if whole { events } else { Err(io::Error::other("a client of the harness failed")) }
}

/// Lets the time pass; the members change meanwhile, where they do at all, but for the processes that are held.
fn go_on(
    stage: &mut Stage,
    links: &Links,
    members: &mut Option<Members>,
    held: &[usize],
    time: Duration,
) -> io::Result<()> {
    match members {
        Some(members) => members.change(stage, links, held, Instant::now() + time),
        None => {
            thread::sleep(time);
            Ok(())
        }
    }
}

/// Does all of these at once, and undoes them; false: the cluster did not come back from it.
fn inject(
    stage: &mut Stage,
    links: &Links,
    members: &mut Option<Members>,
    nemeses: &[Nemesis],
    rng: &mut StdRng,
) -> io::Result<bool> {
    let nodes = members.as_ref().map_or_else(|| stage.all(), Members::places);
    // Less than that there are only for as long as somebody comes or goes.
    if nodes.len() < NODES_MIN {
        return Ok(true);
    }
    stage.progress(&format!("{nemeses:?}"));
    let (leader, overlap) = (leads(stage), nemeses.len() > 1);
    let mut faults = Vec::new();
    for nemesis in nemeses {
        faults.push(nemesis.inject(&mut victims(stage, links, &nodes, leader, overlap), rng)?);
    }
    let held: Vec<usize> = faults.iter().flat_map(|fault| fault.held().iter().copied()).collect();
    go_on(stage, links, members, &held, Duration::from_millis(rng.random_range(FAULT_MS)))?;
    let mut killed = Vec::new();
    for fault in faults {
        killed.extend(fault.undo(&mut victims(stage, links, &nodes, leader, overlap))?);
    }
    if let Some(members) = members {
        // Who was removed meanwhile does not serve again.
        let places = members.places();
        killed.retain(|node| places.contains(node));
    }
    let serves = stage.serve(&killed);
    for node in killed.into_iter().filter(|_| serves) {
        let nodes = vec![stage.processes.name(node).to_owned()];
        let (kind, status) = (FaultKind::Serves, FaultStatus::Installed);
        stage.recorder.fault(Fault { kind, nodes, status, note: String::new() });
    }
    Ok(serves)
}

pub(super) fn victims<'a>(
    stage: &'a mut Stage,
    links: &'a Links,
    nodes: &[usize],
    leader: Option<usize>,
    overlap: bool,
) -> Victims<'a> {
    let Stage { processes, recorder, .. } = stage;
    Victims {
        processes,
        nodes: nodes.to_vec(),
        links,
        recorder,
        leader,
        overlap,
        may_replace_document: false,
    }
}

/// Asks every proxy what it serves, until all say the same.
fn look_at_proxies(stage: &Stage, site: &Site) {
    let nodes = site.web.clone();
    let mut client = Client::new(FINAL_CLIENT.to_owned(), nodes, stage.recorder.clone(), FINAL_PATIENCE);
    let deadline = Instant::now() + SERVES_CURRENT_WITHIN;
    loop {
        let looks: Vec<Outcome> = stage.all().into_iter().map(|node| client.serve(node)).collect();
        if looks.windows(2).all(|pair| pair[0] == pair[1]) || Instant::now() > deadline {
            return;
        }
        thread::sleep(Duration::from_millis(200));
    }
}
