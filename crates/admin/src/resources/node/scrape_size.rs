//! Estimates the memory that one scrape of the metrics needs.

use gogate_telemetry::traffic::Traffic;

/// One series with its labels, in the form of the Prometheus library.
const BYTES_PER_SERIES: usize = 450;
const BYTES_PER_LINE: usize = 110;
const LINES_PER_HISTOGRAM: usize = 18;
/// The gauges of a service's endpoints, instances and connections.
const SERIES_PER_SERVICE: usize = 6;
const GZIP_RATIO: usize = 10;

/// The memory of the metric families, and of the response that is written from them.
pub(super) struct ScrapeSize {
    pub(super) family_bytes: usize,
    pub(super) body_bytes: usize,
}

impl ScrapeSize {
    /// Counts only the series that grow with the number of routes and services.
    pub(super) fn estimate(traffic: &Traffic, services: usize, is_gzip: bool) -> Self {
        let histograms = traffic.durations.len() + traffic.streams.len() + traffic.endpoints.len();
        let single_values = traffic.requests.len()
            + traffic.endpoints.values().map(|endpoint| endpoint.codes.len()).sum::<usize>()
            + traffic.cache.len()
            + traffic.grpc.len()
            + traffic.model_tokens.len()
            + traffic.model_requests.len()
            + services * SERIES_PER_SERVICE;
        let text_bytes = (single_values + histograms * LINES_PER_HISTOGRAM) * BYTES_PER_LINE;
        Self {
            family_bytes: (single_values + histograms) * BYTES_PER_SERIES,
            body_bytes: if is_gzip { text_bytes / GZIP_RATIO } else { text_bytes },
        }
    }
}
