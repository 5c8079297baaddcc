//! A mock of Route 53 with the documented rate limit, paging and rules for changes.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Instant,
};

use super::providers::{parse_target, reply};
use crate::harness::upstream::{Message, Upstream};

const REQUESTS_PER_SECOND: f64 = 5.0;
/// The maximum page of zones. It is small, so that a few zones need several pages.
const ZONES_PER_PAGE: usize = 2;

#[derive(Default)]
pub struct Route53State {
    /// The name and id of each zone. The name server of a zone is `ns.ID.test`.
    zones: Vec<(&'static str, &'static str)>,
    /// The values of the TXT records, by zone id and name.
    pub records: BTreeMap<(String, String), Vec<String>>,
    /// The zone id of each created record set.
    pub created_in: Vec<String>,
    /// The error codes with which the next changes are rejected.
    pub rejections: Vec<&'static str>,
    pub zone_lists: usize,
    pub changes: usize,
    /// The number of requests that count against the rate limit, and the time of that count.
    recent_requests: Option<(f64, Instant)>,
}

pub fn start(zones: &[(&'static str, &'static str)]) -> (SocketAddr, Arc<Mutex<Route53State>>) {
    let mut zones = zones.to_vec();
    zones.sort_by_key(|(name, id)| (sort_key(name), *id));
    let state = Arc::new(Mutex::new(Route53State { zones, ..Route53State::default() }));
    let shared = Arc::clone(&state);
    let server = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            let result = shared.lock().unwrap().handle(&request);
            peer.send(&match result {
                Ok(body) => reply("200 OK", &body),
                Err(code) => reply("400 Bad Request", &format!("<Error><Code>{code}</Code></Error>")),
            });
        }
    });
    (server.address, state)
}

fn sort_key(name: &str) -> String {
    name.trim_end_matches('.').rsplit('.').flat_map(|label| [label, "."]).collect()
}

fn elements(xml: &str, tag: &str) -> Vec<String> {
    let (start, end) = (format!("<{tag}>"), format!("</{tag}>"));
    xml.split(&start).skip(1).map(|rest| rest.split_once(&end).unwrap().0.to_owned()).collect()
}

fn record_set(name: &str, kind: &str, values: &[String]) -> String {
    let values = values.join("</Value><Value>");
    format!(
        "<ResourceRecordSet><Name>{name}</Name><Type>{kind}</Type><TTL>10</TTL><Value>{values}</Value></ResourceRecordSet>"
    )
}

impl Route53State {
    fn handle(&mut self, request: &Message) -> Result<String, &'static str> {
        let recent = self
            .recent_requests
            .map_or(0.0, |(count, at)| (count - at.elapsed().as_secs_f64() * REQUESTS_PER_SECOND).max(0.0));
        if recent + 1.0 > REQUESTS_PER_SECOND {
            return Err("Throttling");
        }
        self.recent_requests = Some((recent + 1.0, Instant::now()));
        let (path, query) = parse_target(request);
        match path.get(2) {
            None => Ok(self.list_zones(&query)),
            Some(zone) if request.start.starts_with("POST") => self.change(zone, &request.text()),
            Some(zone) => Ok(self.list_records(zone, &query)),
        }
    }

    fn list_zones(&mut self, query: &BTreeMap<String, String>) -> String {
        self.zone_lists += 1;
        let first = (sort_key(&query["dnsname"]), query.get("hostedzoneid").map_or("", String::as_str));
        let mut zones = self.zones.iter().filter(|(name, id)| (sort_key(name), *id) >= first);
        let mut parts: Vec<String> = zones
            .by_ref()
            .take(ZONES_PER_PAGE)
            .map(|(name, id)| {
                format!("<HostedZone><Id>/hostedzone/{id}</Id><Name>{name}.</Name></HostedZone>")
            })
            .collect();
        parts.push(zones.next().map_or("<IsTruncated>false</IsTruncated>".to_owned(), |(name, id)| {
            format!(
                "<IsTruncated>true</IsTruncated><NextDNSName>{name}.</NextDNSName><NextHostedZoneId>{id}</NextHostedZoneId>"
            )
        }));
        parts.concat()
    }

    fn list_records(&self, zone: &str, query: &BTreeMap<String, String>) -> String {
        if query["type"] == "NS" {
            return record_set(&query["name"], "NS", &[format!("ns.{zone}.test.")]);
        }
        let (first, limit) = (sort_key(&query["name"]), query["maxitems"].parse::<usize>().unwrap());
        let mut sets: Vec<_> =
            self.records.iter().filter(|((id, name), _)| id == zone && sort_key(name) >= first).collect();
        sets.sort_by_key(|((_, name), _)| sort_key(name));
        let listed: Vec<String> =
            sets.iter().take(limit).map(|((_, name), values)| record_set(name, "TXT", values)).collect();
        format!("{}<IsTruncated>{}</IsTruncated>", listed.concat(), sets.len() > limit)
    }

    /// Applies all changes of a batch, or none.
    fn change(&mut self, zone: &str, body: &str) -> Result<String, &'static str> {
        if let Some(code) = self.rejections.pop() {
            return Err(code);
        }
        let mut records = self.records.clone();
        for change in elements(body, "Change") {
            let key = (zone.to_owned(), elements(&change, "Name").remove(0));
            let (action, values) = (elements(&change, "Action").remove(0), elements(&change, "Value"));
            match (action.as_str(), records.remove(&key)) {
                ("DELETE", Some(old)) if old == values => {}
                ("CREATE", None) | ("UPSERT", _) => {
                    records.insert(key, values);
                    self.created_in.push(zone.to_owned());
                }
                _ => return Err("InvalidChangeBatch"),
            }
        }
        self.records = records;
        self.changes += 1;
        Ok("<ChangeInfo><Id>/change/C1</Id><Status>PENDING</Status></ChangeInfo>".to_owned())
    }
}
