//! The file of persistent ports, from which a new daemon restores them. It is replaced atomically
//! and has mode 0600.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use towline_proto::ids::SandboxId;
use towline_sdk::config::write_private;

use super::{Mapping, Scope};

/// The name and version of the file format.
const SCHEMA: &str = "towline.daemon-ports/1";

/// A persistent port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) scope: Scope,
    pub(super) name: String,
    pub(super) requested: Mapping,
    /// The host port that was actually bound.
    pub(super) host_port: u16,
}

#[derive(Debug, Serialize, Deserialize)]
struct File {
    schema: String,
    ports: Vec<StoredPort>,
    /// A separate list, because an older daemon would treat these as TCP ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    udp_ports: Vec<StoredPort>,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredPort {
    config: PathBuf,
    context: String,
    sandbox: String,
    name: String,
    host: Option<IpAddr>,
    asked_port: u16,
    host_port: u16,
    port: u16,
}

/// Reads the file. A missing file yields no records.
pub(super) fn load(path: &Path) -> io::Result<Vec<Record>> {
    let text = match std::fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };

    let file: File = serde_json::from_slice(&text)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    if file.schema != SCHEMA {
        let text = format!("{}: `{}` is not `{SCHEMA}`", path.display(), file.schema);
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }

    let tcp = file.ports.into_iter().filter_map(|line| record(line, false));
    let udp = file.udp_ports.into_iter().filter_map(|line| record(line, true));
    Ok(tcp.chain(udp).collect())
}

fn record(line: StoredPort, udp: bool) -> Option<Record> {
    let sandbox: SandboxId = line.sandbox.parse().ok()?;
    Some(Record {
        scope: Scope { config: line.config, context: line.context, sandbox },
        name: line.name,
        requested: Mapping { host: line.host, host_port: line.asked_port, port: line.port, udp },
        host_port: line.host_port,
    })
}

fn stored(record: Record) -> StoredPort {
    StoredPort {
        config: record.scope.config,
        context: record.scope.context,
        sandbox: record.scope.sandbox.to_string(),
        name: record.name,
        host: record.requested.host,
        asked_port: record.requested.host_port,
        host_port: record.host_port,
        port: record.requested.port,
    }
}

/// Replaces the file, or removes it if there are no records.
pub(super) fn store(path: &Path, records: Vec<Record>) -> io::Result<()> {
    if records.is_empty() {
        return match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        };
    }

    let (udp, tcp): (Vec<_>, Vec<_>) = records.into_iter().partition(|record| record.requested.udp);
    let ports = tcp.into_iter().map(stored).collect();
    let udp_ports = udp.into_iter().map(stored).collect();
    let file = File { schema: SCHEMA.into(), ports, udp_ports };
    write_private(path, &serde_json::to_vec_pretty(&file).map_err(io::Error::other)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_an_empty_list_removes_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ports.json");
        assert!(load(&path).unwrap().is_empty());
        let record = Record {
            scope: Scope {
                config: "/c/config.toml".into(),
                context: "c".into(),
                sandbox: SandboxId::from_bytes([7; 16]),
            },
            name: "web".into(),
            requested: Mapping { host: None, host_port: 80, port: 8080, udp: false },
            host_port: 8081,
        };
        let udp = Record { requested: Mapping { udp: true, ..record.requested }, ..record.clone() };
        store(&path, vec![udp.clone(), record.clone()]).unwrap();
        assert_eq!(load(&path).unwrap(), [record, udp]);
        store(&path, Vec::new()).unwrap();
        assert!(!path.exists());
        std::fs::write(&path, "{").unwrap();
        assert!(load(&path).is_err(), "a corrupt file is an error");
    }
}
