//! The automatic refresh of the vulnerability database: its settings, the results of its attempts, and
//! the choice of the next attempt's node and time.
//!
//! The database decides which images every project may start, so only a shared node may supply it.

use std::net::Ipv4Addr;

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, NodeFeature};

use crate::capacity::dedication::is_dedicated;
use crate::capacity::features;
use crate::refusal::Refusal;
use crate::state::State;

/// Maximum length of the listing's URL.
const URL_MAX: usize = 512;
/// Maximum number of nodes that try one after the other before the refresh pauses.
const ROUND_MAX: usize = 4;
/// Length of that pause, unless the interval is shorter.
const RETRY_INTERVAL_MS: u64 = 3600 * 1000;

/// The next attempt to refresh the database.
#[derive(Debug)]
pub(crate) struct NextAttempt {
    /// Absent if no node can make it.
    pub(crate) node: Option<NodeId>,
    pub(crate) due_ms: u64,
    pub(crate) duty: v1::RefreshDuty,
}

/// Refuses a URL from which no database may come. The message does not quote it.
pub(crate) fn check_listing_url(url: &str) -> Result<(), Refusal> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let authority = rest.split('/').next().unwrap_or_default();
    let is_plain = url.chars().all(|c| c.is_ascii_graphic() && c != '\\');
    if !["https", "http"].contains(&scheme) || authority.is_empty() || !is_plain {
        return Err(Refusal::invalid(
            "expected the URL of Grype's listing, such as https://mirror.example/grype/v6/latest.json",
        ));
    }
    if url.len() > URL_MAX {
        return Err(Refusal::invalid(format!("the URL has more than {URL_MAX} characters")));
    }
    if authority.contains('@') || url.contains(['?', '#']) {
        return Err(Refusal::invalid(
            "every user can read the URL, so it cannot have credentials, a query or a fragment: \
             use a mirror that needs no login",
        ));
    }

    // The checksum comes from the same server, so it does not protect against a forged response.
    let host = authority.split(':').next().unwrap_or_default();
    let is_loopback =
        host == "localhost" || host.parse::<Ipv4Addr>().is_ok_and(|it| it.is_loopback());
    if scheme == "http" && !is_loopback {
        return Err(Refusal::invalid(
            "anyone on the network could replace a database that comes over plain HTTP: use HTTPS",
        ));
    }
    Ok(())
}

fn can_refresh(node: &v1::Node) -> bool {
    !is_dedicated(node)
        && node.state() == v1::NodeState::Ready
        && !node.disk_pressure
        && features::missing(node, &[NodeFeature::DatabaseRefresh]).is_none()
}

impl State {
    pub(super) fn set_refresh(&mut self, set: &v1::SetDatabaseRefreshCommand) {
        if set.url.is_empty() {
            self.supply_chain.refresh = None;
            return;
        }

        // The node of the latest attempt is the likeliest to have Grype.
        let previous = self.supply_chain.refresh.take().unwrap_or_default();
        self.supply_chain.refresh = Some(v1::DatabaseRefresh {
            url: set.url.clone(),
            interval_s: set.interval_s,
            attempt: self.revision,
            node: previous.node,
            ..Default::default()
        });
    }

    pub(super) fn record_refresh(
        &mut self,
        record: &v1::RecordDatabaseRefreshCommand,
    ) -> Result<(), Refusal> {
        let report = record.report.clone().unwrap_or_default();
        let node = self.nodes.id_of(&record.node);
        if node.is_none_or(|id| self.dedicated_node(id).is_some()) {
            return Err(Refusal::forbidden("only a shared node may supply the database"));
        }
        let current = self.supply_chain.refresh.clone();
        let Some(mut refresh) = current.filter(|it| it.attempt == report.attempt) else {
            return Err(Refusal::precondition("this attempt to refresh the database is over"));
        };

        if report.error.is_empty() {
            if report.database.is_some() {
                // An operator may have imported a newer database during the download. That one stays,
                // and the attempt has still succeeded.
                let set =
                    v1::SetScanDatabaseCommand { database: report.database, allow_older: false };
                let _ = self.set_scan_database(&set);
            }
            refresh.succeeded_ms = self.now_ms;
            refresh.failures = 0;
            refresh.error.clear();
        } else {
            // A node without Grype must not hide what another node has found wrong with the source.
            if !report.lacks_scanner || refresh.error.is_empty() {
                refresh.error = format!("node `{}`: {}", record.node, report.error);
            }
            refresh.failures = refresh.failures.saturating_add(1);
        }

        refresh.attempt = self.revision;
        refresh.attempted_ms = self.now_ms;
        refresh.node.clone_from(&record.node);
        self.supply_chain.refresh = Some(refresh);
        Ok(())
    }

    /// Returns the next attempt, unless the refresh is off.
    ///
    /// A node keeps the job for as long as it succeeds. The cause of a failure may be the node's own,
    /// such as a missing proxy setting, so a few others then try at once.
    pub(crate) fn next_refresh(&self) -> Option<NextAttempt> {
        let refresh = self.supply_chain.refresh.as_ref()?;
        let able = self.nodes.iter().filter(|(_, record)| record.node.iter().any(can_refresh));
        let nodes: Vec<NodeId> = able.map(|(id, _)| id).collect();

        let latest = self.nodes.id_of(&refresh.node);
        let has_failed = refresh.failures > 0;
        let position = if has_failed {
            nodes.partition_point(|id| Some(*id) <= latest)
        } else {
            nodes.partition_point(|id| Some(*id) < latest)
        };
        let node = nodes.get(position).or(nodes.first()).copied();

        let interval_ms = u64::from(refresh.interval_s) * 1000;
        let is_round_over =
            (refresh.failures as usize).is_multiple_of(nodes.len().clamp(1, ROUND_MAX));
        let pause_ms = if refresh.attempted_ms == 0 || !is_round_over {
            0
        } else if has_failed {
            interval_ms.min(RETRY_INTERVAL_MS)
        } else {
            interval_ms
        };

        let duty = v1::RefreshDuty { url: refresh.url.clone(), attempt: refresh.attempt };
        Some(NextAttempt { node, due_ms: refresh.attempted_ms.saturating_add(pause_ms), duty })
    }

    /// Returns the refresh with its next attempt. An attempt that no node can make counts as an error.
    pub(crate) fn database_refresh_status(&self, now_ms: u64) -> Option<v1::DatabaseRefresh> {
        let next = self.next_refresh()?;
        let mut status = self.supply_chain.refresh.clone()?;
        let is_due = next.due_ms <= now_ms;

        status.next_ms = next.due_ms.max(now_ms);
        status.running = is_due && next.node.is_some();
        if is_due && next.node.is_none() {
            status.error = "no node can download the database: that takes a ready node with free \
                            disk space and a current node agent, outside the pools with process \
                            isolation"
                .to_owned();
        }
        Some(status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_comes_over_https_or_from_the_node_itself() {
        for url in ["https://a.example", "https://a:8443/x@1/latest.json", "http://127.0.0.1:1/x"] {
            assert_eq!(check_listing_url(url), Ok(()), "{url}");
        }
        for url in [
            "a.example",
            "https://",
            "file:///latest.json",
            "http://a.example",
            "http://127.0.0.1.example",
            "http://localhost:1@a.example",
            "https://ada:secret@a.example",
            "https://a.example/?token=secret",
            "https://a.example/\n",
            &format!("https://{}", "a".repeat(URL_MAX)),
        ] {
            assert!(!check_listing_url(url).unwrap_err().message.contains("secret"), "{url}");
        }
    }
}
