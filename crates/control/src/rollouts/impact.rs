//! The impact preview, which routes the request samples of all nodes through the active and a new document.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use gogate_api as api;
use gogate_cluster::{Cluster, Member, state::Records};
use gogate_config::document::{Document, generated::GeneratedPart};
use gogate_http::worker::samples::RequestSample;
use gogate_proxy::{Proxy, Replay, ReplayResult};

use super::{
    definition::CanaryDefinition,
    progress::{Phase, Progress},
    releases::Promotions,
    statistics::percent,
};

const SAMPLES_TOPIC: &str = "request-samples";
const SAMPLES_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of samples that one node reports.
const NODE_SAMPLES_MAX: usize = 2048;

/// Maximum number of differences, and of untested routes, in a preview.
const ROWS_MAX: usize = 100;

/// The recent requests of the cluster.
pub struct ClusterSamples {
    /// The encoded samples of each member, or `None` for a member that did not respond.
    encoded: Vec<(Member, Option<Bytes>)>,
    /// The records with the progress of canaries, which decides where their routes send requests.
    records: Records,
}

/// Lets all nodes request this node's samples.
pub fn serve_samples(cluster: &Cluster, proxy: Arc<Proxy>) {
    cluster.serve_calls(SAMPLES_TOPIC, move |_| {
        let proxy = proxy.clone();
        async move {
            let mut samples = proxy.request_samples().await;
            let encoded = tokio::task::spawn_blocking(move || {
                while samples.len() > NODE_SAMPLES_MAX {
                    RequestSample::halve(&mut samples);
                }
                serde_json::to_vec(&samples).unwrap_or_default()
            });
            Bytes::from(encoded.await.unwrap_or_default())
        }
    });
}

impl ClusterSamples {
    /// Collects the sampled requests of all live nodes.
    pub async fn gather(cluster: &Cluster) -> Self {
        let encoded = cluster.call_live_members(SAMPLES_TOPIC, Bytes::new(), SAMPLES_TIMEOUT).await;
        Self { encoded, records: cluster.read(|state| state.records().clone()) }
    }

    /// Returns the differences between the two documents. `shows_example` receives a request's current route,
    /// and decides whether the caller may see its path. Call this function on a blocking thread.
    pub fn preview(
        self,
        [mut current, mut new]: [Document; 2],
        generated: &GeneratedPart,
        shows_example: impl Fn(Option<&str>) -> bool,
    ) -> api::Impact {
        generated.add_to(&mut current);
        generated.add_to(&mut new);
        let (samples, missing) = self.decode();
        let (before, after) = (Replay::new(&current, &current), Replay::new(&new, &current));
        let [old_canaries, new_canaries] =
            [&current, &new].map(|document| self.canary_destinations(document));
        let mut groups: BTreeMap<_, (u64, &RequestSample)> = BTreeMap::new();
        for sample in &samples {
            let [from, to] = [(&before, &old_canaries), (&after, &new_canaries)]
                .map(|(replay, canaries)| describe(&replay.route(sample), canaries));
            if from != to {
                groups.entry((from, to)).or_insert((0, sample)).0 += sample.weight;
            }
        }
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_key(|((from, to), (weight, _))| Reverse((loses_authentication(from, to), *weight)));
        let total: u64 = samples.iter().map(|sample| sample.weight).sum();
        let changed = groups.into_iter().take(ROWS_MAX).map(|((from, to), (weight, sample))| {
            let example =
                shows_example(from.route.as_deref()).then(|| format!("{} {}", sample.method, sample.path));
            let share = weight as f64 / total.max(1) as f64;
            let summary = summarize(&from, &to, share, example.as_deref());
            api::ImpactChange { from, to, share, example, summary }
        });
        let untested_routes = after.untested_routes().into_iter().take(ROWS_MAX).collect();
        api::Impact { sampled: samples.len() as u64, changed: changed.collect(), untested_routes, missing }
    }

    /// Returns the distinct hosts of the sampled requests.
    pub fn hosts(&self) -> BTreeSet<Box<str>> {
        self.decode().0.into_iter().map(|sample| sample.host).collect()
    }

    /// Returns all samples, and the names of the nodes that sent none.
    fn decode(&self) -> (Vec<RequestSample>, Vec<String>) {
        let (mut samples, mut missing) = (Vec::new(), Vec::new());
        for (member, json) in &self.encoded {
            match json.as_ref().and_then(|json| serde_json::from_slice::<Vec<RequestSample>>(json).ok()) {
                Some(own) => samples.extend(own),
                None => missing.push(member.name.clone()),
            }
        }
        (samples, missing)
    }

    /// Returns the services or releases that receive the requests of each route with a canary, by route.
    fn canary_destinations<'a>(&self, document: &'a Document) -> BTreeMap<&'a str, String> {
        let destinations = document.routes.iter().filter_map(|route| {
            let canary = CanaryDefinition::of_route(route, document, &serde_json::Map::new())?;
            let promotions = Promotions::read(&self.records, &canary);
            let stable =
                promotions.last_good(&canary).map_or_else(|| canary.stable.clone(), ToString::to_string);
            let destination = match Progress::read(&self.records, &route.name, &canary).0.phase {
                Phase::Promoted => canary.settings.service,
                Phase::Running(_) => format!("{stable}, with the canary {}", canary.release),
                Phase::Failed | Phase::Aborted => stable,
            };
            Some((route.name.as_str(), destination))
        });
        destinations.collect()
    }
}

fn describe(result: &ReplayResult<'_>, canaries: &BTreeMap<&str, String>) -> api::RequestHandling {
    match result {
        ReplayResult::Route { route, is_authenticated } => {
            let mut services: Vec<&str> = match canaries.get(route.name.as_str()) {
                Some(destination) => vec![destination],
                None => route.action.services().map(String::as_str).collect(),
            };
            services.sort_unstable();
            api::RequestHandling {
                route: Some(gogate_config::written_name(&route.name).to_owned()),
                service: (!services.is_empty()).then(|| services.join(", ")),
                status: route.action.status().map(u32::from),
                authenticated: *is_authenticated,
            }
        }
        ReplayResult::Refusal(status) => {
            api::RequestHandling { status: Some(status.as_u16().into()), ..Default::default() }
        }
        ReplayResult::NoListener => api::RequestHandling::default(),
    }
}

fn loses_authentication(from: &api::RequestHandling, to: &api::RequestHandling) -> bool {
    from.authenticated && !to.authenticated && to.route.is_some()
}

fn summarize(
    from: &api::RequestHandling,
    to: &api::RequestHandling,
    share: f64,
    example: Option<&str>,
) -> String {
    let mut effects = Vec::new();
    effects.extend(
        to.route.as_ref().filter(|_| to.route != from.route).map(|route| format!("match route `{route}`")),
    );
    if (&to.service, to.status) != (&from.service, from.status) || to.route.is_none() {
        effects.push(match (&to.service, to.status, &to.route) {
            (Some(service), ..) => format!("go to service `{service}`"),
            (None, Some(status), _) => format!("get {status}"),
            (None, None, Some(_)) => "be served by the gateway itself".into(),
            (None, None, None) => "find no listener on their port".into(),
        });
    }
    if loses_authentication(from, to) {
        effects.push("no longer need authentication".into());
    } else if to.authenticated && !from.authenticated {
        effects.push("need authentication".into());
    }
    let origin = from.route.as_ref().map_or_else(|| "no route".into(), |route| format!("route `{route}`"));
    let example = example.map(|example| format!(", for example {example}")).unwrap_or_default();
    format!("{} of recent requests ({origin}) would {}{example}", percent(share), effects.join(" and "))
}
