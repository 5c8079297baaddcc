//! The reports that this node provides about itself, and the queries that collect them from all members.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use gogate_proto::v1;

use super::Cluster;
use crate::node::status::{self, BudgetReport, Member, MemberReport};

impl Cluster {
    /// Sets the configuration version and error that this node reports in its status.
    pub fn report(&self, config_version: u64, config_error: String) {
        let node = self.node();
        let mut report = node.report.lock();
        (report.config_version, report.config_error) = (config_version, config_error);
    }

    /// Sets the error that this node's status reports for its local gateway configuration file. An empty
    /// string clears the error.
    pub fn report_file(&self, file_error: String) {
        self.node().report.lock().file_error = file_error;
    }

    /// Sets the callback that reports this node's usage of cluster-wide rate limits. Only the first call has
    /// an effect.
    pub fn report_budgets_with(&self, report: impl Fn() -> Vec<BudgetReport> + Send + Sync + 'static) {
        let message = |budget| {
            let BudgetReport { name, part, wanted, admitted, refused, floor_ms } = budget;
            v1::BudgetReport { name, part, wanted, admitted, refused, floor_ms }
        };
        let _ = self.node().budgets.set(Box::new(move || report().into_iter().map(message).collect()));
    }

    /// Queries the status of every member, including this node. The report is `None` for a member that does
    /// not respond in time.
    pub async fn member_reports(&self, timeout: Duration) -> Vec<(Member, Option<MemberReport>)> {
        status::member_reports(&self.node(), status::REQUEST_WITHOUT_RATE_LIMITS, timeout).await
    }

    /// Like [`Self::member_reports`], but the reports include the usage of cluster-wide rate limits.
    pub async fn budget_reports(&self, timeout: Duration) -> Vec<(Member, Option<MemberReport>)> {
        status::member_reports(&self.node(), v1::StatusRequest { without_budgets: false }, timeout).await
    }

    /// Queries every member for the status of the certificates for `names`, in that order. The result is
    /// `None` for a member that does not respond in time.
    pub async fn member_certificates(
        &self,
        names: &[String],
        timeout: Duration,
    ) -> Vec<(Member, Option<Vec<v1::CertificateReport>>)> {
        status::query_member_certificates(&self.node(), names, timeout).await
    }

    /// Sets the callback that reports the status of this node's certificate for a name. It is called from
    /// several threads and must return quickly. Only the first call has an effect.
    pub fn report_certificates_with(
        &self,
        report: impl Fn(&str) -> v1::CertificateReport + Send + Sync + 'static,
    ) {
        let _ = self.node().certificates.set(Box::new(report));
    }

    /// Requests the JSON diagnostic report named `view` from every member. The result is `None` for a member
    /// that does not respond in time or does not support the report.
    pub async fn member_observations(&self, view: &str, timeout: Duration) -> Vec<(Member, Option<Bytes>)> {
        status::query_member_diagnostics(&self.node(), view, timeout).await
    }

    /// Sets the callback that renders a named diagnostic report as JSON, or returns no bytes for an unknown
    /// name. Only the first call has an effect.
    pub fn observe_with(
        &self,
        observe: impl Fn(String) -> BoxFuture<'static, Bytes> + Send + Sync + 'static,
    ) {
        let _ = self.node().observe.set(Box::new(observe));
    }
}
