//! Requests for signing keys, attestations, the vulnerability database and scans.

mod findings;
mod views;

use towline_proto::limits::DATABASE_REFRESH_INTERVAL_S;
use towline_proto::v1::supply_chain_command::What;
use towline_proto::v1::{self, Idempotency};

use super::images::check_digest;
use crate::caller::{Caller, Role, idempotency_for};
use crate::control_plane::{ControlPlane, Read};
use crate::input::supply_chain::{SupplyChainAnswer, SupplyChainRequest};
use crate::input::{Answer, Request, RequestId};
use crate::refusal::Refusal;
use crate::state::catalog::images::SHARED;
use crate::state::catalog::supply_chain::command;
use crate::state::catalog::supply_chain::refresh::check_listing_url;
use crate::state::tenants::scoped_tokens::ended;

/// Maximum length of a database's format version.
const SCHEMA_MAX: usize = 64;
/// The time by which a database's build may be ahead of the cluster's clock.
const BUILT_AHEAD_MAX_MS: u64 = 24 * 3600 * 1000;

impl ControlPlane {
    pub(super) fn supply_chain_request(
        &mut self,
        id: RequestId,
        caller: Caller,
        request: SupplyChainRequest,
    ) -> Result<(), Refusal> {
        let (key, what): (Option<Idempotency>, What) = match request {
            SupplyChainRequest::AddFirstKey(key) => {
                self.readable_keys(&caller, Some(&key.project))?;
                (None, What::AddKey(v1::AddSigningKeyCommand { key: Some(key), rotate: false }))
            }
            SupplyChainRequest::RotateKey(rotate, key) => {
                self.chosen_project(&caller, Some(&key.project))?;
                let add = v1::AddSigningKeyCommand { key: Some(key), rotate: true };
                (
                    Some(idempotency_for(&caller, &rotate.idempotency_key, &rotate)?),
                    What::AddKey(add),
                )
            }
            SupplyChainRequest::SetAttestations(set) => (None, self.attestations_command(set)?),
            SupplyChainRequest::SetDatabase(set) => {
                let key = idempotency_for(&caller, &set.idempotency_key, &set)?;
                self.check_database(&set.database.clone().unwrap_or_default())?;
                let v1::SetScanDatabaseRequest { database, allow_older, .. } = set;
                (Some(key), What::SetDatabase(v1::SetScanDatabaseCommand { database, allow_older }))
            }
            SupplyChainRequest::ReportScan(report) => {
                (None, What::RecordScan(findings::bounded(report, &self.state)?))
            }
            SupplyChainRequest::SetRefresh(set) => {
                let key = idempotency_for(&caller, &set.idempotency_key, &set)?;
                (Some(key), refresh_command(set)?)
            }
            SupplyChainRequest::ReportRefresh(mut report) => {
                report.database.iter().try_for_each(|database| self.check_database(database))?;
                report.error = findings::plain(&report.error, findings::ERROR_MAX);
                let record =
                    v1::RecordDatabaseRefreshCommand { node: caller.name, report: Some(report) };
                (None, What::RecordRefresh(record))
            }
            read @ (SupplyChainRequest::ListKeys(_)
            | SupplyChainRequest::KeyFor(..)
            | SupplyChainRequest::GetImage(_)
            | SupplyChainRequest::ListImages(_)
            | SupplyChainRequest::GetDatabase) => {
                let read = Box::new(Request::SupplyChain(read));
                self.reads.fresh.push(Read::Request(id, caller, read));
                return Ok(());
            }
        };

        self.queue_proposal(id, key, command(what));
        Ok(())
    }

    pub(super) fn read_supply_chain(
        &self,
        caller: &Caller,
        request: &SupplyChainRequest,
    ) -> Result<Answer, Refusal> {
        let answer = match request {
            SupplyChainRequest::ListKeys(project) => {
                let project = self.readable_keys(caller, project.as_deref())?.to_owned();
                let keys = self.public_keys(&project).collect();
                let project_created_ms = self.state.projects.created_ms(&project);
                SupplyChainAnswer::Keys(v1::SigningKeys { project, keys, project_created_ms })
            }
            SupplyChainRequest::KeyFor(actor, digest) => {
                let project = self.attesting_project(actor, digest)?.to_owned();
                let keys = self.state.supply_chain.keys_of(&project).iter().take(1).cloned();
                let keys = keys.collect();
                let project_created_ms = self.state.projects.created_ms(&project);
                SupplyChainAnswer::Keys(v1::SigningKeys { project, keys, project_created_ms })
            }
            SupplyChainRequest::GetImage(get) => {
                let mut trust = self.image_trust(caller, get)?;
                // A dedicated node can claim to act for an operator, who sees every project's uses.
                if let Some(image) = &mut trust.image
                    && self.dedicated_caller(caller).is_some()
                {
                    image.sandboxes.clear();
                    image.running = 0;
                }
                SupplyChainAnswer::Image(Box::new(trust))
            }
            SupplyChainRequest::ListImages(list) => {
                SupplyChainAnswer::Images(self.list_image_trust(caller, list)?)
            }
            SupplyChainRequest::GetDatabase => {
                SupplyChainAnswer::Database(self.database_status(caller))
            }
            SupplyChainRequest::AddFirstKey(_)
            | SupplyChainRequest::RotateKey(..)
            | SupplyChainRequest::SetAttestations(_)
            | SupplyChainRequest::SetDatabase(_)
            | SupplyChainRequest::SetRefresh(_)
            | SupplyChainRequest::ReportRefresh(_)
            | SupplyChainRequest::ReportScan(_) => {
                return Err(Refusal::invalid("a write was routed as a read"));
            }
        };

        Ok(Answer::SupplyChain(answer))
    }

