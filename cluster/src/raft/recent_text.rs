//! Remembers a fault for as long as it keeps recurring.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Nodes repeat a failed call within this time, so a fault that was not seen for so long has ended.
const LIFETIME: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct RecentText(Mutex<Option<(Instant, String)>>);

impl RecentText {
    pub(crate) fn record(&self, text: &str) {
        *self.0.lock() = Some((Instant::now(), text.to_owned()));
    }

    pub(crate) fn get(&self) -> Option<String> {
        self.0.lock().clone().filter(|(at, _)| at.elapsed() < LIFETIME).map(|(_, text)| text)
    }
}
