//! The requests of a visit, and the rules that relate their responses to each other.

use http::Method;
use serde_json::json;

use super::{
    answer::Answer,
    client::Client,
    samples::Combination,
    service::content,
    site::{Site, USERS},
    visit::{Probe, Report, STRANGER, Visit, get},
};

const ADA: &str = USERS[0];
const BOB: &str = USERS[1];
/// The public page, with a query that a rewrite or `ignore_query` may change.
const PAGE: &str = "page.html?colour=red&utm_source=mail";

/// The positions in a transcript of the first request for the page, and of the first upload.
pub const PAGE_STEP: usize = 0;
pub const UPLOAD_STEP: usize = 3;

pub async fn check_route(
    site: &Site,
    client: &mut Client,
    route: &str,
    combination: &Combination,
    position: usize,
) -> Report {
    let mut visit = Visit::begin(site, client, route, combination, position).await;
    let compressed = visit.send_over_all_protocols(accepting_gzip(get(ADA, PAGE))).await;
    check_upload(&mut visit).await;
    let whole = visit.send(get(ADA, PAGE)).await;
    check_page(&mut visit, &compressed, &whole);
    check_responses_without_body(&mut visit, &compressed, &whole).await;
    check_ranges(&mut visit, &whole).await;
    request_as_every_user(&mut visit).await;
    check_changes(&mut visit).await;
    visit.report
}

fn accepting_gzip(probe: Probe) -> Probe {
    probe.header("accept-encoding", "gzip")
}

fn reaches_service(combination: &Combination) -> bool {
    combination.action.reaches_service && !combination.refuses_all()
}

/// Returns whether a large upload has two correct responses. The gateway reads the body for a streaming processor while
/// it holds back the request's head. If the body exceeds the limit first, the client receives 413.
/// Otherwise, the client receives the response of the action, which does not read the body.
fn races_with_body_limit(combination: &Combination) -> bool {
    combination.extras.iter().any(|sample| sample.reads_body_early)
        && combination.extras.iter().any(|sample| sample.refuses_upload)
        && !combination.action.reaches_service
}

async fn check_upload(visit: &mut Visit<'_>) {
    let body = if races_with_body_limit(visit.combination) { "upload".to_owned() } else { content("upload") };
    let upload = Probe { body: body.clone().into(), ..get(ADA, "upload").method(Method::POST) };
    let echo = visit.send_over_all_protocols(upload).await;
    let is_intact = echo.body == body || echo.status == 413 || !reaches_service(visit.combination);
    visit.check("an upload arrives whole or is refused", (!is_intact).then(|| format!("{echo:.200?}")));
}

fn check_page(visit: &mut Visit<'_>, compressed: &Answer, whole: &Answer) {
    let problem = (compressed.body != whole.body).then(|| format!("{compressed:.200?}"));
    visit.check("a compressed response has the same content", problem);
    let is_declared = whole.header("vary").is_some_and(|vary| vary.contains("Accept-Encoding"));
    let problem = whole.difference(compressed).filter(|_| !is_declared);
    visit.check("a response that depends on Accept-Encoding declares that", problem);
    if reaches_service(visit.combination) {
        visit.check("the service's page is served", (whole.status != 200).then(|| format!("{whole:.200?}")));
        let problem =
            (whole.is_cache_hit() != visit.combination.caches()).then(|| format!("{:?}", whole.cache_status));
        visit.check("a public page is cached if the route has a cache", problem);
    }
}

