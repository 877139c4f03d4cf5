//! The newest feature that the supply chain's commands and records use.

use towline_proto::v1::{self, supply_chain_command::What};

use super::{Feature, newest};

pub(super) fn of_command(v1::SupplyChainCommand { what }: &v1::SupplyChainCommand) -> Feature {
    Feature::SupplyChain.max(match what {
        Some(What::AddKey(v1::AddSigningKeyCommand { key, rotate: _ })) => {
            newest(key.iter().map(of_key))
        }
        Some(What::SetDatabase(v1::SetScanDatabaseCommand { database, allow_older: _ })) => {
            newest(database.iter().map(of_database))
        }
        Some(
            What::RecordScan(v1::RecordScanCommand {
                digest: _,
                database: _,
                findings,
                counts: _,
                error: _,
                omitted: _,
                detailed: _,
            })
            | What::MarkOverdue(v1::MarkOverdueCommand { project: _, digest: _, findings }),
        ) => newest(findings.iter().map(of_finding)),
        Some(What::SetRefresh(v1::SetDatabaseRefreshCommand { url: _, interval_s: _ })) => {
            Feature::Advisories
        }
        Some(What::RecordRefresh(v1::RecordDatabaseRefreshCommand { node: _, report })) => {
            Feature::Advisories.max(newest(report.iter().map(of_refresh_report)))
        }
        None
        | Some(
            What::RemoveUnused(_)
            | What::SetAttestations(v1::SetAttestationsCommand {
                project: _,
                actor_project: _,
                actor: _,
                digest: _,
                attestations: _,
                expect: _,
            }),
        ) => Feature::Base,
    })
}

pub(super) fn of_snapshot(snapshot: &v1::SupplyChainSnapshot) -> Feature {
    let v1::SupplyChainSnapshot { keys, database, images, refresh } = snapshot;
    let parts = keys.iter().map(of_key).chain(database.iter().map(of_database));
    let parts = parts.chain(refresh.iter().map(of_refresh));
    Feature::SupplyChain.max(newest(parts.chain(images.iter().map(of_record))))
}

pub(super) fn of_key(key: &v1::SigningKey) -> Feature {
    let v1::SigningKey {
        project: _,
        id: _,
        public_der: _,
        created_ms: _,
        retired_ms: _,
        sealed: _,
    } = key;
    Feature::SupplyChain
}

fn of_database(database: &v1::ScanDatabase) -> Feature {
    let v1::ScanDatabase { digest: _, built_ms: _, bytes: _, schema: _, imported_ms: _ } = database;
    Feature::SupplyChain
}

fn of_refresh(refresh: &v1::DatabaseRefresh) -> Feature {
    let v1::DatabaseRefresh {
        url: _,
        interval_s: _,
        attempt: _,
        attempted_ms: _,
        succeeded_ms: _,
        node: _,
        failures: _,
        error: _,
        next_ms: _,
        running: _,
    } = refresh;
    Feature::Advisories
}

fn of_refresh_report(report: &v1::ReportDatabaseRefreshRequest) -> Feature {
    let v1::ReportDatabaseRefreshRequest { attempt: _, database, error: _, lacks_scanner: _ } =
        report;
    newest(database.iter().map(of_database))
}

fn of_record(record: &v1::ImageTrustRecord) -> Feature {
    let v1::ImageTrustRecord {
        project: _,
        digest: _,
        attestations: _,
        scan,
        failure: None | Some(v1::ScanFailure { database: _, failed_ms: _, reason: _ }),
        updated_ms: _,
    } = record;
    Feature::SupplyChain.max(newest(scan.iter().map(of_scan)))
}

fn of_scan(scan: &v1::ScanRecord) -> Feature {
    let v1::ScanRecord {
        database: _,
        database_built_ms: _,
        scanned_ms: _,
        findings,
        counts: None | Some(v1::FindingCounts { critical: _, high: _, medium: _, low: _, other: _ }),
        // No command's effect depends on these two, and admission scans an image again if its record
        // lacks what it needs. A version would end the option of a downgrade with the first scan.
        omitted: _,
        detailed: _,
    } = scan;
    newest(findings.iter().map(of_finding))
}

fn of_finding(finding: &v1::ImageFinding) -> Feature {
    let v1::ImageFinding {
        id: _,
        severity: _,
        package: _,
        version: _,
        fixed_in: _,
        first_seen_ms: _,
        overdue: _,
        due_ms: _,
        // Only the leader's exceptions read them. Without them, a finding is overdue at worst.
        aliases: _,
        // A member that drops these also drops `ScanRecord.detailed`.
        known_exploited: _,
        fixed_ms: _,
        origin: _,
    } = finding;
    Feature::SupplyChain
}
