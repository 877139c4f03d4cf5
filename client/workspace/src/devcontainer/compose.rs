//! Compose files. One service is the sandbox, and the others become its services.
//!
//! `document` reads and merges the files, `service` interprets one service, and `beside` provides the
//! other services.

mod beside;
mod document;
mod interpolate;
mod service;

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde_json::{Map, Value};
use towline_proto::services::SERVICES_MAX;
use towline_sdk::human;

use super::files::Files;
use super::variables::Variables;
use crate::error::{Failure, Result};
use document::Reader;

pub(super) use service::Service;

/// The keys of a devcontainer.json that select services.
#[derive(Debug, Clone)]
pub(super) struct Selection {
    pub(super) files: Vec<PathBuf>,
    pub(super) service: String,
    /// `runServices`. Without it, all services that have no profile run.
    pub(super) others: Option<Vec<String>>,
}

/// The selected services.
pub(super) struct Project {
    /// The service in which commands run.
    pub(super) main: Service,
    /// The others, each after those that it depends on.
    pub(super) others: Vec<Service>,
    /// The hash of the merged files.
    pub(super) digest: String,
    /// Warnings about settings that have no effect.
    pub(super) lost: Vec<String>,
}

impl Selection {
    /// Reads the files. Blocks.
    pub(super) fn read(&self, files: &Files, variables: &mut Variables) -> Result<Project> {
        let mut reader = Reader::new(files, variables, &self.files[0])?;
        let all = reader.services(&self.files)?;
        let digest = blake3::hash(&serde_json::to_vec(&all)?).to_hex().to_string();

        let wanted = self.others.clone().unwrap_or_else(|| {
            let without_profile = all
                .keys()
                .filter(|name| all[*name]["profiles"].as_array().is_none_or(Vec::is_empty));
            without_profile.cloned().collect()
        });
        let mut visited = BTreeSet::new();
        let mut others = Vec::new();
        for name in [&self.service].into_iter().chain(&wanted) {
            visit(name, &all, &mut reader, &mut visited, &mut others)?;
        }

        // The main service was sorted along with the others, and is now taken out.
        let position = others.iter().position(|service| service.name == self.service);
        let main = others.remove(position.unwrap_or_default());
        Ok(Project { main, others, digest, lost: reader.lost })
    }
}

/// Adds a service to `ordered`, after those that it depends on.
fn visit(
    name: &str,
    all: &Map<String, Value>,
    reader: &mut Reader<'_>,
    visited: &mut BTreeSet<String>,
    ordered: &mut Vec<Service>,
) -> Result<()> {
    // A service is marked before its dependencies are visited, so a cycle ends here.
    if !visited.insert(name.to_owned()) {
        return Ok(());
    }
    if visited.len() > SERVICES_MAX + 1 {
        let text = format!("at most {SERVICES_MAX} Compose services can run beside a sandbox");
        return Err(Failure::usage(text).hint("`runServices` in devcontainer.json selects some"));
    }

    let Some(Value::Object(keys)) = all.get(name) else {
        let names = all.keys().cloned().collect::<Vec<_>>().join(", ");
        let text = format!("the Compose files have no service `{}`", human::excerpt(name));
        return Err(Failure::usage(text).hint(format!("they have {}", human::excerpt(&names))));
    };
    let service = Service::read(name, keys.clone(), reader)?;
    for needed in service.depends_on.iter().chain(&service.network_of) {
        visit(needed, all, reader, visited, ordered)?;
    }
    ordered.push(service);
    Ok(())
}

#[cfg(test)]
mod tests;