async fn check_responses_without_body(visit: &mut Visit<'_>, compressed: &Answer, whole: &Answer) {
    let head = visit.send_over_all_protocols(get(ADA, PAGE).method(Method::HEAD)).await;
    let mut expected = whole.clone();
    // A processor decides the length only when it receives the body, so a response to HEAD omits it (RFC 9110, section 9.3.2).
    if head.header("content-length").is_none()
        && visit.combination.extras.iter().any(|sample| sample.name == "ext-proc-buffered")
    {
        expected.headers.remove("content-length");
    }
    let problem = head.head_difference(&expected).or((!head.body.is_empty()).then(|| head.body.clone()));
    visit.check("a response to HEAD agrees with that to GET", problem);
    for (probe, complete) in [(accepting_gzip(get(ADA, PAGE)), compressed), (get(ADA, PAGE), whole)] {
        let etag = complete.header("etag").filter(|_| complete.status == 200);
        let answer = visit.send(probe.header("if-none-match", etag.unwrap_or("\"none\""))).await;
        let problem = match etag {
            None => answer.difference(complete),
            Some(_) if answer.status != 304 => Some(format!("status {}", answer.status)),
            Some(_) => {
                answer.header_difference(complete, ["etag", "vary", "cache-control", "x-frame-options"])
            }
        };
        visit.check("a 304 agrees with its 200", problem);
    }
    for resource in ["empty", "broken"] {
        visit.send_over_all_protocols(accepting_gzip(get(BOB, resource))).await;
    }
}

async fn check_ranges(visit: &mut Visit<'_>, page: &Answer) {
    let part = visit.send(get(ADA, PAGE).header("range", "bytes=10-99")).await;
    check_range(visit, &part, page, 10, 99);

    // Most browsers request a video with this range.
    let first = visit.send(get(ADA, "video.webm").header("range", "bytes=0-")).await;
    let second = visit.send(get(ADA, "video.webm").header("range", "bytes=0-")).await;
    visit.check("the three protocols agree, and so do a hit and a miss", first.difference(&second));
    let is_missed =
        reaches_service(visit.combination) && visit.combination.caches() && !second.is_cache_hit();
    visit.check(
        "a public video is cached if the route has a cache",
        is_missed.then(|| format!("{:?}", second.cache_status)),
    );
    let video = visit.send(get(ADA, "video.webm")).await;
    check_range(visit, &first, &video, 0, video.body.len().saturating_sub(1));

    // Safari begins with two bytes. The cache then fetches the rest at a time of its own.
    let clip = Probe { is_repeatable: false, ..get(ADA, "clip.webm") };
    let start = visit.send(clip.clone().header("range", "bytes=0-1")).await;
    let clip = visit.send(clip).await;
    check_range(visit, &start, &clip, 0, 1);
}

fn check_range(visit: &mut Visit<'_>, part: &Answer, whole: &Answer, first: usize, last: usize) {
    let expected_range = format!("bytes {first}-{last}/{}", whole.body.len());
    let problem = if part.status != 206 {
        part.difference(whole)
    } else if whole.body.get(first..=last) != Some(&part.body)
        || part.header("content-range") != Some(&expected_range)
    {
        Some(format!("{part:.200?} is not {expected_range}"))
    } else {
        part.header_difference(whole, ["etag", "vary", "cache-control", "content-type"])
    };
    visit.check("a range agrees with the whole", problem);
}

/// Requests pages that another user has just loaded. [`Visit::send`] checks whose response each user receives.
async fn request_as_every_user(visit: &mut Visit<'_>) {
    visit.send(get(STRANGER, PAGE)).await;
    for resource in ["account", "inbox"] {
        for user in [ADA, BOB, STRANGER] {
            visit.send(get(user, resource)).await;
        }
    }
    // The cache may store this page only if the route identifies nobody.
    for _ in 0..2 {
        visit.send(get(STRANGER, "article")).await;
    }
}

async fn check_changes(visit: &mut Visit<'_>) {
    visit.send(get(STRANGER, PAGE).method(Method::PUT)).await;
    check_version(visit, "after a write through another route, the old response is gone").await;
    visit.send(get(BOB, PAGE).method(Method::POST)).await;
    check_version(visit, "after a write, the old response is gone").await;
    visit.site.services.change_content(&visit.host());
    if visit.combination.caches() {
        visit.site.purge(json!({ "url": format!("https://{}/site/{PAGE}", visit.host()) })).await;
    }
    check_version(visit, "after a purge, the old response is gone").await;
}

async fn check_version(visit: &mut Visit<'_>, rule: &'static str) {
    let page = visit.send(get(ADA, PAGE)).await;
    let current = visit.site.services.version(&visit.host()).to_string();
    let is_old = reaches_service(visit.combination) && page.header("x-version") != Some(&current);
    visit.check(rule, is_old.then(|| format!("version {:?} instead of {current}", page.header("x-version"))));
}