    fn public_keys(&self, project: &str) -> impl Iterator<Item = v1::SigningKey> {
        let keys = self.state.supply_chain.keys_of(project).iter();
        keys.map(|key| v1::SigningKey { sealed: Vec::new(), ..key.clone() })
    }

    /// Returns the caller's project, or another one that an operator or a node asks for.
    fn chosen_project<'a>(
        &'a self,
        caller: &Caller,
        wanted: Option<&'a str>,
    ) -> Result<&'a str, Refusal> {
        let own = self.state.projects.of_user(&caller.name);
        match wanted.unwrap_or(own) {
            project if project != own && caller.role == Role::User => Err(Refusal::forbidden(
                "only an operator may do this for another project, or for shared images",
            )),
            SHARED => Ok(SHARED),
            project => self.state.projects.check_exists(project).map(|()| project),
        }
    }

    /// Returns the project whose public keys a caller asks for. Everyone may read the shared ones.
    fn readable_keys<'a>(
        &'a self,
        caller: &Caller,
        wanted: Option<&'a str>,
    ) -> Result<&'a str, Refusal> {
        if wanted == Some(SHARED) { Ok(SHARED) } else { self.chosen_project(caller, wanted) }
    }

    /// Returns the person for whom a node acts, with the current role, and the project to act in.
    pub(super) fn acting<'a>(
        &'a self,
        actor: &'a v1::ImageActor,
    ) -> Result<(Caller, &'a str), Refusal> {
        let role = if actor.operator { Role::Operator } else { Role::User };
        let person = self.state.with_assigned_role(Caller { role, name: actor.name.clone() });
        self.check_holder(&person)?;
        match self.state.selected_project(&person, &actor.project)? {
            SHARED => Err(ended()),
            project => Ok((person, project)),
        }
    }

    /// Returns the project whose key and record a person's attestation of an image uses.
    pub(super) fn attesting_project<'a>(
        &'a self,
        actor: &'a v1::ImageActor,
        digest: &str,
    ) -> Result<&'a str, Refusal> {
        check_digest(digest)?;
        let (person, project) = self.acting(actor)?;
        let images = &self.state.images;
        match person.role {
            Role::Operator
                if actor.project.is_empty() && images.by_digest(SHARED, digest).is_ok() =>
            {
                Ok(SHARED)
            }
            Role::Operator => Ok(project),
            _ => images.check_named_or_uploaded(project, digest).map(|()| project),
        }
    }

    fn attestations_command(&self, set: v1::SetAttestationsRequest) -> Result<What, Refusal> {
        let v1::SetAttestationsRequest { actor, digest, attestations, expect } = set;
        let actor = actor.unwrap_or_default();
        check_digest(&attestations)?;
        if !expect.is_empty() {
            check_digest(&expect)?;
        }

        Ok(What::SetAttestations(v1::SetAttestationsCommand {
            project: self.attesting_project(&actor, &digest)?.to_owned(),
            actor_project: self.acting(&actor)?.1.to_owned(),
            actor: actor.name,
            digest,
            attestations,
            expect,
        }))
    }

    fn check_database(&self, database: &v1::ScanDatabase) -> Result<(), Refusal> {
        check_digest(&database.digest)?;
        if database.schema.len() > SCHEMA_MAX || database.schema.chars().any(char::is_control) {
            return Err(Refusal::invalid(format!(
                "a database's format version has at most {SCHEMA_MAX} plain characters"
            )));
        }
        if database.built_ms > self.time_ms().saturating_add(BUILT_AHEAD_MAX_MS) {
            return Err(Refusal::invalid(
                "the database's build time is in the future, so it would never be stale: check the \
                 cluster's clocks, or import another",
            ));
        }
        Ok(())
    }
}

fn refresh_command(set: v1::SetDatabaseRefreshRequest) -> Result<What, Refusal> {
    let v1::SetDatabaseRefreshRequest { url, interval_s, .. } = set;
    if !url.is_empty() {
        check_listing_url(&url)?;
        if !DATABASE_REFRESH_INTERVAL_S.contains(&interval_s) {
            return Err(Refusal::invalid("the interval of a refresh is from 1 second to 7 days"));
        }
    }
    Ok(What::SetRefresh(v1::SetDatabaseRefreshCommand { url, interval_s }))
}
